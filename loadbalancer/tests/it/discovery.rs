//! Discovery of backends by name and by member list.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::Response;
use http_body_util::BodyExt;
use kv_proto::etcdserverpb::{Member, MemberListResponse, ResponseHeader};
use loadbalancer::{Kind, State};

use crate::support::*;

type Members = Arc<Mutex<Vec<(u64, Vec<String>)>>>;

/// A node that reports its id and the members set by the test.
async fn member(id: u64, members: &Members) -> TestBackend {
    member_of(0, id, members).await
}

/// Like `member`, in the cluster with this id.
async fn member_of(cluster_id: u64, id: u64, members: &Members) -> TestBackend {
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
                let member = |(id, client_ur_ls)| Member {
                    id,
                    client_ur_ls,
                    ..Default::default()
                };
                framed(&MemberListResponse {
                    header,
                    members: list.into_iter().map(member).collect(),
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

fn addresses(pool: &loadbalancer::PoolSnapshot) -> Vec<String> {
    let mut all: Vec<_> = pool.backends.iter().map(|b| b.address.clone()).collect();
    all.sort();
    all
}

#[tokio::test]
async fn names_are_followed_and_a_busy_backend_is_drained() {
    let a = TestBackend::echo("a").await;
    let b = TestBackend::echo("b").await;
    let (release, released) = tokio::sync::oneshot::channel::<()>();
    let released = Arc::new(tokio::sync::Mutex::new(Some(released)));
    let busy = TestBackend::start(move |_| {
        let released = Arc::clone(&released);
        async move {
            let gate = released.lock().await.take();
            gate.unwrap().await.unwrap();
            Response::new(full("done"))
        }
    })
    .await;
    let rig = Rig::apps(&[&busy]).await;
    let addr = rig.addr(Kind::Web);
    let slow = tokio::spawn(async move { http1(addr, get("/")).await });
    rig.until(Kind::Web, "busy", |pool| pool.backends[0].in_flight == 1)
        .await;

    rig.names.set("apps", [a.addr, b.addr]);
    rig.until(Kind::Web, "draining", |pool| {
        pool.usable == 2 && pool.backends.iter().any(|b| b.state == State::Draining)
    })
    .await;
    for _ in 0..10 {
        rig.http1(Kind::Web, get("/")).await;
    }
    assert_eq!((a.count(), b.count(), busy.count()), (5, 5, 1));

    release.send(()).unwrap();
    assert_eq!(slow.await.unwrap().1, "done");
    rig.until(Kind::Web, "removed", |pool| pool.backends.len() == 2)
        .await;
}

#[tokio::test]
async fn a_name_that_fails_to_resolve_keeps_its_backends() {
    let a = TestBackend::echo("a").await;
    let rig = Rig::apps(&[&a]).await;
    rig.names.forget("apps");
    let checks = rig.pool(Kind::Web).backends[0].checks;
    rig.until(Kind::Web, "more checks", |pool| {
        pool.backends.first().is_some_and(|b| b.checks > checks + 5)
    })
    .await;
    assert_eq!(rig.pool(Kind::Web).usable, 1);
    rig.names.set("apps", []);
    rig.until(Kind::Web, "gone", |pool| pool.backends.is_empty())
        .await;
}

#[tokio::test]
async fn the_member_list_adds_nodes_and_takes_them_away() {
    let members = Members::default();
    let nodes = [
        member(1, &members).await,
        member(2, &members).await,
        member(3, &members).await,
    ];
    let list = |ids: &[usize]| {
        ids.iter()
            .map(|i| (*i as u64 + 1, vec![url(nodes[*i].addr)]))
            .collect()
    };
    *members.lock().unwrap() = list(&[0, 1, 2]);
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [nodes[0].addr]);
    rig.until_usable(Kind::Node, 3).await;
    let shown = rig.pool(Kind::Node).backends;
    let mut ids: Vec<_> = shown.iter().map(|b| b.member_id.clone().unwrap()).collect();
    ids.sort();
    assert_eq!(ids, ["1", "2", "3"]);

    *members.lock().unwrap() = list(&[0, 2]);
    rig.until(Kind::Node, "two left", |pool| {
        addresses(pool) == {
            let mut two = [url(nodes[0].addr), url(nodes[2].addr)].map(|u| u[7..].to_owned());
            two.sort();
            two
        }
    })
    .await;
}

#[tokio::test]
async fn one_node_under_two_addresses_counts_once_and_bad_urls_do_no_harm() {
    let members = Members::default();
    let one = member(1, &members).await;
    let two = member(2, &members).await;
    let stranger = member(99, &members).await;
    let rig = Rig::start(config()).await;
    let own = rig.addr(Kind::Node);
    *members.lock().unwrap() = vec![
        (1, vec![url(one.addr), "http://0.0.0.0:2379".into()]),
        // Node 2 also advertises addresses that are unusable or belong to the balancer or another
        // node.
        (
            2,
            vec![
                "http://0.0.0.0:2379".into(),
                "nonsense://".into(),
                url(own),
                url(stranger.addr),
                url(two.addr),
            ],
        ),
        (3, vec![]),
        (
            4,
            vec![url(unused_addresses()[0]), "http://unknown.test:1".into()],
        ),
    ];
    // The seed resolves to two addresses of node 1: its own, and that of a proxy to it.
    let twin_listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let twin = twin_listener.local_addr().unwrap();
    let target = one.addr;
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = twin_listener.accept().await {
            tokio::spawn(async move {
                let mut outbound = tokio::net::TcpStream::connect(target).await?;
                tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
            });
        }
    });
    rig.names.set("nodes", [one.addr, twin]);
    rig.until(Kind::Node, "nodes 1 and 2, once each", |pool| {
        let mut ids: Vec<_> = pool.backends.iter().map(|b| b.member_id.clone()).collect();
        ids.sort();
        pool.usable == 2 && ids == [Some("1".into()), Some("2".into())]
    })
    .await;
    let client = rig.http2().await;
    for _ in 0..10 {
        assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "0");
    }
    assert_eq!(stranger.count(), 0);
    let all = addresses(&rig.pool(Kind::Node));
    assert!(
        all.contains(&two.addr.to_string()) && !all.contains(&stranger.addr.to_string()),
        "{all:?}"
    );
}

#[tokio::test]
async fn only_one_cluster_is_served() {
    let ours = Members::default();
    let theirs = Members::default();
    let a = member_of(0xa, 1, &ours).await;
    let b = member_of(0xa, 2, &ours).await;
    // The foreign node has the same member id as one of ours, and its member list contains a node
    // that is no seed.
    let stranger = member_of(0xb, 1, &theirs).await;
    let beside = member_of(0xb, 9, &theirs).await;
    *theirs.lock().unwrap() = vec![(1, vec![url(stranger.addr)]), (9, vec![url(beside.addr)])];
    *ours.lock().unwrap() = vec![(1, vec![url(a.addr)]), (2, vec![url(b.addr)])];
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [a.addr]);
    rig.until_usable(Kind::Node, 2).await;
    rig.names.set("nodes", [a.addr, stranger.addr, b.addr]);
    rig.until(Kind::Node, "two up, one wrong", |pool| {
        let wrong = pool
            .backends
            .iter()
            .filter(|b| b.state == State::WrongCluster);
        pool.usable == 2 && wrong.count() == 1
    })
    .await;
    let client = rig.http2().await;
    for _ in 0..20 {
        assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "0");
    }
    assert_eq!((stranger.count(), beside.count()), (0, 0));
    let shown = rig.backend(Kind::Node, stranger.addr).unwrap();
    assert_eq!(shown.cluster_id.as_deref(), Some("b"));
    for (path, part) in [
        ("/", "wrong cluster</span>".to_owned()),
        ("/stats.json", "\"state\": \"wrong cluster\"".to_owned()),
        (
            "/metrics",
            format!(
                "quorate_lb_backend_wrong_cluster{{pool=\"node\",backend=\"{}\"}} 1",
                stranger.addr
            ),
        ),
    ] {
        let text = http1(rig.balancer.stats_addr(), get(path)).await.1;
        assert!(text.contains(&part), "{path}: {text}");
    }

    // Even if no other backend is up, the foreign node gets no requests. Once it is the only seed,
    // its cluster is served.
    a.kill();
    b.kill();
    rig.until(Kind::Node, "ours are down", |pool| pool.usable == 0)
        .await;
    assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "14");
    assert_eq!(stranger.count(), 0);
    rig.names.set("nodes", [stranger.addr]);
    rig.until_usable(Kind::Node, 2).await;
    assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "0");
}

#[tokio::test]
async fn a_cluster_with_most_seeds_takes_over_only_from_one_that_is_down() {
    let members = Members::default();
    let old = member_of(0xa, 1, &members).await;
    let restored = [
        member_of(0xb, 2, &members).await,
        member_of(0xb, 3, &members).await,
    ];
    let rig = Rig::nodes(&[&old]).await;

    rig.names
        .set("nodes", [old.addr, restored[0].addr, restored[1].addr]);
    rig.until(Kind::Node, "one up, two wrong", |pool| {
        let wrong = pool
            .backends
            .iter()
            .filter(|b| b.state == State::WrongCluster);
        pool.usable == 1 && wrong.count() == 2
    })
    .await;

    old.ready.store(503, std::sync::atomic::Ordering::SeqCst);
    rig.until(Kind::Node, "ten failed checks", |pool| {
        pool.backends.iter().any(|b| b.checks_failed >= 10)
    })
    .await;
    assert_eq!(
        rig.pool(Kind::Node).usable,
        0,
        "a node without a quorum still has the data"
    );

    old.kill();
    rig.until_usable(Kind::Node, 2).await;
}

#[tokio::test]
async fn a_cluster_with_the_same_id_and_other_members_is_another_cluster() {
    let only = |id| Members::new(Mutex::new(vec![(id, Vec::new())]));
    let moved = member_of(0xa, 4, &only(4)).await;
    let wiped = member_of(0xa, 1, &only(1)).await;
    let rig = Rig::nodes(&[&moved]).await;

    rig.names.set("nodes", [wiped.addr, moved.addr]);
    rig.until(Kind::Node, "one up, one wrong", |pool| {
        pool.usable == 1 && pool.backends.iter().any(|b| b.state == State::WrongCluster)
    })
    .await;
    let client = rig.http2().await;
    for _ in 0..4 {
        assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "0");
    }
    assert_eq!(wiped.count(), 0);

    moved.kill();
    rig.until(Kind::Node, "the other cluster takes over", |pool| {
        let address = wiped.addr.to_string();
        pool.backends
            .iter()
            .any(|b| b.address == address && b.state == State::Up)
    })
    .await;
}

#[tokio::test]
async fn a_seed_without_a_quorum_leads_to_the_other_members() {
    let members = Members::default();
    let cut_off = member_of(0xa, 1, &members).await;
    let healthy = member_of(0xa, 2, &members).await;
    *members.lock().unwrap() = vec![(1, vec![url(cut_off.addr)]), (2, vec![url(healthy.addr)])];
    cut_off
        .ready
        .store(503, std::sync::atomic::Ordering::SeqCst);

    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [cut_off.addr]);
    rig.until_usable(Kind::Node, 1).await;
    assert_eq!(
        rig.backend(Kind::Node, healthy.addr).unwrap().state,
        State::Up
    );
}

#[tokio::test]
async fn a_healthy_cluster_replaces_one_that_never_had_a_quorum() {
    let members = Members::default();
    let stray = member_of(0xa, 1, &members).await;
    let healthy = member_of(0xb, 2, &members).await;
    stray.ready.store(503, std::sync::atomic::Ordering::SeqCst);

    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [stray.addr]);
    rig.until(Kind::Node, "identified", |pool| {
        pool.backends.iter().any(|b| b.cluster_id.is_some())
    })
    .await;

    rig.names.set("nodes", [stray.addr, healthy.addr]);
    rig.until(Kind::Node, "one up, one wrong", |pool| {
        pool.usable == 1 && pool.backends.iter().any(|b| b.state == State::WrongCluster)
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
            .body(full("{\"health\":\"true\"}"))
            .unwrap()
    })
    .await;
    node.ready.store(404, std::sync::atomic::Ordering::SeqCst);
    let rig = Rig::nodes(&[&node]).await;
    assert_eq!(
        rig.pool(Kind::Node).backends[0]
            .last_check
            .as_ref()
            .unwrap()
            .text,
        "/health 200"
    );
}
