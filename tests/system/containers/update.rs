//! `scripts/compose-update` applies a new image, a rollback and the settings that publish the form.
//!
//! One test has all steps, because each project costs an image and a start.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use quorate_harness::{Browser, Execute, Finished, Load, eventually, quorate, reserve_ports};

use super::{ComposeProject, ComposeVersion, ROOT, docker, register_with_retries, run_timed};

const PUBLISH_PAGE: &str = include_str!("../../../docs/how-to/publish.md");
const SERVERS: [&str; 3] = ["kv-node", "webapp", "loadbalancer"];
/// Stands for an address that visitors can reach.
const PUBLIC_IP: &str = "127.0.0.2";
const ROOT_USER: &str = "root:secret";

fn add_settings(project: &ComposeProject, lines: &str) {
    let file = project.work_dir().join(".env");
    let existing = fs::read_to_string(&file).unwrap_or_default();
    fs::write(file, format!("{existing}{lines}\n")).unwrap();
}

fn update_command(project: &ComposeProject) -> Command {
    let mut command = project.program(&format!("{ROOT}/scripts/compose-update"));
    command
        .env("COMPOSE", project.compose.join(" "))
        .env_remove("ETCDCTL_USER");
    command
}

fn update(project: &ComposeProject) {
    let printed = run_timed("update", || update_command(project).run().assert_success());
    println!("{printed}");
}

fn server_containers(project: &ComposeProject) -> [Vec<String>; 3] {
    SERVERS.map(|service| project.containers(service))
}

fn image_id(image: &str) -> String {
    docker(&["image", "inspect", "--format", "{{.Id}}", image])
}

/// Checks the number of containers of each of `SERVERS`, and that all run the project's image.
fn assert_servers_run_current_image(project: &ComposeProject, counts: [usize; 3]) {
    let containers = server_containers(project);
    assert_eq!(containers.each_ref().map(Vec::len), counts);

    let expected = format!("running {}", image_id(&project.image));
    for id in containers.iter().flatten() {
        let actual = docker(&["inspect", "--format", "{{.State.Status}} {{.Image}}", id]);
        assert_eq!(actual, expected);
    }
}

/// Gives the project's image name to a new image, as a build or a pull does.
fn rebuild_image(project: &ComposeProject) {
    let context = tempfile::tempdir().unwrap();
    // Dropping the project removes unnamed images with this label.
    let dockerfile = format!("FROM {}\nLABEL quorate-builder=quorate", project.image);
    fs::write(context.path().join("Dockerfile"), dockerfile).unwrap();
    Command::new("docker")
        .args(["build", "--quiet", "--tag", &project.image])
        .arg(context.path())
        .run()
        .assert_success();
}

/// With five nodes, each leaves the cluster, and its replacement joins as a learner.
async fn update_five_nodes_under_load(project: &ComposeProject) {
    rebuild_image(project);
    let clients = 1;
    let load = Load::start(&format!("127.0.0.1:{}", project.http_port + 1), clients);
    tokio::task::block_in_place(|| update(project));
    load.stop().await;

    assert_servers_run_current_image(project, [5, 2, 1]);
    project.wait_for_voters(&project.nodes()).await;
}

fn enable_authentication(project: &ComposeProject) {
    let commands = format!(
        "kv-client user add {ROOT_USER} && kv-client user grant-role root root && \
         kv-client auth enable"
    );
    let node = &project.containers("kv-node")[0];
    let timeout = "--env=ETCDCTL_COMMAND_TIMEOUT=60s";
    docker(&["exec", timeout, node, "sh", "-c", &commands]);
}

async fn assert_failed_update_keeps_containers(project: &ComposeProject) {
    let before = server_containers(project);
    let failed = update_command(project)
        .env("QUORATE_REAP_AFTER", "soon")
        .run();
    failed.assert_failure(1, "did not become healthy");
    assert!(failed.text().contains("invalid value 'soon'"), "{failed:?}");

    assert_eq!(server_containers(project), before);
    project.wait_until_healthy("kv-node", 3).await;
}

/// The form at its public address, with HTTPS.
struct PublicSite {
    /// The HTTPS port. The next one redirects to it.
    port: u16,
    dir: PathBuf,
}

impl PublicSite {
    /// Adds the settings that the manual shows for HTTPS, with local addresses and paths.
    fn configure(project: &ComposeProject) -> PublicSite {
        let site = PublicSite {
            port: reserve_ports(2),
            dir: project.work_dir().join("site-certificates"),
        };
        fs::create_dir(&site.dir).unwrap();
        fs::set_permissions(&site.dir, Permissions::from_mode(0o755)).unwrap();
        site.install_new_certificate();

        let mut blocks = PUBLISH_PAGE.split("```").skip(1).step_by(2);
        let block = blocks.find(|block| block.contains("QUORATE_SITE_CERTS="));
        let settings = (block.unwrap().strip_prefix("ini").unwrap())
            .replace("0.0.0.0:443", &format!("{PUBLIC_IP}:{}", site.port))
            .replace("0.0.0.0:80", &format!("{PUBLIC_IP}:{}", site.port + 1))
            .replace("/etc/quorate/site", site.dir.to_str().unwrap());
        add_settings(project, &settings);
        add_settings(project, "QUORATE_MAX_WRITES_PER_MINUTE=1");
        site
    }

    /// Replaces the files with those of a new CA, which `curl` trusts from now on.
    fn install_new_certificate(&self) {
        let new = tempfile::tempdir_in(&self.dir).unwrap();
        let mut certs = quorate();
        certs.arg("certs").arg(new.path());
        certs.args(["--host", PUBLIC_IP]).run().assert_success();

        for (from, to) in [
            ("server.pem", "fullchain.pem"),
            ("server-key.pem", "privkey.pem"),
            ("client-ca.pem", "ca.pem"),
        ] {
            // Only root could give the files to the container's user.
            let from = new.path().join(from);
            fs::set_permissions(&from, Permissions::from_mode(0o644)).unwrap();
            fs::rename(from, self.dir.join(to)).unwrap();
        }
    }

    fn url(&self, path: &str) -> String {
        format!("https://{PUBLIC_IP}:{}{path}", self.port)
    }

    /// Requests a URL. The output has the response's headers and body.
    fn curl(&self, args: &[&str]) -> Finished {
        Command::new("curl")
            .args(["--silent", "--show-error", "--include", "--http1.1"])
            .args(["--noproxy", "*", "--max-time", "60", "--cacert"])
            .arg(self.dir.join("ca.pem"))
            .args(args)
            .run()
    }

    async fn wait_for_front_page(&self) -> String {
        eventually("the front page over HTTPS", || async {
            self.curl(&["--fail", &self.url("/")]).into_result()
        })
        .await
    }
}

async fn assert_site_is_protected(site: &PublicSite) {
    let page = site.wait_for_front_page().await;
    assert!(page.contains("Ada"), "{page}");
    assert!(!page.contains("/console/"), "{page}");

    let plain = format!("http://{PUBLIC_IP}:{}/a", site.port + 1);
    let redirect = site.curl(&[&plain]).assert_success();
    assert!(redirect.contains(&site.url("/a")), "{redirect}");

    let is_limited = ["Grace", "Hedy", "Barbara"].into_iter().any(|name| {
        let response = site.curl(&["--data", &format!("name={name}"), &site.url("/names")]);
        response.assert_success().starts_with("HTTP/1.1 429")
    });
    assert!(is_limited, "three writes passed a limit of one per minute");
}

fn assert_store_is_private(project: &ComposeProject) {
    for port in [project.http_port + 1, project.http_port + 2] {
        assert!(TcpStream::connect(("127.0.0.1", port)).is_ok(), "{port}");
        assert!(TcpStream::connect((PUBLIC_IP, port)).is_err(), "{port}");
    }
}

/// `docker compose run` publishes no ports, so these settings open nothing.
fn assert_balancer_refuses_to_publish_the_store(project: &ComposeProject) {
    for (variable, cause) in [
        ("BIND=0.0.0.0", "opens the store on all addresses"),
        ("BIND=[::]", "opens the store on all addresses"),
        ("BIND=192.0.2.1", "opens the store on the same address"),
        ("SWARM_TASK=k3j5", "Swarm hides their addresses"),
    ] {
        let mut run = project.command(&["run", "--rm", "--no-deps", "-T"]);
        run.args(["-e", "PUBLISH=192.0.2.1:443", "-e", variable]);
        run.args(["loadbalancer", "balancer", "--help"]);
        run.run().assert_failure(2, cause);
    }
}

/// Swarm's published ports lead to another address of the container than its host name does.
fn assert_swarm_opens_the_store_only_on_request(project: &ComposeProject) {
    let run_as_task = |bind: &str| {
        let mut run = project.command(&["run", "--rm", "--no-deps", "-T"]);
        run.args(["-e", "SWARM_TASK=k3j5", "-e", "PUBLISH=", "-e", bind]);
        // The help shows the values of the variables.
        run.args(["loadbalancer", "balancer", "--help"]).run()
    };

    for (bind, is_open) in [("BIND=127.0.0.1", false), ("BIND=0.0.0.0", true)] {
        let help = run_as_task(bind).assert_success();
        for variable in ["QUORATE_LISTEN_CLIENT=", "QUORATE_LISTEN_STATS="] {
            let (_, rest) = help.split_once(variable).unwrap();
            let address: SocketAddr = rest.split(']').next().unwrap().parse().unwrap();
            assert_eq!(address.ip().is_unspecified(), is_open, "{bind}: {address}");
            assert!(!address.ip().is_loopback(), "{bind}: {address}");
        }
    }
    run_as_task("BIND=192.0.2.1").assert_failure(2, "Swarm would open the store on all addresses");
}

async fn wait_for_printed_https_address(project: &ComposeProject) {
    let line = format!("Register a name: https://127.0.0.1:{}/", project.http_port);
    eventually(&line, || async {
        let logs = project.compose(&["logs", "--no-color", "console"]);
        logs.contains(&line).then_some(()).ok_or(logs)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_keeps_the_replicas_rolls_back_and_publishes_only_the_form() {
    let repository_root = "";
    let Some(mut project) = ComposeProject::build(
        ComposeVersion::Current,
        repository_root,
        "Dockerfile",
        &["quorate"],
    ) else {
        return;
    };
    // Autopilot must not remove a member while its container is being replaced.
    project.reap_after = "1h";
    let first_image = image_id(&project.image);
    add_settings(&project, &format!("QUORATE_BALANCER_USER={ROOT_USER}"));
    add_settings(&project, &format!("QUORATE_WEB_USER={ROOT_USER}"));
    project.compose(&["up", "-d", "--no-build", "--scale", "kv-node=5"]);
    project.wait_for_voters(&project.nodes()).await;
    let browser = Browser::new(format!("http://127.0.0.1:{}", project.http_port));
    register_with_retries(&browser, "Ada").await;

    update_five_nodes_under_load(&project).await;

    project.scale("kv-node", 3);
    enable_authentication(&project);
    assert_failed_update_keeps_containers(&project).await;

    // With three nodes, each replacement takes over the data directory of its member.
    docker(&["tag", &first_image, &project.image]);
    let site = PublicSite::configure(&project);
    update(&project);
    assert_servers_run_current_image(&project, [3, 2, 1]);

    assert_site_is_protected(&site).await;
    assert_store_is_private(&project);
    assert_balancer_refuses_to_publish_the_store(&project);
    assert_swarm_opens_the_store_only_on_request(&project);
    wait_for_printed_https_address(&project).await;

    // A renewed certificate needs no restart, and a second update has nothing to do.
    let containers = server_containers(&project);
    site.install_new_certificate();
    site.wait_for_front_page().await;
    update(&project);
    assert_eq!(server_containers(&project), containers);
}
