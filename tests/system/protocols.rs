//! WebSockets, HTTP/2 and gRPC through the balancer, with real servers. The checks are in
//! `protocols/clients.py`.

use std::path::Path;
use std::time::Duration;

use quorate_harness::{
    Browser, Launcher, Process, eventually_within, free_ports, peers, put_request,
};
use serde_json::json;

/// Longer than the harness's deadline, because it also limits the whole run of `clients.py`.
const WITHIN: Duration = Duration::from_secs(180);
const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/protocols");

fn python(bin: &Path, dir: &Path, name: &str, args: &[&str]) -> Process {
    let args = ["-B"].iter().chain(args).map(|arg| (*arg).to_owned());
    Process::start_program(&bin.join("python"), name, dir, args.collect())
}

#[tokio::test]
async fn services_are_reached_in_their_protocols() {
    let Some(bin) = peers() else { return };
    let cluster = Launcher::new(1).start().await;
    let dir = cluster.dir();
    let node = cluster.addresses();
    let first = free_ports(6);
    let [kv, web, stats, app, one, two] =
        std::array::from_fn(|place| format!("127.0.0.1:{}", usize::from(first) + place));
    let quorate = |name: &str, flags: String| {
        let args = [name].into_iter().chain(flags.split_whitespace());
        Process::start(name, dir, args)
    };
    let asgi = format!("{PROGRAMS}/app.py:app");
    let rpc = format!("{PROGRAMS}/rpc_server.py");
    let _processes = [
        quorate(
            "balancer",
            format!(
                "--seed {node} --listen-client {kv} --listen-http {web} --listen-stats {stats} \
             --web-routes --max-in-flight-per-route 64 --check-timeout 60s --connect-timeout 60s"
            ),
        ),
        python(
            &bin,
            dir,
            "app",
            &["-m", "hypercorn", "--workers=0", "--bind", &app, &asgi],
        ),
        python(&bin, dir, "one", &[&rpc, &one]),
        python(&bin, dir, "two", &[&rpc, &two]),
    ];

    let client = cluster.client();
    for (instance, address, path, protocol, timeout) in [
        ("app/1", &app, "/app", "http2", "60s"),
        ("slow/1", &app, "/slow", "http2", "1s"),
        ("plain/1", &app, "/plain", "http", "60s"),
        ("rpc/1", &one, "/test.Rpc", "grpc", "1s"),
        ("rpc/2", &two, "/test.Rpc", "grpc", "1s"),
    ] {
        let address = format!("http://{address}");
        let value =
            json!({"address": address, "path": path, "protocol": protocol, "timeout": timeout});
        let request = put_request(format!("services/{instance}"), value.to_string());
        let announce = || async {
            client
                .put(request.clone())
                .await
                .map_err(|error| error.to_string())
        };
        eventually_within(instance, WITHIN, announce).await;
    }
    let page = Browser::new(format!("http://{stats}"));
    eventually_within("the balancer", WITHIN, || page.page("/livez")).await;

    let mut clients = python(
        &bin,
        dir,
        "clients",
        &[&format!("{PROGRAMS}/clients.py"), &web, &kv, &stats],
    );
    assert!(clients.wait_for_exit(WITHIN).await.success());
}
