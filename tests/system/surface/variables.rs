//! Environment variables that are not those of a flag. Each is seen by its effect.

use std::fs;

use quorate_harness::{DEADLINE, eventually};
use quorate_surface::{Entries, Kind, check};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::time::timeout;

use super::servers::{Node, free_address};

/// A script that writes its environment to the file `$1`, all at once.
const WRITE_ENVIRONMENT: &str = r#"env >"$1.new" && mv "$1.new" "$1""#;

/// Settings of traces, after `OTEL_`.
const OF_TRACES: [&str; 13] = [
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
/// Settings of their exporter, after `OTEL_EXPORTER_OTLP_` or `OTEL_EXPORTER_OTLP_TRACES_`.
const OF_EXPORTER: [&str; 8] = [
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
async fn set_for_commands(node: &Node) -> Entries {
    fs::write(node.dir().join("script"), WRITE_ENVIRONMENT).unwrap();
    node.put("a", "1").await;
    let _lock = node.client("lock name -- sh script lock").start().await;
    let _watch = node
        .client("watch a --rev 1 -- sh script watch")
        .start()
        .await;
    let mut entries = Entries::new();
    for command in ["lock", "watch", "backup"] {
        let read = || async {
            fs::read_to_string(node.dir().join(command)).map_err(|error| error.to_string())
        };
        let environment = eventually(&format!("the command of {command}"), read).await;
        let names = environment
            .lines()
            .filter_map(|line| Some(line.split_once('=')?.0));
        // The others are inherited.
        let is_own = |name: &&str| {
            name.contains(&format!("_{}", command.to_uppercase()))
                && std::env::var_os(name).is_none()
        };
        entries.extend(
            names
                .filter(is_own)
                .map(|name| format!("{name} is set for the command of {command}")),
        );
    }
    entries
}

/// Servers log where they send traces. They end afterwards, because their port is in use.
async fn for_traces(node: &Node) -> Entries {
    let used = &node.server.address;
    let free = free_address();
    let mut entries = Entries::new();
    for (server, flags) in [
        (
            "node",
            format!(
                "--data-dir other --listen-client-urls http://{used} --listen-peer-urls http://{free}"
            ),
        ),
        (
            "balancer",
            format!(
                "--seed {used} --listen-client {used} --listen-http {used} --listen-stats {used}"
            ),
        ),
        ("web", format!("--endpoints {used} --listen {used}")),
    ] {
        for endpoint in [
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
        ] {
            let url = format!("http://{free}/collector");
            let variables = [(endpoint, url.as_str()), ("OTEL_SERVICE_NAME", "observed")];
            let run = node.client(&format!("{server} {flags}"));
            let run = variables
                .iter()
                .fold(run, |run, (name, value)| run.variable(name, value));
            let log = run.text().await;
            let read = variables.iter().filter(|(_, value)| log.contains(value));
            entries.extend(read.map(|(name, _)| format!("{name} is read by {server}")));
        }
    }
    entries
}

/// A server complains of an invalid setting of traces. All servers read them with the same code.
async fn for_settings_of_traces(node: &Node) -> Entries {
    let used = &node.server.address;
    let mut settings = Vec::from(OF_TRACES.map(|setting| ("OTEL_", setting)));
    for prefix in ["OTEL_EXPORTER_OTLP_", "OTEL_EXPORTER_OTLP_TRACES_"] {
        settings.extend(OF_EXPORTER.map(|setting| (prefix, setting)));
    }
    let mut entries = Entries::new();
    for (prefix, setting) in settings {
        let name = format!("{prefix}{setting}");
        let run = node
            .client(&format!("web --endpoints {used} --listen {used}"))
            .variable("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("https://{used}"))
            .variable("OTEL_TRACES_SAMPLER", "traceidratio");
        if run
            .variable(&name, "invalid")
            .text()
            .await
            .contains(setting)
        {
            entries.insert(format!("{name} is read by web"));
        }
    }
    entries
}

/// Other variables that are seen by the complaint about an invalid value.
async fn with_complaints(node: &Node) -> Entries {
    const INVALID: &str = "an-invalid-value";
    fs::write(
        node.dir().join("encrypted"),
        "age-encryption.org/v1\n-> X25519 recipient\n",
    )
    .unwrap();
    let of_node = format!(
        "--data-dir limited --listen-client-urls http://{} --listen-peer-urls http://{}",
        free_address(),
        free_address()
    );
    let with_tls = format!("a --endpoints https://{}", node.server.address);
    let mut entries = Entries::new();
    for (name, command, arguments, complaint) in [
        (
            "QUORATE_IDENTITY",
            "snapshot status",
            "encrypted",
            "No such file",
        ),
        ("QUORATE_READ_MEMORY_BYTES", "node", &of_node, INVALID),
        ("SSL_CERT_FILE", "get", &with_tls, INVALID),
    ] {
        let run = node.client(&format!("{command} {arguments}"));
        if run.variable(name, INVALID).logs(complaint).await {
            entries.insert(format!("{name} is read by {command}"));
        }
    }
    entries
}

/// The variables with which another program supervises a node.
async fn for_supervisors(node: &Node) -> Entries {
    let start = |data: &str| {
        let client = free_address();
        let peer = free_address();
        node.client(&format!(
            "node --data-dir {data} --listen-client-urls http://{client} --listen-peer-urls http://{peer}"
        ))
    };
    let mut entries = Entries::new();
    let path = node.dir().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let mut notifying = start("notifying")
        .variable("NOTIFY_SOCKET", path.to_str().unwrap())
        .start()
        .await;
    if timeout(DEADLINE, socket.recv(&mut [0; 256])).await.is_ok() {
        entries.insert("NOTIFY_SOCKET is read by node".to_owned());
    }
    notifying.kill().await.unwrap();
    let mut orphan = start("orphan")
        .variable("QUORATE_EXIT_WITH_PARENT", "1")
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
async fn for_worker_threads(node: &Node) -> Entries {
    const THREADS: usize = 200;
    let mut entries = Entries::new();
    for server in ["node", "balancer"] {
        let [client, second, third] = [(); 3].map(|()| free_address());
        let flags = match server {
            "node" => format!(
                "--data-dir threads --listen-client-urls http://{client} --listen-peer-urls http://{second}"
            ),
            _ => format!(
                "--seed {} --listen-client {client} --listen-http {second} --listen-stats {third}",
                node.server.address
            ),
        };
        let run = node.client(&format!("{server} {flags}"));
        let mut child = run
            .variable("TOKIO_WORKER_THREADS", &THREADS.to_string())
            .start()
            .await;
        let connect = || async {
            TcpStream::connect(&client)
                .await
                .map_err(|error| error.to_string())
        };
        eventually(server, connect).await;
        let threads = fs::read_dir(format!("/proc/{}/task", child.id().unwrap())).unwrap();
        if threads.count() > THREADS {
            entries.insert(format!("TOKIO_WORKER_THREADS is read by {server}"));
        }
        child.kill().await.unwrap();
    }
    entries
}

#[tokio::test]
async fn other_variables_remain() {
    let backups =
        "--backup-dir {dir} --backup-interval 2s --backup-command 'sh {dir}/script {dir}/backup'";
    let node = Node::start(backups).await;
    let mut entries = set_for_commands(&node).await;
    entries.extend(for_traces(&node).await);
    entries.extend(for_settings_of_traces(&node).await);
    entries.extend(with_complaints(&node).await);
    entries.extend(for_supervisors(&node).await);
    entries.extend(for_worker_threads(&node).await);
    let log = node
        .client("get a")
        .variable("RUST_LOG", "debug")
        .text()
        .await;
    entries.extend(
        log.contains("DEBUG")
            .then(|| "RUST_LOG is read by get".to_owned()),
    );
    check(Kind::OtherVariables, &entries).unwrap();
}
