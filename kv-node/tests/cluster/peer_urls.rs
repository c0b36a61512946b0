//! Members that get other peer URLs through `member update`, and move there later.

use kv_node::Change;

use super::*;

fn peer_urls_for(address: &str) -> Vec<String> {
    vec![format!("http://{address}")]
}

/// The configuration of the first start of node `i`, except for the address to listen on. It is
/// stale because it still advertises the peer URL from before the `member update`.
fn stale_settings(machines: &[Machine], i: usize, listen: &str) -> Settings {
    Settings {
        listen_peer: vec![listen.to_owned().into()],
        ..machines[i].settings(&format!("n{i}"), static_bootstrap(machines))
    }
}

/// Gives every member an address at which nothing listens, the leader first, and returns these
/// addresses. Each update is sent to a member other than the one that it changes.
async fn update_all_peer_urls(nodes: &[TestNode]) -> Vec<String> {
    nodes[0].put("a", "1").await;
    let addresses: Vec<String> = nodes.iter().map(|_| free_address()).collect();
    let leader = wait_for_leader(nodes).await;

    for i in (leader..leader + 3).map(|i| i % 3) {
        let update = Change::Update {
            id: nodes[i].node.identity().member_id,
            peer_urls: peer_urls_for(&addresses[i]),
        };
        let receiver = &nodes[(i + 1) % 3].node;
        receiver
            .change_members(update, Instant::now() + TEST_TIMEOUT)
            .await
            .unwrap();
    }
    addresses
}

/// Every node takes writes, sees those of the others, and lists the members at these addresses.
async fn assert_all_serve(nodes: &[TestNode], addresses: &[String], value: &str) {
    for (i, writer) in nodes.iter().enumerate() {
        let key = format!("from {i}");
        writer.put(&key, value).await;
        for reader in nodes {
            assert_eq!(reader.get(&key).await.unwrap(), value);
        }
    }

    for test_node in nodes {
        let mut members = test_node.node.members();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let listed: Vec<_> = members.into_iter().map(|member| member.peer_urls).collect();
        assert_eq!(
            listed,
            addresses
                .iter()
                .map(|address| peer_urls_for(address))
                .collect::<Vec<_>>()
        );
    }
}

/// Restarts a node, and waits until the cluster has its new member record. To make that visible,
/// the node gets a new zone, which must appear in the member list in its `identity.json`.
async fn restart(nodes: &mut Vec<TestNode>, i: usize, settings: Settings, zone_prefix: &str) {
    nodes.remove(i).stop().await;
    let dir = settings.data_dir.clone();
    let zone = format!("{zone_prefix}-{i}");
    let settings = Settings {
        zone: zone.clone(),
        ..settings
    };
    nodes.insert(i, start(settings).await);
    wait_until("it has announced itself", || {
        read_identity(&dir).contains(&zone)
    })
    .await;
}

fn read_identity(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("identity.json")).unwrap()
}

/// Waits until all members have been reached at their new peer URLs. Until then, the member lists
/// also contain the former ones.
async fn wait_until_all_moved(machines: &[Machine]) {
    wait_until("no former address is left", || {
        machines
            .iter()
            .all(|machine| !read_identity(&machine.dir).contains("former_peer_urls"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_url_update_keeps_cluster_available_and_overrides_stale_flags() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    let addresses = update_all_peer_urls(&nodes).await;
    assert_all_serve(&nodes, &addresses, "updated").await;

    // A member that restarts at its old address does not undo the update with its stale flags.
    restart(
        &mut nodes,
        0,
        stale_settings(&machines, 0, &machines[0].peer_address),
        "in-place",
    )
    .await;
    assert_all_serve(&nodes, &addresses, "restarted in place").await;

    // The members move to their new addresses one at a time.
    for (i, address) in addresses.iter().enumerate() {
        restart(
            &mut nodes,
            i,
            stale_settings(&machines, i, address),
            "moved",
        )
        .await;
    }
    wait_until_all_moved(&machines).await;
    assert_all_serve(&nodes, &addresses, "moved").await;

    // A peer URL flag that the operator changes after the update is not stale, and takes effect.
    let mut addresses = addresses;
    addresses[1] = free_address();
    let settings = Settings {
        peer_urls: peer_urls_for(&addresses[1]),
        ..stale_settings(&machines, 1, &addresses[1])
    };
    restart(&mut nodes, 1, settings, "by-flag").await;
    assert_all_serve(&nodes, &addresses, "moved by its flag").await;
    stop_all(nodes).await;
}

/// After a restart of all members, there is no leader that could tell them where the others are.
#[tokio::test(flavor = "multi_thread")]
async fn all_members_move_at_once_after_their_updates() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let nodes = start_static_cluster(&machines).await;
    let addresses = update_all_peer_urls(&nodes).await;
    assert_all_serve(&nodes, &addresses, "updated").await;
    stop_all(nodes).await;

    let started = (0..3).map(|i| start(stale_settings(&machines, i, &addresses[i])));
    let nodes = futures::future::join_all(started).await;
    wait_until_all_moved(&machines).await;
    assert_all_serve(&nodes, &addresses, "moved").await;
    stop_all(nodes).await;
}
