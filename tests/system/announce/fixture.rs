//! The fixture of the `quorate announce` tests: a cluster, and helpers that start servers and
//! balancers for it.

use std::path::{Path, PathBuf};

use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use quorate_harness::{
    Browser, Cluster, DEADLINE, Launcher, Process, eventually, python_venv_bin, quorate_dir,
    reserve_ports,
};
use serde_json::Value;

/// The folder with the Python programs.
pub(super) const PROGRAMS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/announce");

pub(super) struct AnnounceFixture {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    /// The folder with `python` and `gunicorn`.
    pub(super) python_bin_dir: PathBuf,
}

pub(super) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl AnnounceFixture {
    /// Starts a store. `None` if the test is skipped.
    pub(super) async fn start(node_count: usize) -> Option<AnnounceFixture> {
        // Sets up a Python virtual environment with the packages that the tests need.
        let python_bin_dir = python_venv_bin()?;
        let cluster = Launcher::new(node_count).start().await;
        let fixture = AnnounceFixture {
            client: cluster.client(),
            cluster,
            python_bin_dir,
        };

        // Waits until the store answers reads.
        fixture.wait_for_announcements(0).await;
        Some(fixture)
    }

    pub(super) fn dir(&self) -> &Path {
        self.cluster.dir()
    }

    /// Starts a bash script in the folder of the test, with `quorate` and the Python programs on
    /// its paths, and the cluster in `ETCDCTL_ENDPOINTS`.
    pub(super) fn spawn_script(&self, name: &str, script: &str) -> Process {
        let quoted = |path: &Path| kv_process::shell::shell_quote(path);
        let script = format!(
            "cd {}\nexport PATH={}:{}:$PATH PYTHONPATH={} PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1\n\
             export HOME=$PWD ETCDCTL_ENDPOINTS={} no_proxy='*'\n{script}",
            quoted(self.dir()),
            quoted(quorate_dir()),
            quoted(&self.python_bin_dir),
            quoted(Path::new(PROGRAMS_DIR)),
            self.cluster.endpoints(),
        );

        Process::start_program(
            Path::new("bash"),
            name,
            self.dir(),
            vec!["-c".to_owned(), script],
        )
    }

    /// The output of a script that must succeed.
    pub(super) async fn run_script(&self, script: &str) -> String {
        let mut process = self.spawn_script(&format!("script-{:x}", rand::random::<u64>()), script);
        assert!(process.wait_for_exit(DEADLINE).await.success(), "{script}");
        process.log()
    }

    /// Runs `quorate announce` for the service `app` on a new port, and returns the process and
    /// the port. `extra_args` can refer to the port as `$port`.
    pub(super) fn announce(&self, extra_args: &str) -> (Process, u16) {
        self.announce_as("app", extra_args)
    }

    pub(super) fn announce_as(&self, service: &str, extra_args: &str) -> (Process, u16) {
        let port = reserve_ports(1);
        (self.announce_at(service, port, extra_args), port)
    }

    pub(super) fn announce_at(&self, service: &str, port: u16, extra_args: &str) -> Process {
        let script = format!(
            "port={port}; exec quorate announce {service} --address {} {extra_args}",
            url(port)
        );
        self.spawn_script(&format!("{service}-{port}"), &script)
    }

    /// Starts a balancer, and returns it with its port for HTTP.
    pub(super) fn start_balancer(&self) -> (Process, u16) {
        let port = reserve_ports(3);
        let [http, client, stats] = [0, 1, 2].map(|offset| format!("127.0.0.1:{}", port + offset));
        // `--web-routes` routes requests to services by the paths that they announce.
        let script = format!(
            "exec quorate balancer --seed $ETCDCTL_ENDPOINTS --web-routes --check-timeout 30s \
             --listen-http {http} --listen-client {client} --listen-stats {stats}"
        );
        (self.spawn_script("balancer", &script), port)
    }

    /// Waits until there are exactly `count` keys below `services/`, and returns them.
    pub(super) async fn wait_for_announcements(&self, count: usize) -> Vec<KeyValue> {
        self.wait_for_keys(&format!("{count} announcements"), |kvs| kvs.len() == count)
            .await
    }

    /// Waits until the keys below `services/` satisfy `predicate`, and returns them.
    pub(super) async fn wait_for_keys(
        &self,
        description: &str,
        predicate: impl Fn(&[KeyValue]) -> bool,
    ) -> Vec<KeyValue> {
        eventually(description, || async {
            let request = RangeRequest {
                key: "services/".into(),
                range_end: prefix_end(b"services/"),
                ..RangeRequest::default()
            };
            let kvs = self
                .client
                .range(request)
                .await
                .map_err(|error| error.to_string())?
                .kvs;

            if predicate(&kvs) {
                Ok(kvs)
            } else {
                Err(format!("{kvs:?}"))
            }
        })
        .await
    }

    /// The output of `quorate services -w json`.
    pub(super) async fn list_services(&self) -> Value {
        serde_json::from_str(
            &self
                .run_script("quorate -w json services --check-timeout 60s")
                .await,
        )
        .unwrap()
    }
}

pub(super) async fn wait_for_exit_code(process: &mut Process) -> Option<i32> {
    process.wait_for_exit(DEADLINE).await.code()
}

/// The body of a successful response.
pub(super) async fn get(port: u16, path: &str) -> Result<String, String> {
    match Browser::new(url(port)).page(path).await? {
        (200, body) => Ok(body),
        (status, body) => Err(format!("status {status}: {body}")),
    }
}

/// Waits until each of these instances has answered through the balancer. Their responses contain
/// their ports.
pub(super) async fn wait_for_all_instances(balancer_port: u16, path: &str, ports: &[u16]) {
    let pending_ports = parking_lot::Mutex::new(ports.to_vec());
    eventually("responses from all instances", || async {
        let body = get(balancer_port, path).await?;
        let mut pending_ports = pending_ports.lock();
        pending_ports.retain(|port| !body.contains(&port.to_string()));
        if pending_ports.is_empty() {
            Ok(())
        } else {
            Err(format!("none from {pending_ports:?}"))
        }
    })
    .await;
}

pub(super) async fn is_listening(port: u16) -> bool {
    tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .is_ok()
}
