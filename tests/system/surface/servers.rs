//! Starts the servers whose public interface is checked. Every cluster has a single voter, so that
//! no election can change the responses.

use std::path::Path;

use quorate_harness::{DEADLINE, Process, eventually, quorate_path, reserve_ports};
use reqwest::{Client, Response, redirect::Policy};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::program::Invocation;

/// An address at which nothing listens yet.
pub(super) fn free_address() -> String {
    format!("127.0.0.1:{}", reserve_ports(1))
}

/// The flag that gives a node an archive in its folder.
pub(super) const ARCHIVE_FLAG: &str = "--archive file://{dir}/archive";

/// A process that serves HTTP.
pub(super) struct Server {
    pub(super) address: String,
    pub(super) process: Process,
    pub(super) http: Client,
}

impl Server {
    /// Starts `quorate ARGS`, and waits until it is ready at `address`.
    async fn start(dir: &Path, address: String, args: &str) -> Server {
        let args = shlex::split(args).unwrap();
        let http = Client::builder().no_proxy().redirect(Policy::none());
        let mut server = Server {
            process: Process::start_program(Path::new(quorate_path()), &args[0].clone(), dir, args),
            http: http.timeout(DEADLINE).build().unwrap(),
            address,
        };

        // A standby never passes the readiness check `standby`.
        let url = server.url("/readyz?exclude=standby");
        eventually(&url, || {
            // Panics if the process has exited.
            server.process.assert_no_unexpected_exit();
            let response = server.http.get(&url).send();
            async { require_success(response.await).map(drop) }
        })
        .await;
        server
    }

    pub(super) fn url(&self, target: &str) -> String {
        format!("http://{}{target}", self.address)
    }

    pub(super) async fn get_text(&self, target: &str) -> Result<String, String> {
        let response = require_success(self.http.get(self.url(target)).send().await)?;
        response.text().await.map_err(|error| error.to_string())
    }

    pub(super) async fn get_json(&self, target: &str) -> Result<Value, String> {
        serde_json::from_str(&self.get_text(target).await?).map_err(|error| error.to_string())
    }
}

fn require_success(response: reqwest::Result<Response>) -> Result<Response, String> {
    let response = response.and_then(Response::error_for_status);
    response.map_err(|error| format!("{error:?}"))
}

/// A node, with a folder for its files and those of the test.
pub(super) struct Node {
    pub(super) server: Server,
    peer_address: String,
    // The last field, because the process must end before its data are deleted.
    dir: TempDir,
}

impl Node {
    /// Starts a node. In the flags, `{dir}` stands for its folder.
    pub(super) async fn start(flags: &str) -> Node {
        let dir = tempfile::tempdir().unwrap();
        // A node does not create the directory that `ARCHIVE_FLAG` names.
        std::fs::create_dir(dir.path().join("archive")).unwrap();
        let client_address = free_address();
        let peer_address = free_address();
        let args = format!(
            "node --data-dir {{dir}}/data --listen-client-urls http://{client_address} --listen-peer-urls http://{peer_address} \
             --min-voters 1 --max-voters 1 --request-timeout 60000 {flags}"
        );
        let args = args.replace("{dir}", dir.path().to_str().unwrap());
        let server = Server::start(dir.path(), client_address, &args).await;
        Node {
            server,
            peer_address,
            dir,
        }
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Prepares `quorate ARGS` to run in this node's folder, with this node as its endpoint.
    pub(super) fn command(&self, args: &str) -> Invocation {
        self.command_with_program(Path::new(quorate_path()), args)
    }

    /// Like [`Self::command`], but runs `program`, such as a link to the binary.
    pub(super) fn command_with_program(&self, program: &Path, args: &str) -> Invocation {
        Invocation::new(program, self.dir(), args)
            .env("ETCDCTL_ENDPOINTS", &self.server.address)
            .env("ETCDCTL_DIAL_TIMEOUT", "60s")
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
    }

    pub(super) async fn put(&self, key: &str, value: &str) {
        let put = self
            .server
            .http
            .put(self.server.url(&format!("/v1/kv/{key}")));
        require_success(put.body(value.to_owned()).send().await).unwrap();
    }

    /// Raises the alarm NOSPACE. Nothing can be written afterwards.
    pub(super) async fn raise_alarm(&self) {
        let id = self.command("member list -w json").json().await["members"][0]["ID"].to_string();
        let alarm = json!({"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": id});
        let post = self
            .server
            .http
            .post(self.server.url("/v3/maintenance/alarm"));
        require_success(post.json(&alarm).send().await).unwrap();
    }

    /// Starts another node, which stays a learner because of `--max-voters 1`. Dropping it kills
    /// it.
    pub(super) async fn start_learner(&self) -> Node {
        Node::start(&format!("--name learner --join {}", self.peer_address)).await
    }

    /// The URL of the archive from [`ARCHIVE_FLAG`], once it can be restored.
    pub(super) async fn wait_for_archive(&self) -> String {
        self.wait_for_report("archive", |archive| {
            archive["backup_unix_ms"].is_u64() && archive["revision"].is_i64()
        })
        .await;
        format!("file://{}/archive", self.dir().display())
    }

    /// Starts another cluster, and waits until it follows this one.
    pub(super) async fn start_standby(&self) -> Node {
        let standby = Node::start(&format!("--standby-of {}", self.server.url(""))).await;
        standby
            .wait_for_report("standby", |report| report["state"] == "following")
            .await;
        standby
    }

    /// Waits until a field of the report about the cluster meets a condition.
    async fn wait_for_report(&self, field: &str, condition: impl Fn(&Value) -> bool) {
        eventually(field, || async {
            let report = &self.server.get_json("/v1/cluster").await?[field];
            if condition(report) {
                Ok(())
            } else {
                Err(report.to_string())
            }
        })
        .await;
    }

    /// Starts a web app and a balancer, and returns them in this order. The balancer routes to the
    /// app both as its web app and as the service `extra`. The balancer's `address` is that of its
    /// statistics page.
    pub(super) async fn start_web_and_balancer(&self) -> (Server, Server) {
        let [web_address, kv_address, http_address, stats_address] =
            [(); 4].map(|()| free_address());
        let node = &self.server.address;
        let service =
            json!({"address": format!("http://{web_address}"), "host": "any", "path": ["/extra"]});
        self.put("services/extra/1", &service.to_string()).await;
        // An invalid announcement makes the balancer report its fields and metrics for rejections.
        self.put("services/extra/rejected", "invalid").await;

        let web_args = format!(
            "web --listen {web_address} --endpoints {node} --console http://{node}/console/"
        );
        // `--web-routes` routes requests to services by the paths that they announce.
        let balancer_args = format!(
            "balancer --seed {node} --web-seed {web_address} --web-routes --check-timeout 60s \
             --listen-client {kv_address} --listen-http {http_address} --listen-stats {stats_address}"
        );
        let web = Server::start(self.dir(), web_address, &web_args).await;
        (
            web,
            Server::start(self.dir(), stats_address, &balancer_args).await,
        )
    }
}
