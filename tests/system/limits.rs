//! Misbehaving clients lose their own calls, but do not affect ordinary clients.

mod large_reads;

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_client::{Client, Config, WatchItem, prefix_end};
use kv_proto::etcdserverpb::{
    PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use quorate_harness::{
    Attacker, Process, System, eventually, framed, free_ports, put_request, quorate_path,
};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Timeout for the balancer to notice that calls were cancelled.
const NOTICED_WITHIN: Duration = Duration::from_secs(30);
/// Another address of this machine than that of the ordinary client.
const ANOTHER_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Large enough to fill the buffers of a stream.
const LARGE: usize = 1 << 20;

fn put_of_size(key: &str, bytes: usize) -> PutRequest {
    put_request(key, vec![b'x'; bytes])
}

/// The message without its last byte.
fn half(message: &Bytes) -> Bytes {
    message.slice(..message.len() - 1)
}

/// A request to watch all keys with a prefix.
fn watch(key: &str, start_revision: i64) -> Bytes {
    let create = WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: prefix_end(key.as_bytes()),
        start_revision,
        ..Default::default()
    };
    framed(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    })
}

fn range(key: &str) -> Bytes {
    framed(&RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    })
}

/// One node behind a balancer that waits long for health checks. On a busy machine, a node that is
/// not optimized needs more than the default for thousands of calls. The balancer would then take
/// it for frozen, and close the connection that all clients share.
async fn system() -> System {
    System::start_with_balancer_flags(1, &["--check-timeout", "60s"]).await
}

/// An ordinary client. These tests are about whether it is served: how soon depends on the machine.
fn long_timeout_client(url: String) -> Client {
    let config = Config {
        request_timeout: Duration::from_secs(60),
        ..Config::new([url])
    };
    Client::new(config).unwrap()
}

/// Checks that an ordinary client can write and read.
async fn is_served(client: &Client, what: &str) {
    for number in 0..5 {
        let key = format!("ordinary/{number}");
        client
            .put(put_of_size(&key, 10))
            .await
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        let found = client.range(RangeRequest {
            key: key.into(),
            ..Default::default()
        });
        let found = found
            .await
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(found.kvs.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_the_balancer_stops_no_other() {
    let system = system().await;
    let address = system.kv_address();
    let ordinary = long_timeout_client(format!("http://{address}"));
    for number in 0..8 {
        ordinary
            .put(put_of_size(&format!("large/{number}"), LARGE))
            .await
            .unwrap();
    }
    is_served(&ordinary, "alone").await;

    let mut careless = Attacker::connect_from(ANOTHER_HOST, &address).await;
    let mut held = Vec::new();
    for _ in 0..60 {
        held.push(careless.call(WATCH, watch("large/", 1), &[]).await);
        let mut read = careless.call(RANGE, range("large/1"), &[]).await;
        read.end();
        held.push(read);
    }
    is_served(&ordinary, "with unread responses").await;

    for _ in 0..200 {
        held.push(
            careless
                .call(PUT, half(&framed(&put_of_size("half", LARGE))), &[])
                .await,
        );
    }
    is_served(&ordinary, "with incomplete puts").await;

    // Without events: the node may cancel a large response that is not read.
    let quiet = careless.call(WATCH, watch("nothing", 0), &[]).await;
    for _ in 0..3_000 {
        careless.call(RANGE, range("small"), &[]).await.cancel();
    }
    is_served(&ordinary, "with cancelled reads").await;
    // Cancelled calls count until the balancer has noticed.
    let began = Instant::now();
    while let refused = read(&mut careless).await
        && !refused.is_empty()
    {
        assert!(
            began.elapsed() < NOTICED_WITHIN,
            "the connection no longer works: {refused}"
        );
    }
    let (status, created) = quiet.answer().await;
    assert!(
        created.len() > 5,
        "the watch on the connection no longer works: {status}"
    );

    drop((careless, held));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_watches_of_one_client_do_not_affect_others() {
    let system = system().await;
    let node = system.cluster.urls()[0]
        .trim_start_matches("http://")
        .to_owned();
    let cases = [(system.kv_address(), 1_024, 3_000), (node, 4_096, 9_000)];
    for (address, had, asked) in cases {
        let mut greedy = Attacker::connect(&address).await;
        let mut watches = Vec::new();
        for number in 0..asked {
            if number == had {
                assert_eq!(
                    read(&mut greedy).await,
                    "",
                    "{address} must accept {had} watches"
                );
            }
            watches.push(greedy.call(WATCH, watch("nothing", 0), &[]).await);
        }
        let refused = read(&mut greedy).await;
        assert!(
            refused.starts_with("8 quorate: too many concurrent requests"),
            "{address}: {refused}"
        );
        let mut other = Attacker::connect_from(ANOTHER_HOST, &address).await;
        assert_eq!(read(&mut other).await, "", "another client of {address}");
    }
}

/// The error of a small read, or an empty string if it succeeds.
async fn read(client: &mut Attacker) -> String {
    let mut read = client.call(RANGE, range("small"), &[]).await;
    read.end();
    read.answer().await.0
}

/// Number of values that are watched.
const VALUES: usize = 32;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_clients_leave_unfinished_costs_a_node_little() {
    let system = system().await;
    let client = system.client();
    for number in 0..VALUES {
        client
            .put(put_of_size(&format!("large/{number}"), LARGE / 8))
            .await
            .unwrap();
    }
    let address = system.cluster.urls()[0]
        .trim_start_matches("http://")
        .to_owned();
    let before = system.cluster.nodes[0].memory_mb();

    let mut careless = Attacker::connect(&address).await;
    let mut unread = Vec::new();
    for _ in 0..1_000 {
        unread.push(careless.call(WATCH, watch("large/", 1), &[]).await);
    }
    is_served(client, "with 1,000 unread watches").await;
    // This watch begins last. Once it has received all events, the others have had their turn.
    let all = WatchCreateRequest {
        key: "large/".into(),
        range_end: prefix_end(b"large/"),
        start_revision: 1,
        ..Default::default()
    };
    let mut last = client.watch(all).await.unwrap();
    let mut received = 0;
    while received < VALUES {
        if let WatchItem::Events { events, .. } = last.next().await.unwrap().unwrap() {
            received += events.len();
        }
    }
    let with_watches = system.cluster.nodes[0].memory_mb();
    println!("1,000 unread watches: from {before} to {with_watches} MB");
    assert!(
        with_watches < before + 600,
        "from {before} to {with_watches} MB"
    );
    drop((careless, unread));

    let mut careless = Attacker::connect(&address).await;
    let mut puts = Vec::new();
    for _ in 0..200 {
        puts.push(
            careless
                .call(PUT, half(&framed(&put_of_size("half", LARGE))), &[])
                .await,
        );
    }
    is_served(client, "with 200 incomplete puts").await;
    println!(
        "200 incomplete puts: {} MB",
        system.cluster.nodes[0].memory_mb()
    );
    for put in puts {
        let (status, _) = put.answer().await;
        assert_eq!(status, "4 the%20request%20did%20not%20arrive%20in%20time");
    }
    println!(
        "after their timeout: {} MB",
        system.cluster.nodes[0].memory_mb()
    );
}

/// A node with a limit of 1,024 open files gets 1,200 silent connections on each port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_leave_files_for_log_and_store() {
    let dir = tempfile::tempdir().unwrap();
    let clients = free_ports(2);
    let peers = free_ports(2) + 1;
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let args = [
        "-c",
        "ulimit -n 1024 && exec \"$0\" \"$@\"",
        quorate_path(),
        "node",
        "--data-dir",
        &dir.path().join("data").display().to_string(),
        "--listen-client-urls",
        &url(clients),
        "--listen-peer-urls",
        &url(peers),
    ]
    .map(ToOwned::to_owned);
    let mut node = Process::start_program(Path::new("/bin/sh"), "node", dir.path(), args.to_vec());
    let client = long_timeout_client(url(clients));
    eventually("a node", || async {
        client
            .put(put_of_size("first", 10))
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    kv_serve::raise_open_files();
    let mut silent = Vec::new();
    for port in [clients, peers] {
        for _ in 0..1_200 {
            silent.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
    }
    let began = Instant::now();
    // Enough data for several segments of the log and several files of the store.
    for _ in 0..100 {
        client.put(put_of_size("large", LARGE)).await.unwrap();
    }
    let fresh = long_timeout_client(url(clients));
    is_served(&fresh, "with 2,400 silent connections").await;
    assert!(node.check());
    println!(
        "{:?} for 100 large puts\n{}",
        began.elapsed(),
        node.log_tail()
    );
    for mut stream in silent {
        let mut said = [0; 100];
        let ended = tokio::time::timeout(Duration::from_secs(30), stream.read(&mut said));
        // Either the end of the stream or a reset.
        let _ = ended.await.expect("a silent connection is closed");
    }
}
