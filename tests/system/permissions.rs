//! A cluster with authentication: what the balancer can do without a user, the minimum permissions
//! of the balancer and the web app, and the nodes' log messages about users. Also tests
//! `--host-whitelist`.

use quorate_harness::{
    BalancerPorts, Browser, Execute, Launcher, Outcome, Process, eventually, quorate,
    reserve_ports, start_balancer,
};

/// Offsets in a `PortRange`. Each balancer has three consecutive ports.
const ANONYMOUS_BALANCER: u16 = 0;
const AUTHENTICATED_BALANCER: u16 = 3;
const WEB_APP: u16 = 6;
/// Offsets from a balancer's first port, which is the one for clients.
const HTTP_OFFSET: u16 = 1;
const STATS_OFFSET: u16 = 2;

/// Consecutive ports for two balancers and a web app.
struct PortRange {
    first: u16,
}

impl PortRange {
    fn address(&self, offset: u16) -> String {
        format!("127.0.0.1:{}", self.first + offset)
    }

    fn of_balancer(&self, offset: u16) -> BalancerPorts {
        BalancerPorts::starting_at(self.first + offset)
    }
}

/// The number of usable nodes and web apps of a balancer.
async fn usable_backends(stats: &str) -> Result<(u64, u64), String> {
    let (_status, page) = Browser::new(format!("http://{stats}"))
        .page("/stats.json")
        .await?;
    let stats: serde_json::Value =
        serde_json::from_str(&page).map_err(|error| error.to_string())?;

    let usable_in_pool = |pool: usize| {
        stats["pools"][pool]["usable"]
            .as_u64()
            .ok_or("no such pool")
    };
    let (node_pool, web_pool) = (0, 1);
    Ok((usable_in_pool(node_pool)?, usable_in_pool(web_pool)?))
}

async fn wait_for_usable_backends(process: &mut Process, stats: &str, nodes: u64, web_apps: u64) {
    let expected = (nodes, web_apps);
    eventually(&format!("{} uses {expected:?}", process.name), || {
        // Panics if the process has exited.
        process.assert_no_unexpected_exit();
        async {
            match usable_backends(stats).await? {
                actual if actual == expected => Ok(()),
                actual => Err(format!("{actual:?}")),
            }
        }
    })
    .await;
}

/// Runs `quorate ARGS` on a node as `root`. The user is ignored until authentication is enabled.
fn run_as_root(node: &str, args: &str) -> Result<String, String> {
    quorate()
        .args(args.split(' '))
        .env("ETCDCTL_ENDPOINTS", node)
        .env("ETCDCTL_USER", "root:of-root")
        .run()
        .into_result()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_and_web_app_work_with_minimal_permissions() {
    // Members connect to each other by IP addresses, which are not in this list.
    let mut cluster = Launcher::new(3)
        .flags(["--host-whitelist=db.example"])
        .prepare();
    cluster.start_all();
    let node = cluster.members[0].address();
    let ports = PortRange {
        first: reserve_ports(7),
    };
    eventually("the cluster serves", || async {
        run_as_root(node, "put a 1")
    })
    .await;

    for args in [
        "user add root:of-root",
        "user grant-role root root",
        "user add balancer:of-balancer",
        "user add web:of-web",
        "role add web",
        "role grant-permission web readwrite names/ --prefix",
        "role grant-permission web readwrite services/webapp/ --prefix",
        "user grant-role web web",
        "auth enable",
    ] {
        run_as_root(node, args).unwrap_or_else(|error| panic!("{args}: {error}"));
    }

    // A request whose `Host` is not in the whitelist gets 421 Misdirected Request.
    let http_client = Browser::new(format!("http://{node}"));
    let (status, page) = http_client.page("/v1/kv/a").await.unwrap();
    assert!(
        status == 421 && page.contains("--host-whitelist"),
        "{status} {page}"
    );

    // Without a user, a balancer serves only the nodes given by `--seed`, and logs a warning.
    let backend_flags = ["--seed", node, "--web-service", "webapp"];
    let mut anonymous = start_balancer(
        "anonymous",
        cluster.dir(),
        ports.of_balancer(ANONYMOUS_BALANCER),
        backend_flags,
    );
    let stats = ports.address(ANONYMOUS_BALANCER + STATS_OFFSET);
    let (nodes, web_apps) = (1, 0);
    wait_for_usable_backends(&mut anonymous, &stats, nodes, web_apps).await;
    anonymous
        .wait_until_logged("specify --user, which needs no role")
        .await;

    // A user without permissions is enough to discover the other members. Discovering web apps
    // requires read permission.
    let password = cluster.dir().join("password");
    std::fs::write(&password, "of-balancer\n").unwrap();
    let file = password.display().to_string();
    let login_flags = ["--user", "balancer", "--password-file", &file];
    let mut authenticated = start_balancer(
        "known",
        cluster.dir(),
        ports.of_balancer(AUTHENTICATED_BALANCER),
        [backend_flags, login_flags].concat(),
    );
    let stats = ports.address(AUTHENTICATED_BALANCER + STATS_OFFSET);
    let (nodes, web_apps) = (3, 0);
    wait_for_usable_backends(&mut authenticated, &stats, nodes, web_apps).await;

    let listen = ports.address(WEB_APP);
    let endpoint = format!("http://{}", ports.address(AUTHENTICATED_BALANCER));
    let advertised = format!("http://{listen}");
    let args = [
        "web",
        "--listen",
        &listen,
        "--endpoints",
        &endpoint,
        "--advertise",
        &advertised,
    ];
    let _web = Process::start(
        "web",
        cluster.dir(),
        [&args[..], &["--user", "web:of-web"]].concat(),
    );

    for args in [
        "role add balancer",
        "role grant-permission balancer read services/webapp/ --prefix",
        "user grant-role balancer balancer",
    ] {
        run_as_root(node, args).unwrap_or_else(|error| panic!("{args}: {error}"));
    }

    let (nodes, web_apps) = (3, 1);
    wait_for_usable_backends(&mut authenticated, &stats, nodes, web_apps).await;
    let browser = Browser::new(format!(
        "http://{}",
        ports.address(AUTHENTICATED_BALANCER + HTTP_OFFSET)
    ));
    assert_eq!(browser.register("Ada").await, Outcome::Registered);

    // The node logs changes with their author and address, but no passwords.
    let login_error = run_as_root(node, "get a --user eve:guessed").unwrap_err();
    assert!(
        login_error.contains("authentication failed"),
        "{login_error}"
    );
    let log = cluster.nodes[0].log();
    for line in [
        r#"user "web" added by=anonymous from=127.0.0.1"#,
        "authentication enabled by=anonymous from=127.0.0.1",
        r#"role "balancer" may read b"services/webapp/" to b"services/webapp0" by="root" from=127.0.0.1"#,
        r#"login failed user="eve" from=127.0.0.1"#,
    ] {
        assert!(log.contains(line), "{line}\n{log}");
    }

    // Every valid password in this test begins with `of-`.
    for process in cluster.nodes.iter().chain([&anonymous, &authenticated]) {
        let log = process.log();
        assert!(!log.contains("guessed") && !log.contains("of-"), "{log}");
    }
}
