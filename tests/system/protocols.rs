//! WebSockets, HTTP/2 and gRPC through the balancer, with real servers. The checks are in
//! `protocols/clients.py`.

use std::path::Path;
use std::time::Duration;

use quorate_harness::{
    Browser, Launcher, Process, eventually_within, put_request, python_venv_bin, reserve_ports,
};
use serde_json::json;

/// Longer than the harness's deadline, because it also limits the whole run of `clients.py`.
const TIMEOUT: Duration = Duration::from_secs(180);
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/protocols");

fn start_python(bin_dir: &Path, dir: &Path, name: &str, args: &[&str]) -> Process {
    // `-B` keeps Python from writing bytecode files into the repository.
    let args = ["-B"].iter().chain(args).map(|arg| (*arg).to_owned());
    Process::start_program(&bin_dir.join("python"), name, dir, args.collect())
}

#[tokio::test]
async fn services_are_reached_in_their_protocols() {
    let Some(bin_dir) = python_venv_bin() else {
        return;
    };
    let cluster = Launcher::new(1).start().await;
    let dir = cluster.dir();
    let node = cluster.addresses();
    let first_port = reserve_ports(6);
    // The balancer's three addresses, followed by those of the ASGI app and two gRPC servers.
    let [kv, web, stats, app, first_rpc, second_rpc] =
        std::array::from_fn(|offset| format!("127.0.0.1:{}", usize::from(first_port) + offset));

    let balancer_flags = format!(
        "--seed {node} --listen-client {kv} --listen-http {web} --listen-stats {stats} \
         --web-routes --max-in-flight-per-route 64 --check-timeout 60s --connect-timeout 60s"
    );
    let balancer_args = ["balancer"]
        .into_iter()
        .chain(balancer_flags.split_whitespace());
    let asgi_app = format!("{SCRIPTS_DIR}/app.py:app");
    let rpc_script = format!("{SCRIPTS_DIR}/rpc_server.py");
    let _processes = [
        Process::start("balancer", dir, balancer_args),
        start_python(
            &bin_dir,
            dir,
            "app",
            &["-m", "hypercorn", "--workers=0", "--bind", &app, &asgi_app],
        ),
        start_python(&bin_dir, dir, "one", &[&rpc_script, &first_rpc]),
        start_python(&bin_dir, dir, "two", &[&rpc_script, &second_rpc]),
    ];

    // The balancer discovers its routes from the keys under `services/`.
    let client = cluster.client();
    for (instance, address, path, protocol, timeout) in [
        ("app/1", &app, "/app", "http2", "60s"),
        ("slow/1", &app, "/slow", "http2", "1s"),
        ("plain/1", &app, "/plain", "http", "60s"),
        ("rpc/1", &first_rpc, "/test.Rpc", "grpc", "1s"),
        ("rpc/2", &second_rpc, "/test.Rpc", "grpc", "1s"),
    ] {
        let address = format!("http://{address}");
        let value =
            json!({"address": address, "path": path, "protocol": protocol, "timeout": timeout});
        let request = put_request(format!("services/{instance}"), value.to_string());
        eventually_within(instance, TIMEOUT, || async {
            client
                .put(request.clone())
                .await
                .map_err(|error| error.to_string())
        })
        .await;
    }

    let stats_client = Browser::new(format!("http://{stats}"));
    eventually_within("the balancer", TIMEOUT, || stats_client.page("/livez")).await;

    let mut clients = start_python(
        &bin_dir,
        dir,
        "clients",
        &[&format!("{SCRIPTS_DIR}/clients.py"), &web, &kv, &stats],
    );
    assert!(clients.wait_for_exit(TIMEOUT).await.success());
}
