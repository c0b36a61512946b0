//! Discovery of backends by name and by member list.
//!
//! The seeds are the addresses to which the configured names, `nodes` and `apps`, resolve.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::Response;
use http_body_util::BodyExt;
use kv_proto::etcdserverpb::{Member, MemberListResponse, ResponseHeader};
use loadbalancer::{Kind, State};

use crate::support::*;

/// The ID and the client URLs of each member.
type MemberList = Arc<Mutex<Vec<(u64, Vec<String>)>>>;

/// A node that reports its id and the members set by the test, but no cluster id (0).
async fn start_member(id: u64, members: &MemberList) -> TestBackend {
    start_cluster_member(0, id, members).await
}

/// Like `start_member`, in the cluster with this id.
async fn start_cluster_member(cluster_id: u64, id: u64, members: &MemberList) -> TestBackend {
    let members = Arc::clone(members);
    TestBackend::start(move |request: http::Request<hyper::body::Incoming>| {
        let header = Some(ResponseHeader {
            member_id: id,
            cluster_id,
            ..Default::default()
        });
        let message = match request.uri().path() {
            "/etcdserverpb.Cluster/MemberList" => {
                let list = members.lock().unwrap().clone();
                let members = list.into_iter().map(|(id, client_ur_ls)| Member {
                    id,
                    client_ur_ls,
                    ..Default::default()
                });
                grpc_frame(&MemberListResponse {
                    header,
                    members: members.collect(),
                })
            }
            _ => format!("{id}").into(),
        };
        async move { grpc_ok(message) }
    })
    .await
}

fn url(addr: SocketAddr) -> String {
    format!("http://{addr}")
}

fn sorted_addresses(pool: &loadbalancer::PoolSnapshot) -> Vec<String> {
    let mut addresses: Vec<_> = pool
        .backends
        .iter()
        .map(|backend| backend.address.clone())
        .collect();
    addresses.sort();
    addresses
}

#[tokio::test]
async fn dns_changes_are_applied_and_a_busy_backend_is_drained() {
    let a = TestBackend::echo("a").await;
    let b = TestBackend::echo("b").await;
    // `busy` answers its only request once the test sends on `release`.
    let (release, released) = tokio::sync::oneshot::channel::<()>();
    let released = Arc::new(tokio::sync::Mutex::new(Some(released)));
    let busy = TestBackend::start(move |_| {
        let released = Arc::clone(&released);
        async move {
            let receiver = released.lock().await.take();
            receiver.unwrap().await.unwrap();
            Response::new(full_body("done"))
        }
    })
    .await;

    let fixture = Fixture::with_apps(&[&busy]).await;
    let addr = fixture.addr(Kind::Web);
    let slow = tokio::spawn(async move { http1_body(addr, get_request("/")).await });
    fixture
        .wait_until(Kind::Web, "busy", |pool| pool.backends[0].in_flight == 1)
        .await;

    fixture.resolver.set("apps", [a.addr, b.addr]);
    fixture
        .wait_until(Kind::Web, "draining", |pool| {
            pool.usable == 2 && pool.backends.iter().any(|b| b.state == State::Draining)
        })
        .await;
    for _ in 0..10 {
        fixture.send_http1(Kind::Web, get_request("/")).await;
    }
    assert_eq!(
        (a.request_count(), b.request_count(), busy.request_count()),
        (5, 5, 1)
    );

    release.send(()).unwrap();
    assert_eq!(slow.await.unwrap(), "done");
    fixture
        .wait_until(Kind::Web, "removed", |pool| pool.backends.len() == 2)
        .await;
}

#[tokio::test]
async fn a_name_that_fails_to_resolve_keeps_its_backends() {
    let a = TestBackend::echo("a").await;
    let fixture = Fixture::with_apps(&[&a]).await;

    fixture.resolver.remove("apps");
    // Discovery has the same interval as checks, so it fails several times during this wait.
    let checks_before = fixture.pool(Kind::Web).backends[0].checks;
    fixture
        .wait_until(Kind::Web, "more checks", |pool| {
            pool.backends
                .first()
                .is_some_and(|backend| backend.checks > checks_before + 5)
        })
        .await;
    assert_eq!(fixture.pool(Kind::Web).usable, 1);

    fixture.resolver.set("apps", []);
    fixture
        .wait_until(Kind::Web, "gone", |pool| pool.backends.is_empty())
        .await;
}

#[tokio::test]
async fn member_list_adds_and_removes_nodes() {
    let members = MemberList::default();
    let nodes = [
        start_member(1, &members).await,
        start_member(2, &members).await,
        start_member(3, &members).await,
    ];
    // The member id of `nodes[i]` is `i + 1`.
    let member_list = |indexes: &[usize]| {
        indexes
            .iter()
            .map(|i| (*i as u64 + 1, vec![url(nodes[*i].addr)]))
            .collect()
    };
    *members.lock().unwrap() = member_list(&[0, 1, 2]);

    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [nodes[0].addr]);
    fixture.wait_until_usable(Kind::Node, 3).await;
    let backends = fixture.pool(Kind::Node).backends;
    let mut ids: Vec<_> = backends
        .iter()
        .map(|backend| backend.member_id.clone().unwrap())
        .collect();
    ids.sort();
    assert_eq!(ids, ["1", "2", "3"]);

    *members.lock().unwrap() = member_list(&[0, 2]);
    let mut expected = [nodes[0].addr.to_string(), nodes[2].addr.to_string()];
    expected.sort();
    fixture
        .wait_until(Kind::Node, "two left", |pool| {
            sorted_addresses(pool) == expected
        })
        .await;
}

#[tokio::test]
async fn node_with_two_addresses_counts_once_and_bad_urls_are_ignored() {
    let members = MemberList::default();
    let node1 = start_member(1, &members).await;
    let node2 = start_member(2, &members).await;
    let foreign = start_member(99, &members).await;
    let fixture = Fixture::start(test_settings()).await;
    let balancer_addr = fixture.addr(Kind::Node);
    *members.lock().unwrap() = vec![
        (1, vec![url(node1.addr), "http://0.0.0.0:2379".into()]),
        // Node 2 also advertises addresses that are unusable or belong to the balancer or another
        // node.
        (
            2,
            vec![
                "http://0.0.0.0:2379".into(),
                "nonsense://".into(),
                url(balancer_addr),
                url(foreign.addr),
                url(node2.addr),
            ],
        ),
        // Members 3 and 4 have no reachable address.
        (3, vec![]),
        (
            4,
            vec![url(unused_addresses()[0]), "http://unknown.test:1".into()],
        ),
    ];

    // The seed resolves to two addresses of node 1: its own, and that of a proxy to it.
    let proxy_listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_addr = proxy_listener.local_addr().unwrap();
    let target = node1.addr;
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = proxy_listener.accept().await {
            tokio::spawn(async move {
                let mut outbound = tokio::net::TcpStream::connect(target).await?;
                tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
            });
        }
    });

    fixture.resolver.set("nodes", [node1.addr, proxy_addr]);
    fixture
        .wait_until(Kind::Node, "nodes 1 and 2, once each", |pool| {
            let mut ids: Vec<_> = pool
                .backends
                .iter()
                .map(|backend| backend.member_id.clone())
                .collect();
            ids.sort();
            pool.usable == 2 && ids == [Some("1".into()), Some("2".into())]
        })
        .await;

    let client = fixture.connect_http2().await;
    for _ in 0..10 {
        assert_eq!(
            client.call("/etcdserverpb.KV/Put", "x").await.status,
            GRPC_OK
        );
    }
    assert_eq!(foreign.request_count(), 0);

    let actual = sorted_addresses(&fixture.pool(Kind::Node));
    assert!(
        actual.contains(&node2.addr.to_string()) && !actual.contains(&foreign.addr.to_string()),
        "{actual:?}"
    );
}

#[tokio::test]
async fn only_one_cluster_is_served() {
    let served_members = MemberList::default();
    let foreign_members = MemberList::default();
    let a = start_cluster_member(0xa, 1, &served_members).await;
    let b = start_cluster_member(0xa, 2, &served_members).await;
    // The foreign node has the same member id as `a`, and its member list contains a node that is
    // not a seed.
    let foreign = start_cluster_member(0xb, 1, &foreign_members).await;
    let foreign_peer = start_cluster_member(0xb, 9, &foreign_members).await;
    *foreign_members.lock().unwrap() = vec![
        (1, vec![url(foreign.addr)]),
        (9, vec![url(foreign_peer.addr)]),
    ];
    *served_members.lock().unwrap() = vec![(1, vec![url(a.addr)]), (2, vec![url(b.addr)])];

    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [a.addr]);
    fixture.wait_until_usable(Kind::Node, 2).await;

    fixture
        .resolver
        .set("nodes", [a.addr, foreign.addr, b.addr]);
    fixture
        .wait_until(Kind::Node, "two up, one wrong", |pool| {
            let excluded = pool
                .backends
                .iter()
                .filter(|b| b.state == State::WrongCluster);
            pool.usable == 2 && excluded.count() == 1
        })
        .await;

    let client = fixture.connect_http2().await;
    for _ in 0..20 {
        assert_eq!(
            client.call("/etcdserverpb.KV/Put", "x").await.status,
            GRPC_OK
        );
    }
    assert_eq!(
        (foreign.request_count(), foreign_peer.request_count()),
        (0, 0)
    );

    let snapshot = fixture.backend(Kind::Node, foreign.addr).unwrap();
    assert_eq!(snapshot.cluster_id.as_deref(), Some("b"));
    for (path, expected_text) in [
        ("/", "wrong cluster</span>".to_owned()),
        ("/stats.json", "\"state\": \"wrong cluster\"".to_owned()),
        (
            "/metrics",
            format!(
                "quorate_lb_backend_wrong_cluster{{pool=\"node\",backend=\"{}\"}} 1",
                foreign.addr
            ),
        ),
    ] {
        let text = http1_body(fixture.balancer.stats_addr(), get_request(path)).await;
        assert!(text.contains(&expected_text), "{path}: {text}");
    }

    // Even if no other backend is up, the foreign node gets no requests. Once it is the only seed,
    // its cluster is served.
    a.kill();
    b.kill();
    fixture
        .wait_until(Kind::Node, "ours are down", |pool| pool.usable == 0)
        .await;
    assert_eq!(
        client.call("/etcdserverpb.KV/Put", "x").await.status,
        GRPC_UNAVAILABLE
    );
    assert_eq!(foreign.request_count(), 0);

    fixture.resolver.set("nodes", [foreign.addr]);
    fixture.wait_until_usable(Kind::Node, 2).await;
    assert_eq!(
        client.call("/etcdserverpb.KV/Put", "x").await.status,
        GRPC_OK
    );
}

#[tokio::test]
async fn a_cluster_with_most_seeds_takes_over_only_from_one_that_is_down() {
    let members = MemberList::default();
    let old = start_cluster_member(0xa, 1, &members).await;
    let restored = [
        start_cluster_member(0xb, 2, &members).await,
        start_cluster_member(0xb, 3, &members).await,
    ];
    let fixture = Fixture::with_nodes(&[&old]).await;

    // Cluster 0xb now has two of the three seeds, but the balancer stays with cluster 0xa.
    fixture
        .resolver
        .set("nodes", [old.addr, restored[0].addr, restored[1].addr]);
    fixture
        .wait_until(Kind::Node, "one up, two wrong", |pool| {
            let excluded = pool
                .backends
                .iter()
                .filter(|backend| backend.state == State::WrongCluster);
            pool.usable == 1 && excluded.count() == 2
        })
        .await;

    // It also stays while the old node is unready, and switches only once that is unreachable.
    old.readyz_status
        .store(503, std::sync::atomic::Ordering::SeqCst);
    fixture
        .wait_until(Kind::Node, "ten failed checks", |pool| {
            pool.backends
                .iter()
                .any(|backend| backend.checks_failed >= 10)
        })
        .await;
    assert_eq!(
        fixture.pool(Kind::Node).usable,
        0,
        "a node without a quorum still has the data"
    );

    old.kill();
    fixture.wait_until_usable(Kind::Node, 2).await;
}

#[tokio::test]
async fn a_cluster_with_the_same_id_and_other_members_is_another_cluster() {
    // Both clusters have the ID 0xa, but one consists of member 4 and the other of member 1.
    let single_member = |id| MemberList::new(Mutex::new(vec![(id, Vec::new())]));
    let served = start_cluster_member(0xa, 4, &single_member(4)).await;
    let other = start_cluster_member(0xa, 1, &single_member(1)).await;
    let fixture = Fixture::with_nodes(&[&served]).await;

    fixture.resolver.set("nodes", [other.addr, served.addr]);
    fixture
        .wait_until(Kind::Node, "one up, one wrong", |pool| {
            pool.usable == 1
                && pool
                    .backends
                    .iter()
                    .any(|backend| backend.state == State::WrongCluster)
        })
        .await;

    let client = fixture.connect_http2().await;
    for _ in 0..4 {
        assert_eq!(
            client.call("/etcdserverpb.KV/Put", "x").await.status,
            GRPC_OK
        );
    }
    assert_eq!(other.request_count(), 0);

    served.kill();
    fixture
        .wait_until(Kind::Node, "the other cluster takes over", |pool| {
            let address = other.addr.to_string();
            pool.backends
                .iter()
                .any(|backend| backend.address == address && backend.state == State::Up)
        })
        .await;
}

#[tokio::test]
async fn members_are_discovered_through_a_seed_without_a_quorum() {
    let members = MemberList::default();
    let partitioned = start_cluster_member(0xa, 1, &members).await;
    let healthy = start_cluster_member(0xa, 2, &members).await;
    *members.lock().unwrap() = vec![
        (1, vec![url(partitioned.addr)]),
        (2, vec![url(healthy.addr)]),
    ];
    partitioned
        .readyz_status
        .store(503, std::sync::atomic::Ordering::SeqCst);

    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [partitioned.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;
    assert_eq!(
        fixture.backend(Kind::Node, healthy.addr).unwrap().state,
        State::Up
    );
}

#[tokio::test]
async fn a_healthy_cluster_replaces_one_that_never_had_a_quorum() {
    let members = MemberList::default();
    let without_quorum = start_cluster_member(0xa, 1, &members).await;
    let healthy = start_cluster_member(0xb, 2, &members).await;
    without_quorum
        .readyz_status
        .store(503, std::sync::atomic::Ordering::SeqCst);

    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [without_quorum.addr]);
    fixture
        .wait_until(Kind::Node, "identified", |pool| {
            pool.backends
                .iter()
                .any(|backend| backend.cluster_id.is_some())
        })
        .await;

    fixture
        .resolver
        .set("nodes", [without_quorum.addr, healthy.addr]);
    fixture
        .wait_until(Kind::Node, "one up, one wrong", |pool| {
            pool.usable == 1
                && pool
                    .backends
                    .iter()
                    .any(|backend| backend.state == State::WrongCluster)
        })
        .await;
}

/// etcd has /health and no /readyz.
#[tokio::test]
async fn servers_without_readyz_are_checked_with_health() {
    let node = TestBackend::start(|request: http::Request<hyper::body::Incoming>| async move {
        let status = if request.uri().path() == "/health" {
            200
        } else {
            404
        };
        let _ = request.into_body().collect().await;
        Response::builder()
            .status(status)
            .body(full_body("{\"health\":\"true\"}"))
            .unwrap()
    })
    .await;
    node.readyz_status
        .store(404, std::sync::atomic::Ordering::SeqCst);

    let fixture = Fixture::with_nodes(&[&node]).await;
    assert_eq!(
        fixture.pool(Kind::Node).backends[0]
            .last_check
            .as_ref()
            .unwrap()
            .text,
        "/health 200"
    );
}
