//! Detects the environment variables that do not belong to a flag, each by its effect.
//!
//! Each effect becomes a line of the snapshot.

use std::fs;

use quorate_harness::surface::{Entries, assert_snapshot};
use quorate_harness::{DEADLINE, eventually};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::time::timeout;

use super::servers::{Node, free_address};

/// A script that writes its environment to the file `$1` atomically.
const DUMP_ENVIRONMENT_SCRIPT: &str = r#"env >"$1.new" && mv "$1.new" "$1""#;

/// OpenTelemetry's tracing variables, without the prefix `OTEL_`.
const TRACE_SETTINGS: [&str; 13] = [
    "ATTRIBUTE_COUNT_LIMIT",
    "ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "BSP_EXPORT_TIMEOUT",
    "BSP_MAX_EXPORT_BATCH_SIZE",
    "BSP_MAX_QUEUE_SIZE",
    "BSP_SCHEDULE_DELAY",
    "RESOURCE_ATTRIBUTES",
    "SDK_DISABLED",
    "SPAN_ATTRIBUTE_COUNT_LIMIT",
    "SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "TRACES_EXPORTER",
    "TRACES_SAMPLER",
    "TRACES_SAMPLER_ARG",
];
/// The exporter's variables, without the prefix `OTEL_EXPORTER_OTLP_` or
/// `OTEL_EXPORTER_OTLP_TRACES_`.
const EXPORTER_SETTINGS: [&str; 8] = [
    "CERTIFICATE",
    "CLIENT_CERTIFICATE",
    "CLIENT_KEY",
    "COMPRESSION",
    "HEADERS",
    "INSECURE",
    "PROTOCOL",
    "TIMEOUT",
];

/// The variables that are set for the commands of `lock`, `watch` and `--backup-command`.
async fn child_process_variables(node: &Node) -> Entries {
    fs::write(node.dir().join("script"), DUMP_ENVIRONMENT_SCRIPT).unwrap();
    node.put("a", "1").await;
    let _lock = node.command("lock name -- sh script lock").start().await;
    let _watch = node
        .command("watch a --rev 1 -- sh script watch")
        .start()
        .await;

    let mut entries = Entries::new();
    for command in ["lock", "watch", "backup"] {
        let environment = eventually(&format!("the command of {command}"), || async {
            fs::read_to_string(node.dir().join(command)).map_err(|error| error.to_string())
        })
        .await;

        let names = environment
            .lines()
            .filter_map(|line| Some(line.split_once('=')?.0));
        for name in names {
            // The variables that Quorate sets have the command in their names, as in `_LOCK`. Skip
            // all other variables, and those that are inherited from the test.
            if name.contains(&format!("_{}", command.to_uppercase()))
                && std::env::var_os(name).is_none()
            {
                entries.insert(format!("{name} is set for the command of {command}"));
            }
        }
    }
    entries
}

/// The variables that appear in the log line that says where a server sends traces. Each server is
/// given an occupied port, so that it exits after logging that line.
async fn trace_endpoint_variables(node: &Node) -> Entries {
    let occupied_address = &node.server.address;
    let unused_address = free_address();

    let mut entries = Entries::new();
    for (server, flags) in [
        (
            "node",
            format!(
                "--data-dir other --listen-client-urls http://{occupied_address} --listen-peer-urls http://{unused_address}"
            ),
        ),
        (
            "balancer",
            format!(
                "--seed {occupied_address} --listen-client {occupied_address} --listen-http {occupied_address} --listen-stats {occupied_address}"
            ),
        ),
        (
            "web",
            format!("--endpoints {occupied_address} --listen {occupied_address}"),
        ),
    ] {
        for endpoint in [
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
        ] {
            let url = format!("http://{unused_address}/collector");
            let variables = [(endpoint, url.as_str()), ("OTEL_SERVICE_NAME", "observed")];
            let invocation = node.command(&format!("{server} {flags}"));
            let invocation = variables
                .iter()
                .fold(invocation, |invocation, (name, value)| {
                    invocation.env(name, value)
                });

            let log = invocation.combined_output().await;
            let logged = variables.iter().filter(|(_, value)| log.contains(value));
            entries.extend(logged.map(|(name, _)| format!("{name} is read by {server}")));
        }
    }
    entries
}

/// The tracing variables for which a server reports an invalid value. Only the web app is tested,
/// because all servers read them with the same code.
async fn trace_setting_variables(node: &Node) -> Entries {
    let occupied_address = &node.server.address;
    let mut settings = Vec::from(TRACE_SETTINGS.map(|setting| ("OTEL_", setting)));
    for prefix in ["OTEL_EXPORTER_OTLP_", "OTEL_EXPORTER_OTLP_TRACES_"] {
        settings.extend(EXPORTER_SETTINGS.map(|setting| (prefix, setting)));
    }

    let mut entries = Entries::new();
    for (prefix, setting) in settings {
        let name = format!("{prefix}{setting}");
        // `OTEL_TRACES_SAMPLER_ARG` is read only for a sampler that takes a ratio.
        let invocation = node
            .command(&format!(
                "web --endpoints {occupied_address} --listen {occupied_address}"
            ))
            .env(
                "OTEL_EXPORTER_OTLP_ENDPOINT",
                &format!("https://{occupied_address}"),
            )
            .env("OTEL_TRACES_SAMPLER", "traceidratio");
        if invocation
            .env(&name, "invalid")
            .combined_output()
            .await
            .contains(setting)
        {
            entries.insert(format!("{name} is read by web"));
        }
    }
    entries
}

/// Other variables that are detected by the error message that an invalid value causes.
async fn validated_variables(node: &Node) -> Entries {
    const INVALID: &str = "an-invalid-value";
    let node_args = format!(
        "--data-dir limited --listen-client-urls http://{} --listen-peer-urls http://{}",
        free_address(),
        free_address()
    );
    let tls_args = format!("a --endpoints https://{}", node.server.address);

    let mut entries = Entries::new();
    for (name, command, arguments) in [
        ("QUORATE_READ_MEMORY_BYTES", "node", &node_args),
        ("SSL_CERT_FILE", "get", &tls_args),
    ] {
        let invocation = node.command(&format!("{command} {arguments}"));
        if invocation.env(name, INVALID).stderr_contains(INVALID).await {
            entries.insert(format!("{name} is read by {command}"));
        }
    }
    entries
}

/// The variables with which another program supervises a node.
async fn supervisor_variables(node: &Node) -> Entries {
    let node_command = |data_dir: &str| {
        let client = free_address();
        let peer = free_address();
        node.command(&format!(
            "node --data-dir {data_dir} --listen-client-urls http://{client} --listen-peer-urls http://{peer}"
        ))
    };
    let mut entries = Entries::new();

    let path = node.dir().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let mut notifying_node = node_command("notifying")
        .env("NOTIFY_SOCKET", path.to_str().unwrap())
        .start()
        .await;
    if timeout(DEADLINE, socket.recv(&mut [0; 256])).await.is_ok() {
        entries.insert("NOTIFY_SOCKET is read by node".to_owned());
    }
    notifying_node.kill().await.unwrap();

    // With this variable, a node stops when its standard input is closed, which `start` does.
    let mut orphan = node_command("orphan")
        .env("QUORATE_EXIT_WITH_PARENT", "1")
        .start()
        .await;
    if timeout(DEADLINE, orphan.wait())
        .await
        .is_ok_and(|status| status.unwrap().success())
    {
        entries.insert("QUORATE_EXIT_WITH_PARENT is read by node".to_owned());
    }
    entries
}

/// Servers start the requested number of worker threads before they open their ports.
async fn worker_thread_variables(node: &Node) -> Entries {
    /// Far more than a server starts by default.
    const THREADS: usize = 200;
    let mut entries = Entries::new();
    for server in ["node", "balancer"] {
        let [client_address, peer_or_http_address, stats_address] =
            [(); 3].map(|()| free_address());
        let flags = match server {
            "node" => format!(
                "--data-dir threads --listen-client-urls http://{client_address} --listen-peer-urls http://{peer_or_http_address}"
            ),
            _ => format!(
                "--seed {} --listen-client {client_address} --listen-http {peer_or_http_address} --listen-stats {stats_address}",
                node.server.address
            ),
        };

        let invocation = node.command(&format!("{server} {flags}"));
        let mut child = invocation
            .env("TOKIO_WORKER_THREADS", &THREADS.to_string())
            .start()
            .await;
        eventually(server, || async {
            TcpStream::connect(&client_address)
                .await
                .map_err(|error| error.to_string())
        })
        .await;

        let threads = fs::read_dir(format!("/proc/{}/task", child.id().unwrap())).unwrap();
        if threads.count() > THREADS {
            entries.insert(format!("TOKIO_WORKER_THREADS is read by {server}"));
        }
        child.kill().await.unwrap();
    }
    entries
}

#[tokio::test]
async fn other_variables_match_the_snapshot() {
    let backup_flags =
        "--backup-dir {dir} --backup-interval 2s --backup-command 'sh {dir}/script {dir}/backup'";
    let node = Node::start(backup_flags).await;

    let mut entries = child_process_variables(&node).await;
    entries.extend(trace_endpoint_variables(&node).await);
    entries.extend(trace_setting_variables(&node).await);
    entries.extend(validated_variables(&node).await);
    entries.extend(supervisor_variables(&node).await);
    entries.extend(worker_thread_variables(&node).await);

    let log = node
        .command("get a")
        .env("RUST_LOG", "debug")
        .combined_output()
        .await;
    if log.contains("DEBUG") {
        entries.insert("RUST_LOG is read by get".to_owned());
    }

    assert_snapshot("other-variables", &entries);
}
