//! Settings in configuration files and environment variables, with typos and stray characters.

use std::{
    fs,
    path::{Path, PathBuf},
};

use quorate_harness::{
    DEADLINE, Execute, Process, eventually, get, http_client, quorate, quorate_path, reserve_ports,
};
use tempfile::TempDir;

/// The output of a client command.
struct ClientOutput {
    stdout: String,
    stderr: String,
}

/// The working directory and the ports of a node.
struct TestHost {
    dir: TempDir,
    client_url: String,
    peer_url: String,
}

impl TestHost {
    fn new() -> TestHost {
        let port = reserve_ports(2);
        TestHost {
            dir: tempfile::tempdir().unwrap(),
            client_url: format!("http://127.0.0.1:{port}"),
            peer_url: format!("http://127.0.0.1:{}", port + 1),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts `quorate` with variables of the form `NAME=VALUE`, and with an empty log.
    fn start(&self, variables: &[&str], arguments: &[&str]) -> Process {
        let _ = fs::remove_file(self.path("program.log"));
        let shell = [
            "-c",
            "cd \"$0\" && exec env \"$@\"",
            self.dir.path().to_str().unwrap(),
        ];
        let args = [&shell, variables, &[quorate_path()], arguments].concat();
        let args = args.into_iter().map(str::to_owned).collect();
        Process::start_program(Path::new("/bin/sh"), "program", self.dir.path(), args)
    }

    fn start_node(&self, variables: &[&str]) -> Process {
        let urls = [
            "--listen-client-urls",
            &self.client_url,
            "--listen-peer-urls",
            &self.peer_url,
        ];
        self.start(variables, &[&["node"], &urls[..]].concat())
    }

    /// Starts a node with a file that has these settings and its addresses. The variable that names
    /// the file ends with a carriage return, as in an environment file from Windows.
    fn start_with_config(&self, settings: &str, encode: fn(&str) -> Vec<u8>) -> Process {
        let TestHost {
            client_url,
            peer_url,
            ..
        } = self;
        let text =
            format!("listen-client-urls: {client_url}\nlisten-peer-urls: {peer_url}\n{settings}");
        fs::write(self.path("etcd.yml"), encode(&text)).unwrap();
        self.start(&["ETCD_CONFIG_FILE=etcd.yml\r"], &["node"])
    }

    async fn wait_until_ready(&self, node: &mut Process) {
        let url = format!("{}/readyz", self.client_url);
        eventually("the node", || {
            // Panics if the node has exited.
            node.assert_no_unexpected_exit();
            async {
                let response = get(&url)
                    .await
                    .and_then(|response| response.error_for_status());
                response.map(drop).map_err(|error| error.to_string())
            }
        })
        .await;
    }

    /// Runs a client command, which must succeed. Its variables have stray quotes, commas and
    /// carriage returns on purpose.
    fn run_client(&self, variables: &[(&str, &str)], arguments: &[&str]) -> ClientOutput {
        let output = quorate()
            .env("ETCDCTL_ENDPOINTS", format!("\"{}, \"\r", self.client_url))
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s\r")
            .envs(variables.iter().copied())
            .args(arguments)
            .run();
        assert!(output.status.success(), "{output:?}");
        let text = |bytes| String::from_utf8(bytes).unwrap();
        ClientOutput {
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }

    /// Starts a node, runs one client command, and kills the node. Returns the command's output.
    async fn start_node_and_run(&self, variables: &[&str], arguments: &[&str]) -> String {
        let mut node = self.start_node(variables);
        self.wait_until_ready(&mut node).await;
        let output = self.run_client(&[], arguments).stdout;
        node.kill();
        output
    }
}

/// Waits for `program` to exit with the code of a usage error, and returns its log.
async fn expect_rejection(mut program: Process) -> String {
    let status = program.wait_for_exit(DEADLINE).await;
    assert_eq!(status.code(), Some(2), "{}", program.log());
    program.log()
}

const GET_ARGS: [&str; 3] = ["get", "a", "--print-value-only"];

#[tokio::test]
async fn stray_characters_never_start_an_empty_store() {
    let host = TestHost::new();
    host.start_node_and_run(&["ETCD_DATA_DIR=data"], &["put", "a", "b"])
        .await;

    for variable in [
        "ETCD_DATA_DIR=data\r",
        "ETCD_DATA_DIR=\"data\" # disk 2",
        "QUORATE_DATA_DIR=data ",
    ] {
        assert_eq!(
            host.start_node_and_run(&[variable], &GET_ARGS).await,
            "b\n",
            "{variable:?}"
        );
    }

    // The node does not correct these values, but refuses to create such a directory beside `data`.
    for value in [
        "data # disk 2",
        "\"data",
        "data'",
        "data;",
        "data,",
        "data \\",
        "data\\r",
    ] {
        let log = expect_rejection(host.start_node(&[&format!("ETCD_DATA_DIR={value}")])).await;
        assert!(log.contains("but \"data\""), "{log}");
    }
}

/// Earlier releases kept stray characters, so a data directory may have them in its name.
#[tokio::test]
async fn existing_data_dir_with_stray_characters_is_not_abandoned() {
    let host = TestHost::new();
    host.start_node_and_run(&["ETCD_DATA_DIR=data"], &["put", "a", "b"])
        .await;

    // The variable with stray characters still finds its directory. The clean variable is rejected,
    // because the node would start with an empty store.
    let mut current_dir = host.path("data");
    for (dir, stray_variable, clean_variable) in [
        ("n1\r.quorate", "ETCD_NAME=n1\r", "ETCD_NAME=n1"),
        ("\"data\"", "ETCD_DATA_DIR=\"data\"", "ETCD_DATA_DIR=data"),
        ("data\r", "ETCD_DATA_DIR=data\r", "ETCD_DATA_DIR=data"),
    ] {
        fs::rename(&current_dir, host.path(dir)).unwrap();
        current_dir = host.path(dir);
        assert_eq!(
            host.start_node_and_run(&[stray_variable], &GET_ARGS).await,
            "b\n",
            "{dir:?}"
        );
        let log = expect_rejection(host.start_node(&[clean_variable])).await;
        assert!(log.contains(&format!("but {dir:?}")), "{log}");
    }

    // If both directories have data, the node does not choose between them.
    fs::create_dir_all(host.path("data/wal")).unwrap();
    let log = expect_rejection(host.start_node(&["ETCD_DATA_DIR=data\r"])).await;
    assert!(
        log.contains("both \"data\\r\" and \"data\" contain files"),
        "{log}"
    );
}

#[tokio::test]
async fn env_file_from_windows_is_accepted_and_typos_are_reported() {
    let host = TestHost::new();
    // The values keep the carriage returns and quotes of the file. `CUONT`, `inof` and `ZOEN` are
    // deliberate typos. `QUORATE_WEB_LISTEN` belongs to another command, so it is not reported.
    let cluster = format!("ETCD_INITIAL_CLUSTER=\" n1={}, \"\r", host.peer_url);
    let mut node = host.start_node(&[
        &cluster,
        "ETCD_NAME=\"n1\"\r",
        "ETCD_WAL_DIR=log\r",
        "ETCD_CERT_FILE=\"\"\r",
        "ETCD_INITIAL_CLUSTER_STATE=New\r",
        "ETCD_AUTH_TOKEN=\"simple\"\r",
        "ETCD_ENABLE_V2=True\r",
        "ETCD_MAX_TXN_OPS=100_000\r",
        "ETCD_MAX_REQUEST_BYTES=104857600\r",
        "ETCD_SNAPSHOT_CUONT=5\r",
        "QUORATE_LOG_LEVEL=inof\r",
        "QUORATE_CLIENT_CERT_AUTH=False\r",
        "QUORATE_SHARED_DATA_DIR=0\r",
        "QUORATE_JOIN=\r",
        "QUORATE_ZOEN=a\r",
        "QUORATE_WEB_LISTEN=shared with a web app\r",
    ]);
    host.wait_until_ready(&mut node).await;

    assert!(host.path("n1.quorate").exists() && host.path("log").exists());
    let log = node.log();
    for expected in [
        "QUORATE_ZOEN (did you mean QUORATE_ZONE?)",
        "ETCD_SNAPSHOT_CUONT (did you mean ETCD_SNAPSHOT_COUNT?)",
        "\"inof\" is not a log level",
        "--enable-v2 has no effect",
        " INFO ",
    ] {
        assert!(log.contains(expected), "{expected}: {log}");
    }
    assert!(!log.contains("QUORATE_WEB_LISTEN"), "{log}");

    let v2 = get(format!("{}/v2/keys/a", host.client_url)).await.unwrap();
    assert_eq!(v2.status(), 404);
    assert!(
        v2.text()
            .await
            .unwrap()
            .contains("does not have etcd's v2 API")
    );

    let variables = [
        ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "0"),
        ("ETCDCTL_API", "3"),
        ("ETCDCTL_WRITEOUT", "json"),
    ];
    let stderr = host.run_client(&variables, &["put", "a", "'b' "]).stderr;
    assert_eq!(
        stderr,
        "warning: ETCDCTL_WRITEOUT has no effect (did you mean ETCDCTL_WRITE_OUT?)\n"
    );

    // Unlike the variables, an argument keeps its quotes and its trailing space.
    let output = host.run_client(
        &[],
        &["get", "a", "--print-value-only=true", "--prefix=false"],
    );
    assert_eq!(output.stdout, "'b' \n");
}

/// The settings are typical of etcd configurations for API gateways, PostgreSQL clusters and
/// Kubernetes installers. The file is encoded as Windows PowerShell saves it.
#[tokio::test]
async fn config_file_with_commonly_recommended_settings_is_accepted() {
    let host = TestHost::new();
    let settings = format!(
        "name: n1
data-dir: data
wal-dir: log
initial-cluster: n1={},
snapshot-count: 0
max-txn-ops: 100_000
max-request-bytes: 104857600
quota-backend-bytes: 8.589934592e+09
experimental-watch-progress-notify-interval: 0
auto-compaction-mode: revision
auto-compaction-retention: 5m
enable-v2: yes
pre-vote: no
proxy: 'off'
discovery:
discovery-fallback: proxy
debug: false
log-level: warning
log-outputs: [default]
x-plain: &plain {{auto-tls: off, ca-file: ca.pem}}
peer-transport-security:
  <<: *plain
  peer-client-cert-auth: true
",
        host.peer_url
    );

    let mut node = host.start_with_config(&settings, |text| {
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    });
    host.wait_until_ready(&mut node).await;
    assert!(host.path("log/quorate").exists());

    // More operations than the default of `max-txn-ops` allows.
    let puts: Vec<_> = (0..200)
        .map(|n| serde_json::json!({"request_put": {"key": format!("k{n:03}")}}))
        .collect();
    let txn = serde_json::json!({"success": puts});
    let request = http_client().post(format!("{}/v3/kv/txn", host.client_url));
    assert_eq!(request.json(&txn).send().await.unwrap().status(), 200);

    let log = node.log();
    assert!(
        log.contains("is not a number of revisions") && !log.contains(" INFO "),
        "{log}"
    );
}

#[tokio::test]
async fn invalid_setting_in_a_config_file_is_rejected() {
    let host = TestHost::new();
    for (settings, expected) in [
        (
            "initial-cluster: {{ members }}",
            "line 3: initial-cluster must be",
        ),
        (
            "x: &auth {client-cert-auth: true}\nclient-transport-security: {<<: *auth, cert-file: c, key-file: k}",
            "--client-cert-auth needs --trusted-ca-file",
        ),
        ("data_dir: data", "(did you mean data-dir?): set data-dir"),
        // `CANARY` stands for a secret, which the error must not quote.
        ("discovery-token: CANARY", "--discovery-token"),
    ] {
        let log = expect_rejection(host.start_with_config(settings, |text| text.into())).await;
        assert!(log.contains(expected) && !log.contains("CANARY"), "{log}");
    }
}

#[tokio::test]
async fn previously_ignored_setting_does_not_abandon_existing_data() {
    let host = TestHost::new();
    host.start_node_and_run(&["ETCD_NAME=n1"], &["put", "a", "kept"])
        .await;

    // Each file selects another data directory through a YAML merge key or a key with capital
    // letters, which earlier releases ignored.
    for settings in [
        "name: n1\nx: &disk {data-dir: new}\n<<: *disk",
        "name: n1\nData-Dir: new",
        "Name: n2",
    ] {
        let log = expect_rejection(host.start_with_config(settings, |text| text.into())).await;
        assert!(log.contains("may be in ./n1.quorate"), "{log}");
    }

    let mut node =
        host.start_with_config("name: n1\n<<: {data-dir: n1.quorate}", |text| text.into());
    host.wait_until_ready(&mut node).await;
    assert_eq!(host.run_client(&[], &GET_ARGS).stdout, "kept\n");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn endless_and_deep_files_are_refused_with_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let deep = dir.path().join("deep.yml");
    fs::write(
        &deep,
        format!(
            "initial-cluster-state: never\nx:\n{}a\n",
            "- ".repeat(100_000)
        ),
    )
    .unwrap();

    for (file, expected) in [
        (Path::new("/dev/zero"), "limit of 1 MiB"),
        (&deep, "limit of 16 levels"),
    ] {
        let script = format!(
            "ulimit -d 600000; exec {quorate} node --config-file {}",
            file.display(),
            quorate = quorate_path()
        );
        let shell = Process::shell("node", dir.path(), &script);
        let log = expect_rejection(shell).await;
        assert!(log.contains(expected), "{log}");
    }
}

#[tokio::test]
async fn balancer_tolerates_stray_characters_in_variables() {
    let host = TestHost::new();
    let port = reserve_ports(3);
    let variables = [
        format!("QUORATE_SEED={},\r", host.client_url),
        format!("QUORATE_LISTEN_CLIENT=\"127.0.0.1:{port}\"\r"),
        format!("QUORATE_LISTEN_HTTP=127.0.0.1:{}\r", port + 1),
        format!("QUORATE_LISTEN_STATS=127.0.0.1:{} ", port + 2),
    ];
    let other_variables = [
        "QUORATE_WEB_ROUTES=1",
        "QUORATE_LOG_LEVEL=warning",
        "QUORATE_RISES=3",
    ];
    let variables: Vec<_> = variables
        .iter()
        .map(String::as_str)
        .chain(other_variables)
        .collect();

    let balancer = host.start(&variables, &["balancer"]);
    // The balancer only listens on the HTTP port with --web-routes.
    eventually("the HTTP port", || async {
        let response = get(format!("http://127.0.0.1:{}/", port + 1)).await;
        response.map_err(|error| format!("{error}: {}", balancer.log()))
    })
    .await;

    let log = balancer.log();
    assert!(
        log.contains("QUORATE_RISES (did you mean QUORATE_RISE?)"),
        "{log}"
    );
}

#[tokio::test]
async fn server_refuses_a_misspelled_variable_that_would_protect_it() {
    let host = TestHost::new();
    let node = [
        "node",
        "--listen-client-urls",
        &host.client_url,
        "--listen-peer-urls",
        &host.peer_url,
    ];
    for (arguments, variable, intended) in [
        (&node[..], "QUORATE_TRUSTED_CA", "QUORATE_TRUSTED_CA_FILE"),
        (&node, "ETCD_PEER_CA_FILE", "QUORATE_PEER_TRUSTED_CA_FILE"),
        (&node, "ETCD_ENCRYPT_TO", "QUORATE_ENCRYPT_TO"),
        (&["web"], "QUORATE_ENDPOINT", "QUORATE_ENDPOINTS"),
    ] {
        let mut server = quorate();
        server.current_dir(host.dir.path()).env(variable, "x");
        let refused = server.args(arguments).run();
        refused.assert_failure(2, &format!("rename it to {intended},"));
    }

    // Kubernetes and Docker set these for services and links.
    let mut node = host.start_node(&[
        "QUORATE_SERVICE_HOST=10.0.0.1",
        "QUORATE_PORT=tcp://10.0.0.1:2379",
        "QUORATE_BACKUP_DIR_PORT=tcp://10.0.0.2:80",
        "ETCD_PORT_2379_TCP_ADDR=10.0.0.1",
    ]);
    host.wait_until_ready(&mut node).await;
}
