//! TLS between real processes, also with openssl, curl and etcd.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use kv_tls::testing::{CertificateOptions, TestCa};
use quorate_harness::{
    BalancerPorts, Cluster, Execute, Launcher, Process, eventually, quorate_dir, reserve_ports,
    start_balancer,
};
use quorate_needs::Need;
use quorate_oracle as real_etcd;

/// Runs a shell script in a directory, with `quorate` and etcd's programs in PATH. Returns its
/// output, or its error messages if it failed.
fn run_script(dir: &Path, script: &str) -> Result<String, String> {
    let path = format!(
        "{}:{}:{}",
        quorate_dir().display(),
        real_etcd::dir().display(),
        std::env::var("PATH").unwrap()
    );
    Command::new("bash")
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(dir)
        .env("PATH", path)
        .run()
        .into_result()
}

/// Whether a server accepts the certificate that a curl command presents. Panics if the command
/// fails for another reason, such as a missing file, a closed port or an untrusted server.
fn is_certificate_accepted(dir: &Path, curl_command: &str) -> bool {
    // Depending on when curl notices the rejection, it reports a failure of HTTP/2 or of the
    // handshake, an empty reply, or a failure to send or to receive.
    const REJECTION_CODES: [u8; 5] = [16, 35, 52, 55, 56];

    let Err(error) = run_script(dir, curl_command) else {
        return true;
    };
    let is_rejection = REJECTION_CODES
        .iter()
        .any(|code| error.contains(&format!("curl: ({code})")));
    assert!(is_rejection, "{curl_command}: {error}");
    false
}

/// Waits until a script succeeds. Panics if one of `processes` ends meanwhile.
async fn run_until_success(dir: &Path, script: &str, processes: &mut [Process]) -> String {
    eventually(script, || {
        for process in &mut *processes {
            // Panics if the process has ended unexpectedly.
            process.assert_no_unexpected_exit();
        }
        std::future::ready(run_script(dir, script))
    })
    .await
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum ServerKind {
    Node,
    Etcd,
}

/// Quorate, and etcd if it is installed.
fn available_servers() -> Vec<ServerKind> {
    let mut kinds = vec![ServerKind::Node];
    if real_etcd::is_installed() {
        kinds.push(ServerKind::Etcd);
    }
    kinds
}

/// Starts a cluster with additional `flags`, which a shell expands with `dir` as its working
/// directory. Returns the cluster and the client port of its first member.
fn start_cluster(dir: &Path, server: ServerKind, members: usize, flags: &str) -> (Cluster, u16) {
    let launcher = Launcher::new(members).https();
    let mut cluster = match server {
        ServerKind::Node => launcher.prepare(),
        ServerKind::Etcd => launcher.etcd().prepare(),
    };

    // Each member runs as `sh -c SCRIPT DIR COMMAND...`, so `$0` is `dir` and `$@` is its command.
    let script = format!(r#"cd "$0" && exec "$@" {flags}"#);
    for node in &mut cluster.nodes {
        node.program().prefix = ["/bin/sh", "-c", &script, dir.to_str().unwrap()]
            .map(str::to_owned)
            .into();
    }

    cluster.start_all();
    let port = parse_port(&cluster.members[0].client_url);
    (cluster, port)
}

fn parse_port(url: &str) -> u16 {
    url.rsplit_once(':').unwrap().1.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certs_command_issues_all_certificates_and_peer_port_rejects_clients() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    run_script(
        dir,
        "quorate certs certs --host 'a.example,*.b.example' && cp certs/*-ca.pem .",
    )
    .unwrap();
    // The second run adds a host and a user. It must keep the CAs, which were copied above.
    let output = run_script(dir, "quorate certs certs --host 10.0.0.7 --user alice").unwrap();

    // The CAs are unchanged, and only their owner can read the keys. Each certificate is valid for
    // its purpose and hosts, and the peer CA does not vouch for a client.
    let checks = "cmp client-ca.pem certs/client-ca.pem; cmp peer-ca.pem certs/peer-ca.pem
        [ \"$(stat -c %a certs/*-key.pem | sort -u)\" = 600 ]
        verify() { openssl verify -x509_strict -CAfile \"certs/$1-ca.pem\" \"${@:3}\" \"certs/$2.pem\"; }
        for who in client user-root user-alice; do verify client $who -purpose sslclient; done
        for host in localhost a.example x.b.example; do verify client server -purpose sslserver -verify_hostname $host; done
        verify peer peer -purpose sslserver -verify_ip 10.0.0.7
        verify peer peer -purpose sslclient
        [[ $(verify peer client 2>&1) == *'unable to get local issuer certificate'* ]]";
    run_script(dir, checks).unwrap();

    // `quorate certs` prints the command that starts a node with these certificates.
    let command = output
        .split("\n\n")
        .find(|part| part.starts_with("  quorate node "));
    let flags = command.unwrap().trim().trim_start_matches("quorate node");
    let (mut cluster, port) = start_cluster(dir, ServerKind::Node, 1, flags);
    let peer_port = parse_port(&cluster.members[0].peer_url);

    let root_flags =
        "--cacert certs/client-ca.pem --cert certs/user-root.pem --key certs/user-root-key.pem";
    run_until_success(
        dir,
        &format!("quorate health https://localhost:{port}/readyz {root_flags}"),
        &mut cluster.nodes,
    )
    .await;
    run_script(
        dir,
        &format!("quorate put k v --endpoints https://localhost:{port} {root_flags}"),
    )
    .unwrap();

    // The peer port accepts only the peer certificate.
    for cert in ["peer", "client", "user-root", "server"] {
        let curl_command = format!(
            "curl -sSf --cacert certs/peer-ca.pem --cert certs/{cert}.pem --key certs/{cert}-key.pem \
             https://localhost:{peer_port}/quorate/hello"
        );
        assert_eq!(
            is_certificate_accepted(dir, &curl_command),
            cert == "peer",
            "{cert}"
        );
    }

    // The node has logged no warning about its CAs or its peer port, which would name these flags.
    let log = cluster.nodes[0].log();
    assert!(
        !log.contains("--trusted-ca-file") && !log.contains("--listen-peer-urls"),
        "{log}"
    );
}

/// Otherwise a power cut could undo some renames, and leave a certificate with the wrong key.
#[test]
fn certs_command_syncs_the_directory_after_its_last_rename() {
    let need = Need {
        what: "strace",
        how_to_get: "install the Debian package strace",
    };
    if !need.is_met(Command::new("strace").arg("-V").output().is_ok()) {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let script =
        "strace -f -y -e trace=/^rename,fsync -o calls quorate certs pki >/dev/null; cat calls";
    let calls = run_script(dir.path(), script).unwrap();

    let (_, after_renames) = calls.rsplit_once(" rename").expect(&calls);
    let syncs_directory = |line: &str| line.contains("fsync(") && line.contains("/pki>");
    assert!(after_renames.lines().any(syncs_directory), "{calls}");
}

/// Earlier releases left revocations to OpenSSL, with the same list.
#[test]
fn certs_command_and_openssl_respect_each_others_revocations() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"quorate certs . --user alice,bob,carol
        printf '%s\n' [ca] default_ca=c [c] certificate=client-ca.pem private_key=client-ca-key.pem database=index \
            default_md=sha256 default_crl_days=1 crl_extensions=x [x] authorityKeyIdentifier=keyid >crl.cnf
        touch index
        check() { openssl verify -crl_check -CAfile client-ca.pem -CRLfile client-crl.pem "${@:2}" "user-$1.pem" 2>&1; }
        check alice

        quorate certs . --revoke bob
        [[ $(check bob) == *'certificate revoked'* ]]

        # OpenSSL does not know about bob, and drops him from the list.
        openssl ca -config crl.cnf -revoke user-alice.pem
        openssl ca -config crl.cnf -gencrl -out client-crl.pem
        [[ $(quorate certs .) == *'alice is revoked'*'bob is revoked'*'client-crl.pem has changed'* ]]
        for user in alice bob; do [[ $(check $user) == *'certificate revoked'* ]]; done
        check carol -attime $(($(date +%s) + 300 * 86400))

        quorate certs . --reissue alice
        check alice"#;

    run_script(dir.path(), script).unwrap();
}

/// Some CAs issue certificates either for servers or for clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_use_a_separate_peer_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let create_certificates = "new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$1 \
            -keyout $1-key.pem -out $1.pem \"${@:2}\"; }
        new ca
        for use in server client; do
            new $use -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=${use}Auth \
                -addext subjectAltName=IP:127.0.0.1
        done";
    run_script(dir, create_certificates).unwrap();

    let flags = "--cert-file server.pem --key-file server-key.pem --peer-trusted-ca-file ca.pem --peer-client-cert-auth \
        --peer-cert-file server.pem --peer-key-file server-key.pem \
        --peer-client-cert-file client.pem --peer-client-key-file client-key.pem";
    let (mut cluster, port) = start_cluster(dir, ServerKind::Node, 2, flags);
    let put = format!("quorate put k v --endpoints https://127.0.0.1:{port} --cacert ca.pem");
    run_until_success(dir, &put, &mut cluster.nodes).await;
}

/// `openssl req -x509` creates a self-signed CA certificate. All programs accept it, as with etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn self_signed_certificate_is_accepted_by_all_programs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    run_script(
        dir,
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj / \
         -addext 'subjectAltName=DNS:localhost,IP:127.0.0.1' -keyout key.pem -out cert.pem",
    )
    .unwrap();

    let flags = "--cert-file cert.pem --key-file key.pem --trusted-ca-file cert.pem --client-cert-auth \
        --peer-cert-file cert.pem --peer-key-file key.pem --peer-trusted-ca-file cert.pem --peer-client-cert-auth";
    for server in available_servers() {
        let (mut cluster, client_port) = start_cluster(dir, server, 2, flags);
        let client_flags = "--cacert cert.pem --cert cert.pem --key key.pem";
        let put =
            format!("quorate put k v --endpoints https://localhost:{client_port} {client_flags}");
        run_until_success(dir, &put, &mut cluster.nodes).await;
        if real_etcd::is_installed() {
            let get = format!(
                "etcdctl get k --print-value-only --endpoints https://localhost:{client_port} {client_flags}"
            );
            assert_eq!(run_script(dir, &get).unwrap(), "v\n");
        }

        // A client without a certificate is rejected.
        let get =
            format!("quorate get k --endpoints https://localhost:{client_port} --cacert cert.pem");
        run_script(dir, &get).unwrap_err();
        if server == ServerKind::Node {
            // The connection can also be reset before the client has read the reason.
            let names_reason = format!("[[ $({get} 2>&1) == *'requires a client certificate'* ]]");
            run_until_success(dir, &names_reason, &mut cluster.nodes).await;

            assert!(
                cluster.nodes[0].log().contains("have a CA in common"),
                "{}",
                cluster.nodes[0].log_tail()
            );
            check_balancer_and_web_app(dir, client_port).await;
        }
    }
}

/// Uses the same certificate for a balancer in front of the nodes, and for a web app that connects
/// to the balancer.
async fn check_balancer_and_web_app(dir: &Path, node_port: u16) {
    let port = reserve_ports(4);
    let (http_port, stats_port, web_port) = (port + 1, port + 2, port + 3);
    let file = |name: &str| dir.join(name).display().to_string();
    let cert = file("cert.pem");
    let key = file("key.pem");

    let start = |name: &str, line: String| Process::start(name, dir, line.split_whitespace());
    let balancer = format!(
        "balancer --listen-client 127.0.0.1:{port} --listen-http 127.0.0.1:{http_port} --listen-stats 127.0.0.1:{stats_port} \
         --seed https://localhost:{node_port} --backend-cacert {cert} --backend-cert {cert} --backend-key {key} \
         --cert-file {cert} --key-file {key} --trusted-ca-file {cert}"
    );
    let web = format!(
        "web --listen 127.0.0.1:{web_port} --endpoints https://localhost:{port} --cacert {cert} --cert {cert} --key {key}"
    );

    let mut processes = [start("balancer", balancer), start("web", web)];
    run_until_success(
        dir,
        &format!("quorate health http://127.0.0.1:{web_port}/readyz"),
        &mut processes,
    )
    .await;
}

/// With a single CA, every client can connect to the peer port, unless `--peer-cert-allowed-cn` or
/// `--peer-cert-allowed-hostname` is set. etcd behaves the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_be_distinguished_from_clients_of_the_same_ca() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    run_script(dir, "quorate certs certs --host a.example --user node").unwrap();
    let flags = "--cert-file certs/server.pem --key-file certs/server-key.pem --trusted-ca-file certs/client-ca.pem \
        --peer-cert-file certs/server.pem --peer-key-file certs/server-key.pem --peer-trusted-ca-file certs/client-ca.pem";
    // Each restriction, with the certificates that the peer port accepts under it.
    let restrictions = [
        (
            "",
            ["client", "user-root", "user-node", "server"].as_slice(),
        ),
        ("--peer-cert-allowed-cn node", &["user-node"]),
        ("--peer-cert-allowed-hostname a.example", &["server"]),
    ];

    for server in available_servers() {
        for (restriction, expected) in restrictions {
            let (mut cluster, port) =
                start_cluster(dir, server, 1, &format!("{flags} {restriction}"));
            let peer_port = parse_port(&cluster.members[0].peer_url);

            // etcd's peer port negotiates HTTP/2, but does not support it.
            let curl_command = |port: u16, cert_name: &str| {
                format!(
                    "curl -sS --http1.1 --cacert certs/client-ca.pem --cert certs/{cert_name}.pem --key certs/{cert_name}-key.pem \
                     https://localhost:{port}/version"
                )
            };
            run_until_success(dir, &curl_command(port, "client"), &mut cluster.nodes).await;

            let cert_names = ["client", "user-root", "user-node", "server"];
            let accepted: Vec<&str> = cert_names
                .into_iter()
                .filter(|name| is_certificate_accepted(dir, &curl_command(peer_port, name)))
                .collect();
            assert_eq!(accepted, expected, "{server:?} {restriction}");
            if server == ServerKind::Node {
                let log = cluster.nodes[0].log();
                assert_eq!(
                    log.contains("have a CA in common"),
                    restriction.is_empty(),
                    "{log}"
                );
            }
        }
    }
}

#[tokio::test]
async fn node_warns_about_an_unauthenticated_peer_port() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(2);
    let args = format!(
        "node --data-dir {} --listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://0.0.0.0:{}",
        dir.path().join("data").display(),
        port + 1
    );
    let mut nodes = [Process::start("node", dir.path(), args.split(' '))];
    run_until_success(
        dir.path(),
        &format!("quorate health http://127.0.0.1:{port}/livez"),
        &mut nodes,
    )
    .await;

    let warning = format!(
        "peer port 0.0.0.0:{} (--listen-peer-urls) accepts connections without a certificate",
        port + 1
    );
    assert!(nodes[0].log().contains(&warning), "{}", nodes[0].log_tail());
}

/// Starts a balancer with `flags`, in which `DIR` stands for `dir`. Returns the process, its client
/// port and its statistics port.
async fn start_live_balancer(dir: &Path, flags: &str) -> (Process, u16, u16) {
    let ports = BalancerPorts::without_http(reserve_ports(2));
    let flags = flags
        .split(' ')
        .map(|word| word.replace("DIR", dir.to_str().unwrap()));

    let mut balancer = start_balancer("balancer", dir, ports, flags);
    balancer
        .wait_until_url_succeeds(&format!("http://127.0.0.1:{}/livez", ports.stats))
        .await;
    (balancer, ports.client, ports.stats)
}

#[tokio::test]
async fn the_balancer_checks_names_and_reloads_revocation_lists() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let ca = TestCa::new(dir, "ca");
    let [_, revoked] = ["good", "lost"].map(|name| ca.issue(name, CertificateOptions::default()));
    ca.issue(
        "stranger",
        CertificateOptions {
            host: Some("elsewhere"),
            ..CertificateOptions::default()
        },
    );
    // Revoking no certificate writes an empty revocation list.
    let crl_path = ca.revoke(&[]);

    let flags = format!(
        "--seed 127.0.0.1:{} --cert-file DIR/good.pem --key-file DIR/good-key.pem --trusted-ca-file DIR/ca.pem \
         --client-crl-file DIR/ca.crl --client-cert-allowed-hostname localhost",
        reserve_ports(1)
    );
    let (balancer, port, stats_port) = start_live_balancer(dir, &flags).await;
    let [curl_valid, curl_revoked, curl_wrong_host] = ["good", "lost", "stranger"].map(|name| {
        format!("curl -sS --cacert ca.pem --cert {name}.pem --key {name}-key.pem https://127.0.0.1:{port}/v1/balancer/health")
    });

    // The revocation list is still empty, so only the certificate for another host is rejected.
    run_script(dir, &curl_revoked).unwrap();
    assert!(!is_certificate_accepted(dir, &curl_wrong_host));
    balancer
        .wait_until_logged("none of the allowed names")
        .await;

    ca.revoke(&[&revoked]);
    run_until_success(dir, &format!("! {curl_revoked}"), &mut []).await;
    balancer.wait_until_logged("has been revoked").await;

    // A damaged list is reported, and the previous one stays in effect.
    std::fs::write(crl_path, "damaged").unwrap();
    let check_metric = format!(
        r#"curl -sS 127.0.0.1:{stats_port}/metrics | grep -F '"certificate-unusable"}} 1'"#
    );
    run_until_success(dir, &check_metric, &mut []).await;
    assert!(!is_certificate_accepted(dir, &curl_revoked));
    run_script(dir, &curl_valid).unwrap();
}

/// Writes `old.pem` and `old-key.pem`: a self-signed certificate that has 10 of its 365 days left.
fn write_expiring_certificate(dir: &Path) {
    let day = Duration::from_secs(24 * 3600);
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, "shop");
    params.not_before = (SystemTime::now() - 355 * day).into();
    params.not_after = (SystemTime::now() + 10 * day).into();

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    std::fs::write(dir.join("old.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(dir.join("old-key.pem"), key.serialize_pem()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_connection_warn_about_an_expiring_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_expiring_certificate(dir);

    let server_flags =
        "--cert-file DIR/old.pem --key-file DIR/old-key.pem --trusted-ca-file DIR/old.pem";
    let (mut cluster, node_port) = start_cluster(
        dir,
        ServerKind::Node,
        1,
        &(server_flags.replace("DIR", ".") + " --peer-auto-tls"),
    );

    let flags = format!(
        "--seed https://127.0.0.1:{node_port} {server_flags} --backend-cacert DIR/old.pem --backend-cert DIR/old.pem \
         --backend-key DIR/old-key.pem"
    );
    let (balancer, port, stats_port) = start_live_balancer(dir, &flags).await;

    // The node and the balancer each warn about their client's certificate. The balancer also warns
    // about the files in its own flags.
    let status = format!(
        "quorate status --endpoints https://127.0.0.1:{port} --cacert old.pem --cert old.pem --key old-key.pem \
         | grep -F '[client-certificate-expires]'"
    );
    run_until_success(dir, &status, &mut cluster.nodes).await;
    cluster.nodes[0].wait_until_logged("O=shop").await;
    for text in [
        "O=shop",
        "a certificate expires on",
        "--cert-file",
        "--backend-cacert",
    ] {
        balancer.wait_until_logged(text).await;
    }

    let pages = run_script(
        dir,
        &format!("curl -sS 127.0.0.1:{stats_port}/{{stats,metrics}}"),
    )
    .unwrap();
    for text in [
        "The certificate in --backend-cert expires in",
        r#"quorate_lb_certificate_expiry_timestamp_seconds{flag="--backend-cert"}"#,
        r#"quorate_lb_findings{code="certificate-expires"} 1"#,
        r#"quorate_lb_findings{code="client-certificate-expires"} 1"#,
        r#"quorate_lb_findings{code="certificate-invalid"} 0"#,
    ] {
        assert!(pages.contains(text), "{text}: {pages}");
    }
}
