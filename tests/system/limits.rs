//! Misbehaving clients lose their own calls, but do not affect ordinary clients.
//!
//! An `Attacker` is a raw HTTP/2 client that can leave requests unfinished and responses unread.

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
    Attacker, Process, System, eventually, grpc_frame, put_request, quorate_path, reserve_ports,
};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

const NO_METADATA: &[(&str, &str)] = &[];
/// The start revision of a watch that receives only future events.
const FROM_NOW: i64 = 0;
const FIRST_REVISION: i64 = 1;

/// Timeout for the balancer to notice that calls were cancelled.
const CANCELLATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A second loopback address, so that the server sees a different client than 127.0.0.1.
const ANOTHER_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Large enough to fill the buffers of a stream.
const LARGE_VALUE_BYTES: usize = 1 << 20;
/// The compression flag and the length that precede each gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

fn put_of_size(key: &str, bytes: usize) -> PutRequest {
    put_request(key, vec![b'x'; bytes])
}

fn without_last_byte(message: &Bytes) -> Bytes {
    message.slice(..message.len() - 1)
}

/// A request to watch all keys with a prefix.
fn watch_frame(key: &str, start_revision: i64) -> Bytes {
    let create = WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: prefix_end(key.as_bytes()),
        start_revision,
        ..Default::default()
    };
    grpc_frame(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    })
}

fn range_frame(key: &str) -> Bytes {
    grpc_frame(&RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    })
}

/// Starts one node behind a balancer with a long health check timeout. With thousands of calls on a
/// busy machine, an unoptimized node exceeds the default. The balancer would then consider it
/// frozen, and close the connection that all clients share.
async fn start_system() -> System {
    let node_count = 1;
    System::start_with_balancer_flags(node_count, &["--check-timeout", "60s"]).await
}

/// An ordinary client. These tests check only that it is served, because its latency depends on the
/// machine.
fn long_timeout_client(url: String) -> Client {
    let config = Config {
        request_timeout: Duration::from_secs(60),
        ..Config::new([url])
    };
    Client::new(config).unwrap()
}

/// Checks that an ordinary client can write and read.
async fn assert_served(client: &Client, context: &str) {
    for number in 0..5 {
        let key = format!("ordinary/{number}");
        client
            .put(put_of_size(&key, 10))
            .await
            .unwrap_or_else(|error| panic!("{context}: {error}"));

        let response = client.range(RangeRequest {
            key: key.into(),
            ..Default::default()
        });
        let response = response
            .await
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(response.kvs.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misbehaving_client_of_the_balancer_does_not_block_others() {
    let system = start_system().await;
    let address = system.kv_address();
    let ordinary_client = long_timeout_client(format!("http://{address}"));
    for number in 0..8 {
        ordinary_client
            .put(put_of_size(&format!("large/{number}"), LARGE_VALUE_BYTES))
            .await
            .unwrap();
    }
    assert_served(&ordinary_client, "alone").await;

    let mut attacker = Attacker::connect_from(ANOTHER_HOST, &address).await;
    let mut open_calls = Vec::new();
    for _ in 0..60 {
        open_calls.push(
            attacker
                .call(WATCH, watch_frame("large/", FIRST_REVISION), NO_METADATA)
                .await,
        );
        let mut read = attacker
            .call(RANGE, range_frame("large/1"), NO_METADATA)
            .await;
        read.end();
        open_calls.push(read);
    }
    assert_served(&ordinary_client, "with unread responses").await;

    for _ in 0..200 {
        open_calls.push(
            attacker
                .call(
                    PUT,
                    without_last_byte(&grpc_frame(&put_of_size("half", LARGE_VALUE_BYTES))),
                    NO_METADATA,
                )
                .await,
        );
    }
    assert_served(&ordinary_client, "with incomplete puts").await;

    // This watch gets no events, because the node may cancel a large response that is not read.
    let idle_watch = attacker
        .call(WATCH, watch_frame("nothing", FROM_NOW), NO_METADATA)
        .await;
    for _ in 0..3_000 {
        attacker
            .call(RANGE, range_frame("small"), NO_METADATA)
            .await
            .cancel();
    }
    assert_served(&ordinary_client, "with cancelled reads").await;

    // Cancelled calls count towards the client's limit until the balancer notices the cancellation.
    let started = Instant::now();
    while let error = probe_read_error(&mut attacker).await
        && !error.is_empty()
    {
        assert!(
            started.elapsed() < CANCELLATION_TIMEOUT,
            "the connection no longer works: {error}"
        );
    }

    let (status, create_response) = idle_watch.wait_for_status_or_data().await;
    assert!(
        create_response.len() > GRPC_PREFIX_BYTES,
        "the watch on the connection no longer works: {status}"
    );

    drop((attacker, open_calls));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_watches_of_one_client_do_not_affect_others() {
    let system = start_system().await;
    let node = system.cluster.urls()[0]
        .trim_start_matches("http://")
        .to_owned();
    // One client may have 2,048 calls in progress through the balancer, and 8,192 on a node. Each
    // case checks that half as many are accepted, and then exceeds the limit.
    let cases = [(system.kv_address(), 1_024, 3_000), (node, 4_096, 9_000)];
    for (address, accepted_min, attempts) in cases {
        let mut attacker = Attacker::connect(&address).await;
        let mut watches = Vec::new();
        for number in 0..attempts {
            if number == accepted_min {
                // The read's timeout must not include the time to create the earlier watches.
                let last_watch =
                    attacker.call(WATCH, watch_frame("nothing", FROM_NOW), NO_METADATA);
                let (error, _) = last_watch.await.wait_for_status_or_data().await;
                assert_eq!(error, "", "{address}");

                assert_eq!(
                    probe_read_error(&mut attacker).await,
                    "",
                    "{address} must accept {accepted_min} watches"
                );
            }
            watches.push(
                attacker
                    .call(WATCH, watch_frame("nothing", FROM_NOW), NO_METADATA)
                    .await,
            );
        }

        // Status 8 is RESOURCE_EXHAUSTED.
        let error = probe_read_error(&mut attacker).await;
        assert!(
            error.starts_with("8 quorate: too many concurrent requests"),
            "{address}: {error}"
        );

        let mut other = Attacker::connect_from(ANOTHER_HOST, &address).await;
        assert_eq!(
            probe_read_error(&mut other).await,
            "",
            "another client of {address}"
        );
    }
}

/// Sends a small read. Returns its gRPC status code and message, or an empty string on success.
async fn probe_read_error(client: &mut Attacker) -> String {
    let mut read = client.call(RANGE, range_frame("small"), NO_METADATA).await;
    read.end();
    let (error, _) = read.wait_for_status_or_data().await;
    error
}

/// Number of values that are watched.
const VALUE_COUNT: usize = 32;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_and_incomplete_puts_use_bounded_resources() {
    let system = start_system().await;
    let client = system.client();
    for number in 0..VALUE_COUNT {
        client
            .put(put_of_size(
                &format!("large/{number}"),
                LARGE_VALUE_BYTES / 8,
            ))
            .await
            .unwrap();
    }
    let address = system.cluster.urls()[0]
        .trim_start_matches("http://")
        .to_owned();
    let baseline_mb = system.cluster.nodes[0].memory_mb();

    let mut attacker = Attacker::connect(&address).await;
    let mut unread_watches = Vec::new();
    for _ in 0..1_000 {
        unread_watches.push(
            attacker
                .call(WATCH, watch_frame("large/", FIRST_REVISION), NO_METADATA)
                .await,
        );
    }
    assert_served(client, "with 1,000 unread watches").await;

    // This watch starts last. Once it has received all events, the node has also processed the
    // unread watches.
    let request = WatchCreateRequest {
        key: "large/".into(),
        range_end: prefix_end(b"large/"),
        start_revision: FIRST_REVISION,
        ..Default::default()
    };
    let mut last_watch = client.watch(request).await.unwrap();
    let mut received = 0;
    while received < VALUE_COUNT {
        if let WatchItem::Events { events, .. } = last_watch.next().await.unwrap().unwrap() {
            received += events.len();
        }
    }

    let with_watches_mb = system.cluster.nodes[0].memory_mb();
    println!("1,000 unread watches: from {baseline_mb} to {with_watches_mb} MB");
    assert!(
        with_watches_mb < baseline_mb + 600,
        "from {baseline_mb} to {with_watches_mb} MB"
    );
    drop((attacker, unread_watches));

    let mut attacker = Attacker::connect(&address).await;
    let mut puts = Vec::new();
    for _ in 0..200 {
        puts.push(
            attacker
                .call(
                    PUT,
                    without_last_byte(&grpc_frame(&put_of_size("half", LARGE_VALUE_BYTES))),
                    NO_METADATA,
                )
                .await,
        );
    }
    assert_served(client, "with 200 incomplete puts").await;
    println!(
        "200 incomplete puts: {} MB",
        system.cluster.nodes[0].memory_mb()
    );

    // The node must time out each incomplete put with status 4, DEADLINE_EXCEEDED.
    for put in puts {
        let (status, _) = put.wait_for_status_or_data().await;
        assert_eq!(status, "4 the%20request%20did%20not%20arrive%20in%20time");
    }
    println!(
        "after their timeout: {} MB",
        system.cluster.nodes[0].memory_mb()
    );
}

/// A node with a limit of 1,024 open files gets 1,200 silent connections on each port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_exhaust_file_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let client_port = reserve_ports(2);
    let peer_port = reserve_ports(2) + 1;
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let args = [
        "-c",
        "ulimit -n 1024 && exec \"$0\" \"$@\"",
        quorate_path(),
        "node",
        "--data-dir",
        &dir.path().join("data").display().to_string(),
        "--listen-client-urls",
        &url(client_port),
        "--listen-peer-urls",
        &url(peer_port),
    ]
    .map(ToOwned::to_owned);

    let mut node = Process::start_program(Path::new("/bin/sh"), "node", dir.path(), args.to_vec());
    let client = long_timeout_client(url(client_port));
    eventually("a node", || async {
        client
            .put(put_of_size("first", 10))
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    // The test process itself needs a higher limit on open files for these connections.
    kv_serve::raise_open_files();
    let mut idle_connections = Vec::new();
    for port in [client_port, peer_port] {
        for _ in 0..1_200 {
            idle_connections.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
    }

    let started = Instant::now();
    // Enough data for several segments of the log and several files of the store.
    for _ in 0..100 {
        client
            .put(put_of_size("large", LARGE_VALUE_BYTES))
            .await
            .unwrap();
    }
    let new_client = long_timeout_client(url(client_port));
    assert_served(&new_client, "with 2,400 silent connections").await;
    let is_running = node.assert_no_unexpected_exit();
    assert!(is_running);
    println!(
        "{:?} for 100 large puts\n{}",
        started.elapsed(),
        node.log_tail()
    );

    for mut stream in idle_connections {
        let mut buffer = [0; 100];
        let closed = tokio::time::timeout(Duration::from_secs(30), stream.read(&mut buffer));
        // Either the end of the stream or a reset.
        let _ = closed.await.expect("a silent connection is closed");
    }
}
