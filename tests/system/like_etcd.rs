//! Units, manifests and variables written for etcd start a node when only the binary is replaced.
//!
//! `oracle` locates the real etcd, with which the flags are compared.

mod logs;

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::unix::{
    fs::{PermissionsExt, symlink},
    net::{UnixDatagram, UnixStream},
};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use kv_node::cli::like_etcd::rewrite;
use quorate_harness::{
    DEADLINE, Execute, Process, eventually, get, quorate, quorate_path, reserve_ports,
};
use quorate_oracle as oracle;
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use rustix::process::Signal;

async fn http_status(url: &str) -> Result<u16, String> {
    let response = get(url).await.map_err(|error| error.to_string())?;
    Ok(response.status().as_u16())
}

async fn wait_for_status(url: &str, expected: u16) {
    eventually(url, || async {
        match http_status(url).await? {
            actual if actual == expected => Ok(()),
            actual => Err(format!("status {actual}")),
        }
    })
    .await;
}

/// Flags that only the help of later releases of etcd lists.
const NEWER_ETCD_FLAGS: [&str; 6] = [
    "log-format",
    "max-learners",
    "peer-client-cert-file",
    "peer-client-key-file",
    "tls-max-version",
    "tls-min-version",
];

/// A node accepts every flag in etcd's help. As in etcd, a configuration file replaces these flags,
/// but flags that only Quorate has must still apply.
#[test]
fn all_flags_of_etcd_are_known() {
    if !oracle::is_installed() {
        return;
    }

    let help = Command::new(oracle::dir().join("etcd"))
        .arg("--help")
        .run()
        .text();
    let flag_lines = help
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("--"));
    // The name of a flag ends at the first character that is neither a dash nor alphanumeric.
    let etcd_flags: BTreeSet<&str> = flag_lines
        .filter_map(|rest| {
            rest.split(|next: char| next != '-' && !next.is_alphanumeric())
                .next()
        })
        .collect();
    // Guards against a change in the layout of the help, after which no flags would be found.
    assert!(etcd_flags.len() > 80, "{help}");

    let node_command = kv_node::cli::Args::augment_args(clap::Command::new("node"));
    let flag_names = |arg: &clap::Arg| -> Vec<String> {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        arg.get_long()
            .into_iter()
            .chain(aliases)
            .map(str::to_owned)
            .collect()
    };
    let node_flags: BTreeSet<String> = node_command.get_arguments().flat_map(flag_names).collect();
    let unknown: Vec<_> = etcd_flags
        .iter()
        .filter(|flag| !node_flags.contains(**flag))
        .collect();
    assert!(unknown.is_empty(), "{unknown:?}");

    // Each flag that only Quorate has must still apply together with a configuration file.
    for arg in node_command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set())
    {
        let names = flag_names(arg);
        let is_etcd_flag = names
            .iter()
            .any(|name| etcd_flags.contains(&**name) || NEWER_ETCD_FLAGS.contains(&&**name));
        if is_etcd_flag {
            continue;
        }
        let Some(name) = names.first() else {
            continue;
        };

        let line = ["--config-file=f".into(), format!("--{name}=1").into()];
        // `rewrite` merges a node's command line, variables and configuration file into one list
        // of flags. The closures supply an empty environment and the text of the file.
        let rewritten =
            rewrite(&node_command, line, |_| None, |_| Ok("name: n1".to_owned())).unwrap();
        // The result must have `--name` from the file, and this flag.
        assert_eq!(
            rewritten.len(),
            2,
            "{rewritten:?} lacks --{name}, which etcd does not have"
        );
    }
}

/// Debian's unit runs /usr/bin/etcd with the variables in /etc/default/etcd, and waits for its
/// notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_unit_starts_a_node_and_receives_notifications() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = dir.path().join("etcd");
    symlink(quorate_path(), &etcd).unwrap();
    let version = Command::new(&etcd).arg("--version").run();
    assert!(
        version.stdout.starts_with(b"etcd Version: 3.7."),
        "{version:?}"
    );

    let notify_socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    notify_socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let port = reserve_ports(2);
    let client = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", port + 1);
    let script = format!(
        "export ETCD_NAME=debian ETCD_DATA_DIR=data ETCD_LISTEN_CLIENT_URLS={client} ETCD_ADVERTISE_CLIENT_URLS={client} \
         ETCD_LISTEN_PEER_URLS={peer} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer} ETCD_INITIAL_CLUSTER=debian={peer} \
         ETCD_ENABLE_V2=false ETCD_STRICT_RECONFIG_CHECK=true NOTIFY_SOCKET=$PWD/notify WATCHDOG_USEC=200000; exec ./etcd"
    );
    let mut node = Process::shell("node", dir.path(), &script);

    let notifications = tokio::task::spawn_blocking(move || {
        let mut buffer = [0; 100];
        [(); 3].map(|()| {
            let length = notify_socket.recv(&mut buffer).unwrap();
            String::from_utf8_lossy(&buffer[..length]).trim().to_owned()
        })
    });
    assert_eq!(
        notifications.await.unwrap(),
        ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]
    );

    wait_for_status(&format!("{client}/readyz"), 200).await;
    assert!(dir.path().join("data/wal").exists());
    assert!(node.terminate(DEADLINE).await.success());
}

#[tokio::test]
async fn a_paused_node_does_not_make_up_for_missed_watchdog_pings() {
    const INTERVAL: Duration = Duration::from_millis(100);
    const PINGS: u32 = 10;

    let dir = tempfile::tempdir().unwrap();
    let notify_socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    notify_socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let receive = || notify_socket.recv(&mut [0; 100]);
    let port = reserve_ports(2);
    let script = format!(
        "NOTIFY_SOCKET=$PWD/notify WATCHDOG_USEC={timeout} exec {quorate} node --data-dir data \
         --listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://127.0.0.1:{}",
        port + 1,
        timeout = 2 * INTERVAL.as_micros(),
        quorate = quorate_path()
    );
    let node = Process::shell("node", dir.path(), &script);
    receive().expect("the node is ready");
    receive().expect("the first ping");

    node.signal(Signal::STOP);
    tokio::time::sleep(2 * PINGS * INTERVAL).await;
    notify_socket.set_nonblocking(true).unwrap();
    while receive().is_ok() {}
    notify_socket.set_nonblocking(false).unwrap();

    let resumed = Instant::now();
    node.signal(Signal::CONT);
    for _ in 0..PINGS {
        receive().expect("another ping");
    }
    // A lower bound, which a slow machine cannot violate.
    assert!(resumed.elapsed() >= PINGS / 2 * INTERVAL);
}

/// Container runtimes forward systemd's notification socket under an abstract name.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_notification_reaches_an_abstract_socket() {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};

    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(2);
    let name = format!("quorate-test-{port}");
    let notify_socket =
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    notify_socket.set_read_timeout(Some(DEADLINE)).unwrap();

    let script = format!(
        "NOTIFY_SOCKET=@{name} exec {quorate} node --data-dir data --listen-client-urls http://127.0.0.1:{port} \
         --listen-peer-urls http://127.0.0.1:{}",
        port + 1,
        quorate = quorate_path()
    );
    let mut node = Process::shell("node", dir.path(), &script);

    let mut buffer = [0; 100];
    let length = notify_socket.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"READY=1\n");
    assert!(node.terminate(DEADLINE).await.success());
}

/// The command and the probes of the static pod that kubeadm creates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubeadm_static_pod_starts_and_passes_its_probes() {
    let dir = tempfile::tempdir().unwrap();
    quorate()
        .args(["certs", "pki"])
        .current_dir(dir.path())
        .run()
        .assert_success();

    let port = reserve_ports(3);
    let [client, peer, metrics] =
        [port, port + 1, port + 2].map(|port| format!("127.0.0.1:{port}"));
    let script = format!(
        "exec {quorate} node --advertise-client-urls=https://{client} --cert-file=pki/server.pem --client-cert-auth=true \
         --data-dir=data --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://{peer} \
         --initial-cluster=master=https://{peer} --key-file=pki/server-key.pem --listen-client-urls=https://{client} \
         --listen-metrics-urls=http://{metrics} --listen-peer-urls=https://{peer} --name=master \
         --peer-cert-file=pki/peer.pem --peer-client-cert-auth=true --peer-key-file=pki/peer-key.pem \
         --peer-trusted-ca-file=pki/peer-ca.pem --snapshot-count=10000 --trusted-ca-file=pki/client-ca.pem \
         --watch-progress-notify-interval=5s",
        quorate = quorate_path()
    );
    let mut node = Process::shell("node", dir.path(), &script);

    for probe in [
        "readyz",
        "livez",
        "health?exclude=NOSPACE&serializable=true",
        "metrics",
    ] {
        wait_for_status(&format!("http://{metrics}/{probe}"), 200).await;
    }

    // The metrics port requires no certificate, so it must serve no data.
    for path in ["v1/kv/?limit=1", "v1/cluster", "console/"] {
        assert_eq!(
            http_status(&format!("http://{metrics}/{path}")).await,
            Ok(404),
            "{path}"
        );
    }
    assert!(node.terminate(DEADLINE).await.success());
}

/// The variables that Bitnami's chart and its container set for three members. Some are not etcd's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bitnami_chart_variables_start_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    symlink(quorate_path(), dir.path().join("etcd")).unwrap();
    let key = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).unwrap();
    std::fs::write(dir.path().join("jwt-token.pem"), key.serialize_pem()).unwrap();

    // Three ports for clients, followed by three for peers.
    let port = reserve_ports(6);
    let url = |index| format!("http://127.0.0.1:{}", port + index);
    let cluster = format!("etcd-0={},etcd-1={},etcd-2={}", url(3), url(4), url(5));
    let mut members = [0, 1, 2].map(|index| {
        let client = url(index);
        let peer = url(3 + index);
        let script = format!(
            "export ETCD_ON_K8S=yes ETCD_START_FROM_SNAPSHOT=no ETCD_CLUSTER_DOMAIN=etcd-headless.default.svc.cluster.local \
             ETCD_NAME=etcd-{index} ETCD_DATA_DIR=data-{index} ETCD_LOG_LEVEL=info \
             ETCD_AUTH_TOKEN=jwt,priv-key=jwt-token.pem,sign-method=RS256,ttl=10m \
             ETCD_ADVERTISE_CLIENT_URLS={client},http://etcd.default.svc.cluster.local:2379 \
             ETCD_LISTEN_CLIENT_URLS={client} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer} ETCD_LISTEN_PEER_URLS={peer} \
             ETCD_AUTO_COMPACTION_MODE=periodic ETCD_AUTO_COMPACTION_RETENTION=1 \
             ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER={cluster} \
             ETCD_AUTO_TLS=false ETCD_PEER_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false ETCD_CERT_FILE= ETCD_KEY_FILE= \
             ETCD_TRUSTED_CA_FILE= ETCD_CONF_FILE=etcd.yaml; exec ./etcd"
        );
        Process::shell(&format!("etcd-{index}"), dir.path(), &script)
    });

    for index in 0..3 {
        wait_for_status(&format!("{}/readyz", url(index)), 200).await;
    }
    let log = members[0].log();
    assert!(
        log.contains("have no effect: ") && log.contains("ETCD_ON_K8S"),
        "{log}"
    );

    // The chart's container then creates the user root, whose tokens are signed with the key.
    let client = format!("{} --endpoints", quorate_path());
    let first = url(0);
    let second = url(1);
    let script = format!(
        "{client} {first} user add root:secret && {client} {first} user grant-role root root && {client} {first} auth enable && \
         {client} {second} --user root:secret put greeting hello"
    );
    let mut login = Process::shell("login", dir.path(), &script);
    assert!(
        login.wait_for_exit(DEADLINE).await.success(),
        "{}",
        login.log()
    );

    for member in &mut members {
        assert!(member.terminate(DEADLINE).await.success());
    }
}

fn request_readyz(socket: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn check_readiness(socket: &Path) -> Result<(), String> {
    match request_readyz(socket) {
        Ok(response) if response.starts_with("HTTP/1.0 200") => Ok(()),
        result => Err(format!("{result:?}")),
    }
}

/// Two members create their own certificates, and serve clients on a Unix socket, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_auto_tls_serve_on_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    // Two ports for clients, followed by two for peers.
    let port = reserve_ports(4);
    let url = |offset| format!("https://127.0.0.1:{}", port + offset);
    let cluster = format!("a={},b={}", url(2), url(3));
    let start = |name: &str, client: String, peer: String| {
        let script = format!(
            "umask 007; exec {quorate} node --name {name} --initial-cluster {cluster} --peer-auto-tls --auto-tls --data-dir {name} \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --advertise-client-urls {client} \
             --listen-client-urls {client},unix://{name}.sock",
            quorate = quorate_path()
        );
        Process::shell(name, dir.path(), &script)
    };
    let mut node_a = start("a", url(0), url(2));
    let _node_b = start("b", url(1), url(3));

    let socket = dir.path().join("a.sock");
    let is_ready = || async { check_readiness(&socket) };
    eventually("a.sock", is_ready).await;
    let mode = socket.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o770, "as the umask says");

    quorate()
        .args(["put", "greeting", "hello", "--endpoints", &url(0)])
        .args(["--cacert", "a/fixtures/client/cert.pem"])
        .current_dir(dir.path())
        .run()
        .assert_success();

    // A crash leaves the socket file behind, which must not prevent a restart. A clean shutdown
    // removes it.
    node_a.kill();
    assert!(socket.exists());
    node_a.start_or_restart();
    eventually("a.sock after a crash", is_ready).await;
    assert!(node_a.terminate(DEADLINE).await.success());
    assert!(!socket.exists());
}
