//! The whole system and the examples in containers, with each Dockerfile and docker-compose.yml.
//!
//! The images contain the binaries under test, so that nothing is compiled twice. With
//! QUORATE_CONTAINER_BUILD=source, they are compiled in the builder stage instead, as with
//! `docker compose up --build`.
//!
//! README's commands run with each version of Compose. The other steps are divided among the
//! versions, to save time.

mod chaos;
mod files;
mod image;
mod readme;
mod sequences;
mod testcontainers;
mod update;

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kv_client::{Client, Config};
use quorate_harness::{
    Browser, Execute, Load, Outcome, StateHash, eventually, get, http_client, programs,
    quorate_path, reserve_ports,
};
use quorate_needs::Need;
use serde_json::{Value, json};
use tempfile::TempDir;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Pause between two inspections of the containers. Without it, Docker's processes take a whole
/// core from the nodes.
const INSPECT_INTERVAL: Duration = Duration::from_millis(500);
/// `--reap-after`: when an unreachable member is removed. The default is ten minutes.
const REAP_AFTER: &str = "5s";
/// Clients that write during the test.
const CLIENTS: usize = 4;

fn docker(args: &[&str]) -> String {
    Command::new("docker")
        .args(args)
        .run()
        .assert_success()
        .trim()
        .to_owned()
}

/// The names of the nodes' containers, which are also their member names. `nodes` has the container
/// ID and the client endpoint of each node. The template removes the slash before Docker's names.
fn sorted_names(nodes: &[(String, String)]) -> Vec<String> {
    let mut names: Vec<String> = nodes
        .iter()
        .map(|(id, _)| docker(&["inspect", "--format", "{{slice .Name 1}}", id]))
        .collect();
    names.sort_unstable();
    names
}

fn docker_succeeds(args: &[&str]) -> bool {
    Command::new("docker").args(args).succeeds()
}

/// The tested versions of Compose.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ComposeVersion {
    /// Version 2 or later.
    Current,
    /// Version 2, which Debian 13 has.
    Version2,
    /// Version 1.29, which Debian 12 has.
    Legacy,
}

impl ComposeVersion {
    fn matches_version(self, version: &[u8]) -> bool {
        match self {
            ComposeVersion::Current => !version.starts_with(b"1."),
            ComposeVersion::Version2 => version.starts_with(b"2."),
            ComposeVersion::Legacy => version.starts_with(b"1."),
        }
    }

    /// The command for this version of Compose, if it is installed.
    fn installed_command(self) -> Option<Vec<String>> {
        // `target` may contain downloaded copies of Compose, besides those of the system.
        let downloaded = format!("{ROOT}/target/compose/bin/docker-compose");
        let downloaded_version_2 = format!("{ROOT}/target/compose-2/bin/docker-compose");
        let commands: [&[&str]; 4] = [
            &["docker", "compose"],
            &[&downloaded],
            &[&downloaded_version_2],
            &["docker-compose"],
        ];

        let words = commands.into_iter().find(|words| {
            let version = Command::new(words[0])
                .args(&words[1..])
                .args(["version", "--short"])
                .output();
            version
                .is_ok_and(|output| output.status.success() && self.matches_version(&output.stdout))
        })?;
        Some(words.iter().map(ToString::to_string).collect())
    }

    /// The command for this version of Compose, or else for another one. QUORATE_COMPOSE overrides
    /// both.
    fn preferred_command(self) -> Option<Vec<String>> {
        if let Ok(named) = std::env::var("QUORATE_COMPOSE") {
            return Some(named.split_whitespace().map(str::to_owned).collect());
        }

        let command = [self, ComposeVersion::Current, ComposeVersion::Legacy]
            .into_iter()
            .find_map(ComposeVersion::installed_command)?;
        println!("using {}", command.join(" "));
        Some(command)
    }
}

/// A directory that looks like the checkout, but has no `.env`. The tests neither read a
/// developer's settings nor change them.
fn checkout_without_settings() -> TempDir {
    let checkout = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(ROOT).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name() != ".env" {
            symlink(entry.path(), checkout.path().join(entry.file_name())).unwrap();
        }
    }
    checkout
}

/// A Compose project with a unique name, image and ports. Dropping it removes everything, including
/// volumes and image.
struct ComposeProject {
    /// The directory of the Compose file, relative to the repository. Empty for its root.
    dir: &'static str,
    checkout: TempDir,
    name: String,
    image: String,
    /// The command that runs Compose, such as `["docker", "compose"]`.
    compose: Vec<String>,
    /// The balancer's port for browsers. The next two are its ports for key-value clients and for
    /// its stats page.
    http_port: u16,
    reap_after: &'static str,
    /// Only one project exists at a time, because its cleanup removes images that the build of
    /// another one may be using.
    _lock: File,
}

impl ComposeProject {
    /// Builds an image with these binaries, and starts the containers of a folder. None if the test
    /// must be skipped.
    fn up(
        compose: ComposeVersion,
        dir: &'static str,
        dockerfile: &str,
        binaries: &[&str],
    ) -> Option<ComposeProject> {
        let project = ComposeProject::build(compose, dir, dockerfile, binaries)?;
        project.compose(&["up", "-d", "--no-build"]);
        Some(project)
    }

    /// Like [`ComposeProject::up`], but starts no containers.
    fn build(
        compose: ComposeVersion,
        dir: &'static str,
        dockerfile: &str,
        binaries: &[&str],
    ) -> Option<ComposeProject> {
        let need = Need {
            what: "Docker with Compose",
            how_to_get: "install the Debian packages docker.io and docker-compose, and start the daemon",
        };
        let compose = compose
            .preferred_command()
            .filter(|_| docker_succeeds(&["version"]));
        if !need.is_met(compose.is_some()) {
            return None;
        }
        let compose = compose?;

        // Lock the directory itself, because a lock file in it would belong to the first user who
        // runs the tests.
        let lock_file = File::open(std::env::temp_dir()).unwrap();
        lock_file.lock().unwrap();

        let name = format!("quorate-test-{}", std::process::id());
        let image = format!("{name}:latest");
        let project = ComposeProject {
            dir,
            checkout: checkout_without_settings(),
            name,
            image,
            compose,
            http_port: reserve_ports(3),
            reap_after: REAP_AFTER,
            _lock: lock_file,
        };
        build_image(&project.image, dockerfile, binaries);
        Some(project)
    }

    /// The directory in which Compose runs.
    fn work_dir(&self) -> PathBuf {
        self.checkout.path().join(self.dir)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.program(&self.compose[0]);
        command.args(&self.compose[1..]).args(args);
        command
    }

    /// A command that runs in the project's directory, with its settings as variables.
    fn program(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.work_dir())
            .env("COMPOSE_PROJECT_NAME", &self.name)
            .env("QUORATE_REAP_AFTER", self.reap_after)
            .env("QUORATE_HTTP_PORT", self.http_port.to_string())
            .env("SHOP_PORT", self.http_port.to_string())
            .env("LIBRARY_PORT", self.http_port.to_string())
            .env("QUORATE_KV_PORT", (self.http_port + 1).to_string());

        for system in ["QUORATE", "SHOP", "LIBRARY"] {
            command.env(format!("{system}_IMAGE"), &self.image).env(
                format!("{system}_STATS_PORT"),
                (self.http_port + 2).to_string(),
            );
        }
        command
    }

    fn compose(&self, args: &[&str]) -> String {
        self.command(args).run().assert_success().trim().to_owned()
    }

    /// IDs of a service's containers, running or not.
    ///
    /// Tests ask for them all the time. Docker answers at once, while Compose may need a second of
    /// CPU time.
    fn containers(&self, service: &str) -> Vec<String> {
        let label = |name: &str, value: &str| format!("label=com.docker.compose.{name}={value}");
        let project = label("project", &self.name);
        let service = label("service", service);
        let filter = ["--filter", &project, "--filter", &service];
        let ids = docker(&[&["ps", "--all", "--quiet", "--no-trunc"], &filter[..]].concat());
        ids.lines().map(str::to_owned).collect()
    }

    /// Waits until a service has `count` containers, all of them healthy.
    async fn wait_until_healthy(&self, service: &str, count: usize) {
        eventually(
            &format!("{count} healthy containers of {service}"),
            || async {
                let states: Vec<String> = self
                    .containers(service)
                    .iter()
                    .map(|id| docker(&["inspect", "--format", "{{.State.Health.Status}}", id]))
                    .collect();
                if states.len() == count && states.iter().all(|state| state == "healthy") {
                    return Ok(());
                }
                tokio::time::sleep(INSPECT_INTERVAL).await;
                Err(format!("{states:?}"))
            },
        )
        .await;
    }

    /// Container ID and client endpoint of every node. The host can reach the containers directly.
    fn nodes(&self) -> Vec<(String, String)> {
        self.containers("kv-node")
            .into_iter()
            .map(|id| (id.clone(), format!("http://{}:2379", container_ip(&id))))
            .collect()
    }

    fn scale(&self, service: &str, count: usize) {
        let scale = format!("{service}={count}");
        self.compose(&[
            "up",
            "-d",
            "--no-build",
            "--no-recreate",
            "--scale",
            &scale,
            service,
        ]);
    }

    /// Removes a container, and all data directories that no other node has locked.
    fn destroy_node(&self, id: &str) {
        docker(&["rm", "--force", id]);
        let volume = format!("{}_data:/data", self.name);
        let script = "for dir in /data/node-*; do flock -n $dir/LOCK rm -r $dir || true; done";
        let shell = [
            "--entrypoint",
            "sh",
            "-v",
            &volume,
            &self.image,
            "-c",
            script,
        ];
        docker(&[&["run", "--rm"], &shell[..]].concat());
    }

    /// Waits until these nodes are the voters, and there are no other members.
    async fn wait_for_voters(&self, nodes: &[(String, String)]) {
        self.wait_for_voter_names(nodes, &sorted_names(nodes)).await;
    }

    /// Like [`ComposeProject::wait_for_voters`], but takes the names, because Docker no longer
    /// knows those of removed containers.
    async fn wait_for_voter_names(&self, nodes: &[(String, String)], expected: &[String]) {
        let client = Client::new(Config::new(
            nodes.iter().map(|(_, endpoint)| endpoint.clone()),
        ))
        .unwrap();

        eventually("the members are the containers", || async {
            let is_linearizable = true;
            let list = client
                .member_list(is_linearizable)
                .await
                .map_err(|error| error.to_string())?;
            let voters = list.members.iter().filter(|member| !member.is_learner);
            let mut names: Vec<&str> = voters.map(|member| member.name.as_str()).collect();
            names.sort_unstable();
            if names == expected && list.members.len() == expected.len() {
                Ok(())
            } else {
                Err(format!(
                    "{names:?} of {}, not {expected:?}",
                    list.members.len()
                ))
            }
        })
        .await;
    }

    /// Waits until the balancer sends requests to `count` nodes.
    async fn wait_for_backends(&self, count: usize) {
        let stats = format!("http://127.0.0.1:{}/stats.json", self.http_port + 2);
        eventually(&format!("{count} nodes at the balancer"), || async {
            let response = get(&stats).await.map_err(|error| error.to_string())?;
            let stats: serde_json::Value =
                response.json().await.map_err(|error| error.to_string())?;

            let pools = stats["pools"].as_array().ok_or("no pools")?;
            let nodes = pools.iter().find(|pool| pool["kind"] == "node");
            match &nodes.ok_or("no pool of nodes")?["usable"] {
                usable if *usable == count => Ok(()),
                usable => Err(format!("{usable} are usable")),
            }
        })
        .await;
    }

    /// Waits until the service `console` has logged the addresses of the form and the console.
    async fn wait_for_printed_addresses(&self) {
        let form = format!("Register a name: http://127.0.0.1:{}/\n", self.http_port);
        let console = format!(
            "See the cluster: http://127.0.0.1:{}/console/",
            self.http_port + 1
        );

        eventually("the addresses of the form and the console", || async {
            let logs = self.compose(&["logs", "--no-color", "console"]);
            (logs.contains(&form) && logs.ends_with(&console))
                .then_some(())
                .ok_or(logs)
        })
        .await;
    }

    /// Waits for a leader, and returns the ID of its container.
    async fn wait_for_leader(&self) -> String {
        let nodes = self.nodes();
        let client = Client::new(Config::new(
            nodes.iter().map(|(_, endpoint)| endpoint.clone()),
        ))
        .unwrap();

        eventually("a leader", || async {
            for (id, endpoint) in &nodes {
                if let Ok(status) = client.status(endpoint).await
                    && status
                        .header
                        .is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(id.clone());
                }
            }
            Err("no node is the leader".to_owned())
        })
        .await
    }

    /// The hashes of all nodes, once they have reached the same revision.
    async fn hashes(&self) -> Vec<StateHash> {
        let nodes = self.nodes();
        let client = Client::new(Config::new(
            nodes.iter().map(|(_, endpoint)| endpoint.clone()),
        ))
        .unwrap();

        eventually("all nodes at one revision", || async {
            let latest_revision = 0;
            let mut hashes = Vec::new();
            for (id, endpoint) in &nodes {
                let response = client
                    .hash_kv(endpoint, latest_revision)
                    .await
                    .map_err(|error| format!("{id}: {error}"))?;
                hashes.push(StateHash {
                    revision: response.header.ok_or("no header")?.revision,
                    hash: response.hash,
                });
            }

            if hashes
                .iter()
                .all(|hash| hash.revision == hashes[0].revision)
            {
                Ok(hashes)
            } else {
                Err(format!("{hashes:?}"))
            }
        })
        .await
    }
}

impl Drop for ComposeProject {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(logs) = self
                .command(&["logs", "--no-color", "--tail", "60"])
                .output()
        {
            eprintln!("{}", String::from_utf8_lossy(&logs.stdout));
        }

        // With QUORATE_SITE_CERTS, `down` would overlook the volume that this setting replaces.
        let _ = std::fs::remove_file(self.checkout.path().join(".env"));

        let mut remove = Command::new("docker");
        remove.args(["image", "rm", "-f", &self.image]);
        // The Dockerfile puts this label on the images of its build stages.
        let mut prune = Command::new("docker");
        prune.args([
            "image",
            "prune",
            "-f",
            "--filter",
            "label=quorate-builder=quorate",
        ]);

        for mut command in [
            self.command(&["down", "-v", "--remove-orphans", "-t", "2"]),
            remove,
            prune,
        ] {
            // Errors are only printed, because another panic would hide why the test failed.
            if !command.succeeds() {
                eprintln!("could not clean up: {command:?}");
            }
        }
    }
}

/// The IP address of a container, which has only one network.
fn container_ip(id: &str) -> String {
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    docker(&["inspect", "--format", address, id])
}

/// Builds the image, from the sources or around the binaries under test.
fn build_image(image: &str, dockerfile: &str, binaries: &[&str]) {
    if std::env::var("QUORATE_CONTAINER_BUILD").is_ok_and(|mode| mode == "source") {
        run_timed("base images, and the image from the sources", || {
            base_images_command().run().assert_success();
            docker(&[
                "build",
                "-q",
                "-t",
                image,
                "-f",
                &format!("{ROOT}/{dockerfile}"),
                ROOT,
            ]);
        });
    } else {
        run_timed("base image, and the image", || {
            build_image_from_binaries(image, dockerfile, binaries)
        });
    }

    let version = docker(&["run", "--rm", image, "kv-client", "--version"]);
    let without_commit = version.split(" (").next().unwrap();
    assert_eq!(
        without_commit,
        concat!("kv-client ", env!("CARGO_PKG_VERSION"))
    );
    assert_has_ca_certificates(image);
    assert_has_time_zones(image);
}

/// Without the time zone database, a local time would be read as UTC, and `revert` would choose the
/// wrong hour.
fn assert_has_time_zones(image: &str) {
    let date = ["run", "--rm", "--env=TZ=Asia/Tokyo", "--entrypoint=date"];
    let offset = docker(&[&date[..], &[image, "+%z"]].concat());
    assert_eq!(offset, "+0900", "the base image lacks tzdata");
}

fn base_images_command() -> Command {
    Command::new(Path::new(ROOT).join("scripts/base-images"))
}

/// Builds the image around the binaries under test, on a Debian whose C library can run them.
/// The build context deliberately lacks deploy/docker, because the command that release 0.1.4
/// documented has none either, and must keep working.
fn build_image_from_binaries(image: &str, dockerfile: &str, binaries: &[&str]) {
    let context = tempfile::tempdir().unwrap();
    let context_path = |file: &str| context.path().join(file);
    for binary in binaries {
        let built = programs::build_sibling(Path::new(quorate_path()), binary);
        std::fs::copy(built, context_path(binary)).unwrap();
        // Most of the binary is debug information. If strip is not installed, the image is only
        // larger.
        let _ = Command::new("strip")
            .arg("--strip-debug")
            .arg(context_path(binary))
            .output();
    }

    std::fs::copy(Path::new(ROOT).join(dockerfile), context_path("Dockerfile")).unwrap();
    // The image of the examples also contains the library's page.
    Command::new("cp")
        .current_dir(ROOT)
        .args(["-r", "--parents", "examples/library/public"])
        .arg(context.path())
        .run()
        .assert_success();

    // `base-images for FILES` prints the name of an image that can run these programs.
    let base = base_images_command()
        .arg("for")
        .args(binaries.iter().copied().map(context_path))
        .run()
        .assert_success();
    let base = base.trim();

    // With `PREBUILT`, the Dockerfile installs that binary from the context and compiles nothing.
    Command::new("docker")
        .args(["build", "-q", "-t", image, "--build-arg=PREBUILT=quorate"])
        .args(["BUILDER", "RUNTIME"].map(|stage| format!("--build-arg={stage}={base}")))
        .arg(context.path())
        .run()
        .assert_success();
}

/// The servers run under the names that they have in the Debian package.
fn assert_has_package_symlinks(image: &str) {
    for (link, flag) in [
        ("kv-node", "--listen-peer-urls"),
        ("loadbalancer", "--listen-stats"),
        ("webapp", "--host-name"),
    ] {
        let help = docker(&["run", "--rm", "--network=none", image, link, "--help"]);
        assert!(help.contains(flag), "{link}: {help}");
    }
}

/// Checks that the image has the system's CA certificates. Without them, the command would fail
/// before its connection is refused.
fn assert_has_ca_certificates(image: &str) {
    let output = Command::new("docker")
        .args([
            "run",
            "--rm",
            "--network",
            "none",
            "--entrypoint",
            "quorate",
            image,
        ])
        .args(["health", "https://127.0.0.1:2379/readyz"])
        .run();
    let stderr = String::from_utf8_lossy(&output.stderr).to_lowercase();
    assert!(stderr.contains("refused"), "{stderr}");
}

/// The image runs with the commands, variables and probes of manifests that were written for etcd.
async fn assert_replaces_etcd_image(image: &str) {
    let image_and_command_variants: [&[&str]; 4] = [
        // Kubernetes' `command`.
        &["--entrypoint", "etcd", image],
        // Compose's `command`.
        &[image, "etcd"],
        &[image, "/usr/local/bin/etcd"],
        &[image],
    ];

    for image_and_command in image_and_command_variants {
        let run = ["run", "--detach", "--network=none", "--no-healthcheck"];
        let variables = ["--env=ETCD_NAME=e1", "--env=ETCD_DATA_DIR=/tmp/etcd"];
        let container = Container(docker(&[&run[..], &variables, image_and_command].concat()));
        let etcdctl = ["exec", &container.0, "/usr/local/bin/etcdctl"];
        let etcdctl_succeeds = |args: &[&str]| docker_succeeds(&[&etcdctl, args].concat());
        eventually(&format!("{image_and_command:?} is healthy"), || async {
            let is_healthy = etcdctl_succeeds(&["endpoint", "health"]);
            is_healthy.then_some(()).ok_or("not healthy".to_owned())
        })
        .await;

        let etcdctl_with_timeouts = [
            &etcdctl[..],
            &["--dial-timeout=30s", "--command-timeout=60s"],
        ]
        .concat();
        let members = docker(&[&etcdctl_with_timeouts[..], &["member", "list"]].concat());
        assert!(
            members.contains(", started, e1, "),
            "{image_and_command:?}: {members}"
        );
        assert_eq!(
            docker(&[&etcdctl_with_timeouts[..], &["get", "missing"]].concat()),
            ""
        );
        // This lease does not exist, and the error must show in the exit code.
        assert!(!etcdctl_succeeds(&["lease", "revoke", "1"]));
        docker(&["exec", &container.0, "test", "-d", "/tmp/etcd/wal"]);
    }
}

/// The ID of a container. Dropping it removes the container.
struct Container(String);

impl Drop for Container {
    fn drop(&mut self) {
        if !docker_succeeds(&["rm", "--force", &self.0]) {
            eprintln!("could not remove the container {}", self.0);
        }
    }
}

/// Runs one step and prints how long it took.
fn run_timed<T>(description: &str, action: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = action();
    println!("{description}: {:.1} s", started.elapsed().as_secs_f64());
    result
}

/// Registers a name like a user who tries again until it works.
async fn register_with_retries(browser: &Browser, name: &str) {
    let started = Instant::now();
    let mut has_attempted = false;
    eventually(&format!("registering {name}"), || {
        let is_retry = std::mem::replace(&mut has_attempted, true);
        async move {
            match browser.register(name).await {
                Outcome::Registered => Ok(()),
                // An earlier attempt may have succeeded although it reported a failure.
                Outcome::Taken if is_retry => Ok(()),
                Outcome::Taken => panic!("{name:?} is already registered before the first attempt"),
                Outcome::TryAgain(reason) => Err(reason),
            }
        }
    })
    .await;

    println!(
        "registered {name} after {:.1} s",
        started.elapsed().as_secs_f64()
    );
}

fn assert_scaling_web_apps_keeps_nodes(project: &ComposeProject) {
    let nodes = project.containers("kv-node");
    project.compose(&["scale", "webapp=3"]);
    assert_eq!(project.containers("webapp").len(), 3);
    assert_eq!(project.containers("kv-node"), nodes);
}

/// Checks that commands can create temporary files although the root file system is read-only.
/// `snapshot status` needs one to unpack a compressed backup.
fn assert_commands_have_temp_dir(project: &ComposeProject) {
    let node = &project.containers("kv-node")[0];
    let save =
        "kv-client snapshot save /tmp/backup.db --command-timeout=60s && gzip /tmp/backup.db";
    docker(&["exec", node, "sh", "-c", save]);

    let status = ["kv-client", "snapshot", "status", "/tmp/backup.db.gz"];
    docker(&[&["exec", node], &status[..]].concat());
    Command::new("docker")
        .args(["exec", "--env=TMPDIR=/usr", node])
        .args(status)
        .run()
        .assert_failure(1, "set TMPDIR to");
}

async fn assert_stats_link_to_console(project: &ComposeProject) {
    let stats = Browser::new(format!("http://127.0.0.1:{}", project.http_port + 2));
    let (_, page) = stats.page("/").await.unwrap();
    let link = format!("http://127.0.0.1:{}/console/", project.http_port + 1);
    assert!(page.contains(&link), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_keep_names_through_kill_scale_and_restart() {
    let repository_root = "";
    let Some(mut project) = ComposeProject::build(
        ComposeVersion::Version2,
        repository_root,
        "Dockerfile",
        &["quorate"],
    ) else {
        return;
    };

    assert_replaces_etcd_image(&project.image).await;
    assert_has_package_symlinks(&project.image);

    // README's commands make their own image.
    docker(&["image", "rm", &project.image]);
    readme::start_five_nodes(&project, ComposeVersion::Version2).await;
    assert_scaling_web_apps_keeps_nodes(&project);
    assert_commands_have_temp_dir(&project);
    project.compose(&["down", "-v", "-t", "0"]);

    project.compose = ComposeVersion::Current.preferred_command().unwrap();
    readme::start_five_nodes(&project, ComposeVersion::Current).await;
    project.compose(&["scale", "kv-node=3"]);
    project.wait_for_voters(&project.nodes()).await;
    project.wait_until_healthy("kv-node", 3).await;
    project.wait_until_healthy("loadbalancer", 1).await;
    project.wait_until_healthy("webapp", 2).await;
    project.wait_for_printed_addresses().await;

    let browser = Browser::new(format!("http://127.0.0.1:{}", project.http_port));
    register_with_retries(&browser, "Ada").await;
    let stored = project.compose(&[
        "exec",
        "-T",
        "kv-node",
        "kv-client",
        "get",
        "",
        "--prefix",
        "--command-timeout=60s",
    ]);
    assert!(stored.contains("Ada"), "{stored}");
    assert!(
        stored.contains(&format!("{}-webapp-", project.name)),
        "{stored}"
    );

    // Registrations succeed after the leader is killed, and after scaling up under load.
    let leader = project.wait_for_leader().await;
    docker(&["kill", &leader]);
    register_with_retries(&browser, "Grace").await;

    let load = Load::start(&format!("127.0.0.1:{}", project.http_port + 1), CLIENTS);
    project.compose(&["scale", "kv-node=5"]);
    project.wait_until_healthy("kv-node", 5).await;
    project.wait_for_voters(&project.nodes()).await;
    register_with_retries(&browser, "Barbara").await;

    // The two nodes have left the cluster when `scale` returns, so it survives the immediate loss
    // of one of the other three.
    project.scale("kv-node", 3);
    project.wait_for_backends(3).await;
    project.destroy_node(&project.wait_for_leader().await);
    register_with_retries(&browser, "Hedy").await;
    project.scale("kv-node", 3);
    project.wait_until_healthy("kv-node", 3).await;
    project.wait_for_voters(&project.nodes()).await;
    load.stop().await;

    // Restarts everything. All containers get new names and addresses.
    project.compose(&["down", "-t", "20"]);
    project.compose = ComposeVersion::Legacy.preferred_command().unwrap();
    project.compose(&["up", "-d", "--no-build"]);
    project.wait_for_printed_addresses().await;
    project.wait_until_healthy("kv-node", 3).await;
    let names = eventually("the names", || browser.names()).await;
    assert_eq!(names, ["Hedy", "Barbara", "Grace", "Ada"], "newest first");
    let hashes = project.hashes().await;
    assert_eq!(hashes.len(), 3);
    assert!(
        hashes.iter().all(|hash| *hash == hashes[0]),
        "the nodes differ: {hashes:?}"
    );

    readme::start_five_nodes(&project, ComposeVersion::Legacy).await;
    assert_stats_link_to_console(&project).await;
}

const EXAMPLE_BINARIES: &[&str] = &["quorate", "shop", "library"];
const NO_TOKEN: &str = "";

/// Sends a request to the web port, until it has a response with this status. The request is a
/// POST if it has a `body`, and otherwise a GET. Returns the JSON of the response, or null.
async fn request_until_status(
    project: &ComposeProject,
    status: u16,
    path: &str,
    token: &str,
    body: Option<&Value>,
) -> Value {
    let url = format!("http://127.0.0.1:{}{path}", project.http_port);
    let http = http_client();
    eventually(&format!("{path} has status {status}"), || async {
        let request = match body {
            Some(body) => http.post(&url).json(body),
            None => http.get(&url),
        };
        let response = request.bearer_auth(token).send().await;
        let response = response.map_err(|error| error.to_string())?;
        let actual = response.status();
        let text = response.text().await.map_err(|error| error.to_string())?;

        if actual == status {
            Ok(serde_json::from_str(&text).unwrap_or_default())
        } else {
            Err(format!("{actual}: {text}"))
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shop_sells_in_containers() {
    let Some(shop) = ComposeProject::up(
        ComposeVersion::Current,
        "examples/shop",
        "examples/Dockerfile",
        EXAMPLE_BINARIES,
    ) else {
        return;
    };

    request_until_status(&shop, 200, "/", NO_TOKEN, None).await;
    request_until_status(&shop, 200, "/admin", NO_TOKEN, None).await;
    // This route only accepts POST requests.
    request_until_status(&shop, 405, "/admin/products", NO_TOKEN, None).await;

    let password = shop.compose(&["run", "--rm", "setup", "cat", "/secrets/staff"]);
    let login = json!({"username": "staff", "password": password});
    let login = request_until_status(&shop, 200, "/login", NO_TOKEN, Some(&login)).await;
    let token = login["access_token"].as_str().unwrap();
    let hat = json!({"product_id": "straw-hat", "quantity": 1});
    let order = json!({"user_id": login["user_id"], "products": [hat]});
    let order = request_until_status(&shop, 201, "/orders", token, Some(&order)).await;

    // Shipping is refused until the order is paid.
    let shipment = json!({"user_id": order["user_id"], "order_id": order["order_id"]});
    request_until_status(&shop, 204, "/staff/orders/ship", token, Some(&shipment)).await;

    shop.scale("node", 4);
    shop.scale("storefront", 5);
    assert_eq!(shop.containers("node").len(), 4);
    let http = http_client();
    let url = format!("http://127.0.0.1:{}/", shop.http_port);
    eventually("pages come from five storefronts", || async {
        let mut hosts = BTreeSet::new();
        for _ in 0..20 {
            // Send a cookie, because the balancer caches the pages of visitors without one.
            let request = http.get(&url).header("cookie", "cart=");
            let response = request.send().await.map_err(|error| error.to_string())?;
            let page = response.text().await.map_err(|error| error.to_string())?;
            let (_, host) = page.split_once("<p class=\"host\">").ok_or("no host")?;
            hosts.extend(host.split('<').next().map(str::to_owned));
        }
        match hosts.len() {
            5 => Ok(()),
            _ => Err(format!("{hosts:?}")),
        }
    })
    .await;

    // Each service can read only its own password.
    for service in [
        "balancer",
        "storefront",
        "admin",
        "catalogue",
        "catalogue-admin",
        "accounts",
        "orders",
        "payments",
    ] {
        let container = &shop.containers(service)[0];
        let find = "find /run/secrets /secrets -type f";
        let passwords = docker(&["exec", container, "sh", "-c", find]);
        assert_eq!(passwords, format!("/run/secrets/{service}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_lends_in_containers() {
    let Some(library) = ComposeProject::up(
        ComposeVersion::Legacy,
        "examples/library",
        "examples/Dockerfile",
        EXAMPLE_BINARIES,
    ) else {
        return;
    };

    request_until_status(&library, 200, "/", NO_TOKEN, None).await;
    let ada = request_until_status(
        &library,
        201,
        "/users",
        NO_TOKEN,
        Some(&json!({"name": "Ada"})),
    )
    .await;
    let book = json!({"title": "Emma", "author": "Jane Austen", "copies": 1});
    let book = request_until_status(&library, 201, "/books", NO_TOKEN, Some(&book)).await;
    let loan = json!({"user_id": ada["user_id"], "book_id": book["book_id"]});
    request_until_status(&library, 201, "/loans", NO_TOKEN, Some(&loan)).await;

    // Each service can read only its own password, and all of them can check the login.
    for service in ["balancer", "users", "books", "loans"] {
        let container = &library.containers(service)[0];
        let find = "find /run/secrets /secrets -type f";
        let passwords = docker(&["exec", container, "sh", "-c", find]);
        assert_eq!(passwords, format!("/run/secrets/{service}"));
    }
    let password = library.compose(&["run", "--rm", "setup", "library", "login", "on"]);
    for path in ["/users", "/books", "/loans"] {
        request_until_status(&library, 401, path, NO_TOKEN, Some(&loan)).await;
    }
    request_until_status(&library, 201, "/loans", &password, Some(&loan)).await;

    library.scale("node", 4);
    library.scale("loans", 2);
    assert_eq!(library.containers("node").len(), 4);
}

/// The fake programs contain only the glibc versions that they require. Ubuntu 22.04 has glibc
/// 2.35, and 24.04 has 2.39.
#[test]
fn the_base_image_has_the_c_library_that_a_program_needs() {
    let dir = tempfile::tempdir().unwrap();
    // A Docker that has every image, so that none is downloaded.
    let docker = dir.path().join("docker");
    std::fs::write(&docker, "#!/bin/sh\n").unwrap();
    std::fs::set_permissions(&docker, Permissions::from_mode(0o755)).unwrap();
    let path = format!(
        "{}:{}",
        dir.path().display(),
        std::env::var("PATH").unwrap()
    );

    let program = dir.path().join("program");
    for (glibc_minor, suite) in [
        (35, "bookworm"),
        (36, "bookworm"),
        (39, "trixie"),
        (41, "trixie"),
        (42, "sid"),
    ] {
        std::fs::write(
            &program,
            format!("\0GLIBC_2.2.5\0GLIBC_2.{glibc_minor}\0GLIBC_2.9\0"),
        )
        .unwrap();
        let base = base_images_command()
            .arg("for")
            .arg(&program)
            .env("PATH", &path)
            .env_remove("DEBIAN_SUITE")
            .run()
            .assert_success();
        assert_eq!(base.trim(), format!("debian:{suite}-slim"));
    }
}

/// A crate that is missing in the build context would otherwise only be noticed by a build from
/// source.
#[test]
fn the_builder_stage_gets_every_crate() {
    let read = |file| std::fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    let workspace = read("Cargo.toml");
    let dockerignore = read(".dockerignore");
    let (_, rest) = workspace.split_once("\nmembers = [\n").unwrap();
    let (members, _) = rest.split_once(']').unwrap();

    for member in members.lines() {
        let member = member.trim().trim_end_matches(',').trim_matches('"');
        // A line `!DIR` includes the crate, if DIR is its directory or one of its ancestors.
        let dirs = Path::new(member).ancestors();
        let is_included = dirs
            .map(|dir| format!("!{}", dir.display()))
            .any(|line| dockerignore.lines().any(|entry| entry == line));
        assert!(is_included, ".dockerignore lacks {member}");
    }
}
