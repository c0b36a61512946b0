//! Clients that list all members do not notice one that cannot serve them yet.

use std::time::Duration;

use kv_proto::etcdserverpb::PutRequest;
use quorate_oracle as oracle;
use tokio::process::Command;

use crate::harness::{Launcher, eventually, free_ports};

const WITHIN: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_use_the_other_members_while_one_is_starting() {
    if !oracle::is_here() {
        return;
    }
    let mut cluster = Launcher::new(3).prepare();
    let endpoints = cluster.urls();
    cluster.nodes[1].start_again();
    cluster.nodes[2].start_again();
    cluster.ready().await;
    // The leader never reaches this node, so it never catches up.
    let starting = &mut cluster.nodes[0];
    let args = &mut starting.program().arguments;
    let at = args.iter().position(|arg| arg == "--listen-peer-urls").unwrap();
    args[at + 1] = format!("http://127.0.0.1:{}", free_ports(1));
    starting.start_again();
    starting.until_ok(&format!("{}/livez", endpoints[0])).await;

    let etcdctl = async |words: &str| {
        let output = Command::new(oracle::dir().join("etcdctl"))
            .args(["--endpoints", &endpoints.join(","), "--command-timeout=60s"])
            .args(words.split(' '))
            .output();
        let output = output.await.unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    // etcdctl takes whichever connection is ready first, and logs each attempt that fails.
    eventually("a write that was turned away", WITHIN, || async {
        let logged = etcdctl("put a 1").await;
        let was_turned_away = logged.contains("there is no connection available");
        was_turned_away.then_some(()).ok_or(logged)
    })
    .await;
    for words in ["get a", "lease grant 60", "lock door true"] {
        etcdctl(words).await;
    }

    let client = cluster.client();
    let put = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    for _ in &endpoints {
        client.put(put.clone()).await.unwrap();
    }
}
