//! Clients that list all members do not notice one that cannot serve them yet.

use std::time::Duration;

use kv_client::{Client, Config};
use kv_process::child::NodeFlags;
use kv_proto::etcdserverpb::PutRequest;
use quorate_oracle as oracle;
use tokio::process::Command;

use crate::harness::{Process, eventually, free_ports};

const WITHIN: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_use_the_other_members_while_one_is_starting() {
    if !oracle::is_here() {
        return;
    }
    let (dir, first) = (tempfile::tempdir().unwrap(), free_ports(7));
    let url = |place: u16| format!("http://127.0.0.1:{}", first + place);
    let members: Vec<_> = (0..3).map(|i| (format!("n{i}"), url(3 + i))).collect();
    let start = |i: u16| {
        let (name, peer_url) = &members[usize::from(i)];
        let flags = NodeFlags {
            name,
            data_dir: &dir.path().join(name),
            client_url: &url(i),
            peer_url,
            members: &members,
            is_added: false,
        };
        let mut args = [vec!["node".to_owned()], flags.arguments()].concat();
        if i == 0 {
            // The leader never reaches this node, so it never catches up.
            let at = args.iter().position(|arg| arg == "--listen-peer-urls").unwrap();
            args[at + 1] = url(6);
        }
        Process::start(name, dir.path(), args)
    };
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let succeeds = async |probe: String| {
        eventually(&probe, WITHIN, || async {
            let response = http.get(&probe).send().await;
            let response = response.and_then(reqwest::Response::error_for_status);
            response.map_err(|error| error.to_string())
        })
        .await;
    };
    let _others = [1, 2].map(start);
    succeeds(url(1) + "/readyz").await;
    succeeds(url(2) + "/readyz").await;
    let _starting = start(0);
    succeeds(url(0) + "/livez").await;

    let endpoints = [0, 1, 2].map(url);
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

    let client = Client::new(Config::new(endpoints.clone())).unwrap();
    let put = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    for _ in &endpoints {
        client.put(put.clone()).await.unwrap();
    }
}
