//! A balancer whose seeds include a copy of its cluster, with the same cluster ID and member ID.

use quorate_harness::{
    BalancerPorts, Cluster, DEADLINE, Launcher, Process, eventually, http_client_with_timeout,
    reserve_ports, start_balancer,
};
use serde_json::Value;

use super::status::{enable_auth, run_client};

struct Balancer {
    process: Process,
    /// The port for clients. The next one serves the statistics.
    port: u16,
}

impl Balancer {
    /// Starts a balancer without credentials, so it must identify clusters that require
    /// authentication from the information that they give to anonymous clients.
    fn start(cluster: &Cluster, seeds: &str) -> Balancer {
        let port = reserve_ports(2);
        let ports = BalancerPorts::without_http(port);
        let flags = [
            "--seed",
            seeds,
            "--check-interval=50ms",
            "--check-timeout=60s",
        ];
        let process = start_balancer("balancer", cluster.dir(), ports, flags);
        Balancer { process, port }
    }

    /// Runs a client command through the balancer, and returns its output.
    async fn run_command(&self, line: &str) -> String {
        let endpoint = format!("127.0.0.1:{}", self.port);
        run_client(&endpoint, line).await.assert_success()
    }

    /// Waits until the balancer reports `state` for all nodes of `cluster`, and returns its
    /// statistics for the first.
    async fn wait_for_state(&self, cluster: &Cluster, state: &str) -> Value {
        let url = format!("http://127.0.0.1:{}/stats.json", self.port + 1);
        eventually(state, || async {
            let response = http_client_with_timeout(DEADLINE)
                .get(&url)
                .send()
                .await
                .map_err(|error| error.to_string())?;
            let stats: Value = serde_json::from_str(&response.text().await.unwrap()).unwrap();

            // The first pool contains the storage nodes.
            let mut backends = stats["pools"][0]["backends"].as_array().unwrap().clone();
            backends.retain(|backend| {
                cluster
                    .members
                    .iter()
                    .any(|member| backend["address"] == member.address())
            });
            backends.retain(|backend| backend["state"] == state);
            if backends.len() < cluster.members.len() {
                return Err(stats.to_string());
            }
            Ok(backends.remove(0))
        })
        .await
    }
}

/// A node that advertises the same peer URL as the only member of a cluster, and so derives the
/// same IDs.
fn prepare_duplicate(cluster: &Cluster) -> Cluster {
    let mut duplicate = Launcher::new(1)
        .peer_urls([&cluster.members[0].peer_url])
        .prepare();
    // The original member is bound to the advertised port, so the duplicate listens on another.
    let arguments = &mut duplicate.nodes[0].program().arguments;
    let flag_index = arguments
        .iter()
        .position(|argument| argument == "--listen-peer-urls")
        .unwrap();
    arguments[flag_index + 1] = format!("http://127.0.0.1:{}", reserve_ports(1));
    duplicate
}

#[tokio::test]
async fn a_copy_with_the_same_ids_gets_no_requests_even_while_the_served_cluster_is_down() {
    let mut cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    enable_auth(&cluster).await;
    let mut duplicate = prepare_duplicate(&cluster);
    let balancer = Balancer::start(
        &cluster,
        &format!("{},{}", duplicate.addresses(), cluster.addresses()),
    );
    balancer.wait_for_state(&cluster, "up").await;
    balancer.run_command("put a 1 --user root:secret").await;

    duplicate.start_all();
    balancer.wait_for_state(&duplicate, "wrong cluster").await;
    assert_eq!(
        balancer.run_command("get a --user root:secret").await,
        "a\n1\n"
    );
    let served = balancer.wait_for_state(&cluster, "up").await;
    let excluded = balancer.wait_for_state(&duplicate, "wrong cluster").await;
    assert_eq!(excluded["requests"], 0);
    for id in ["cluster_id", "member_id"] {
        assert_eq!(excluded[id], served[id]);
    }

    cluster.kill_all();
    balancer.wait_for_state(&cluster, "down").await;
    cluster.start_all();
    balancer.wait_for_state(&cluster, "up").await;
    assert_eq!(
        balancer.run_command("get a --user root:secret").await,
        "a\n1\n"
    );
    assert_eq!(
        balancer.wait_for_state(&duplicate, "wrong cluster").await["requests"],
        0
    );
}

#[tokio::test]
async fn an_election_or_new_disks_at_the_same_addresses_exclude_no_node() {
    let mut cluster = Launcher::new(3).start().await;
    let balancer = Balancer::start(&cluster, &cluster.addresses());
    balancer.wait_for_state(&cluster, "up").await;

    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.nodes[leader].start_or_restart();
    cluster.ready().await;
    balancer.wait_for_state(&cluster, "up").await;

    cluster.kill_all();
    balancer.wait_for_state(&cluster, "down").await;
    (0..3).for_each(|index| cluster.wipe(index));
    cluster.start_all();
    balancer.wait_for_state(&cluster, "up").await;

    let log = balancer.process.log();
    assert!(!log.contains("another cluster"), "{log}");
}
