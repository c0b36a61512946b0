//! Servers that would let other machines use a store without credentials warn, or refuse to start.

use quorate_harness::{
    Cluster, DEADLINE, Execute, Launcher, Process, client_command, enable_auth, eventually,
    quorate, reserve_ports,
};

const WARNING: &str = "authentication is disabled";

/// Starts a balancer that listens for clients on `ip`, and returns it with that address.
fn start_balancer(cluster: &Cluster, name: &str, ip: &str) -> (Process, String) {
    let port = reserve_ports(2);
    let address = format!("{ip}:{port}");
    let arguments = [
        "balancer".to_owned(),
        format!("--seed={}", cluster.addresses()),
        format!("--listen-client={address}"),
        format!("--listen-stats=127.0.0.1:{}", port + 1),
        "--user=root:secret".to_owned(),
    ];
    (Process::start(name, cluster.dir(), arguments), address)
}

/// Checks that a balancer has not warned by the time of its first report to the nodes.
async fn assert_no_warning(cluster: &Cluster, name: &str, ip: &str) {
    let (mut balancer, address) = start_balancer(cluster, name, ip);
    let listed = format!("{}: uses", &address[ip.len()..]);
    eventually("the balancer's report", || async {
        let mut command = client_command(&cluster.endpoints(), "status --user root:secret");
        let status = command.run_async().await.text();
        status.contains(&listed).then_some(()).ok_or(status)
    })
    .await;

    balancer.terminate(DEADLINE).await;
    assert!(!balancer.log().contains(WARNING), "{}", balancer.log());
}

#[tokio::test]
async fn balancer_warns_only_if_it_opens_a_store_without_authentication() {
    let cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    let (balancer, address) = start_balancer(&cluster, "open", "0.0.0.0");
    balancer
        .wait_until_logged(&format!("anyone who can reach {address} (--listen-client)"))
        .await;

    assert!(!cluster.nodes[0].log().contains(WARNING));
    assert_no_warning(&cluster, "local", "127.0.0.1").await;
    enable_auth(&cluster.endpoints(), &[]).await;
    assert_no_warning(&cluster, "protected", "0.0.0.0").await;
}

#[tokio::test]
async fn balancer_lends_its_certificate_to_other_machines_only_if_that_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let mut certs = quorate();
    certs.arg("certs").arg(dir.path()).run().assert_success();

    let port = reserve_ports(3);
    let file = |name: &str| dir.path().join(name).display().to_string();
    let arguments = |ip: &str, flags: &[String]| {
        let common = [
            "balancer".to_owned(),
            format!("--seed=https://127.0.0.1:{}", port + 2),
            format!("--listen-client={ip}:{port}"),
            format!("--listen-stats=127.0.0.1:{}", port + 1),
            format!("--backend-cacert={}", file("client-ca.pem")),
            format!("--backend-cert={}", file("client.pem")),
            format!("--backend-key={}", file("client-key.pem")),
        ];
        [&common, flags].concat()
    };
    let tls = [
        format!("--cert-file={}", file("server.pem")),
        format!("--key-file={}", file("server-key.pem")),
        format!("--trusted-ca-file={}", file("client-ca.pem")),
    ];
    let confirmation = ["--allow-anonymous-clients".to_owned()];

    for flags in [&[], &tls[..2]] {
        let refused = quorate().args(arguments("0.0.0.0", flags)).run();
        refused.assert_failure(1, &confirmation[0]);
    }

    for (name, ip, flags) in [
        ("local", "127.0.0.1", &[][..]),
        ("protected", "0.0.0.0", &tls),
        ("confirmed", "0.0.0.0", &confirmation),
    ] {
        let mut balancer = Process::start(name, dir.path(), arguments(ip, flags));
        eventually("the balancer runs", || async {
            let url = format!("http://127.0.0.1:{}/livez", port + 1);
            let mut health = quorate();
            health
                .args(["health", &url])
                .run_async()
                .await
                .into_result()
        })
        .await;
        balancer.terminate(DEADLINE).await;
    }
}

#[test]
fn balancer_refuses_to_serve_the_public_without_the_limits_that_a_variable_asks_for() {
    let port = reserve_ports(3);
    quorate()
        .arg("balancer")
        .arg(format!("--web-seed=127.0.0.1:{}", port + 2))
        .arg(format!("--listen-http=0.0.0.0:{port}"))
        .arg(format!("--listen-stats=127.0.0.1:{}", port + 1))
        .env("QUORATE_PUBLISH", format!("0.0.0.0:{port}"))
        .run()
        .assert_failure(1, "QUORATE_PUBLISH is a setting of docker-compose.yml");
}

#[tokio::test]
async fn node_warns_until_authentication_is_enabled() {
    let mut cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).prepare();
    let url = cluster.urls()[0].replace("127.0.0.1", "0.0.0.0");
    let arguments = &mut cluster.nodes[0].program().arguments;
    let flag_index = arguments
        .iter()
        .position(|argument| argument == "--listen-client-urls")
        .unwrap();
    arguments[flag_index + 1].clone_from(&url);
    cluster.start_all();
    cluster.ready().await;
    cluster.nodes[0]
        .wait_until_logged(&format!(
            "anyone who can reach {url} (--listen-client-urls)"
        ))
        .await;

    enable_auth(&cluster.endpoints(), &[]).await;
    cluster.kill_all();
    let first_run_bytes = cluster.nodes[0].log().len();
    cluster.start_all();
    let second_run = eventually("the restart", || async {
        let log = cluster.nodes[0].log().split_off(first_run_bytes);
        if log.contains("ready for clients") {
            Ok(log)
        } else {
            Err(log)
        }
    })
    .await;
    assert!(!second_run.contains(WARNING), "{second_run}");
}
