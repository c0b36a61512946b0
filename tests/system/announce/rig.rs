//! A store, and the programs that announce themselves in it.

use std::path::{Path, PathBuf};

use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use quorate_harness::{
    Browser, Cluster, DEADLINE, Launcher, Process, eventually, free_ports, peers, quorate_dir,
};
use serde_json::Value;

/// The folder with the Python programs.
pub(super) const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/announce");

pub(super) struct Rig {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    /// The folder with `python` and `gunicorn`.
    pub(super) bin: PathBuf,
}

pub(super) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Rig {
    /// Starts a store. `None` if the test is skipped.
    pub(super) async fn start(nodes: usize) -> Option<Rig> {
        let bin = peers()?;
        let cluster = Launcher::new(nodes).start().await;
        let rig = Rig {
            client: cluster.client(),
            cluster,
            bin,
        };
        rig.announced(0).await;
        Some(rig)
    }

    pub(super) fn dir(&self) -> &Path {
        self.cluster.dir()
    }

    /// Runs a script in the folder of the test. It finds `quorate`, Python's programs, and the
    /// store.
    pub(super) fn script(&self, name: &str, script: &str) -> Process {
        let quoted = |path: &Path| kv_process::shell::word(path);
        let script = format!(
            "cd {}\nexport PATH={}:{}:$PATH PYTHONPATH={} PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1\n\
             export HOME=$PWD ETCDCTL_ENDPOINTS={} no_proxy='*'\n{script}",
            quoted(self.dir()),
            quoted(quorate_dir()),
            quoted(&self.bin),
            quoted(Path::new(PROGRAMS)),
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
    pub(super) async fn output(&self, script: &str) -> String {
        let mut process = self.script(&format!("script-{:x}", rand::random::<u64>()), script);
        assert!(process.wait_for_exit(DEADLINE).await.success(), "{script}");
        process.log()
    }

    /// Runs `quorate announce` for the service `app` on a new port, which `rest` knows as `$port`.
    pub(super) fn announce(&self, rest: &str) -> (Process, u16) {
        self.announce_as("app", rest)
    }

    pub(super) fn announce_as(&self, service: &str, rest: &str) -> (Process, u16) {
        let port = free_ports(1);
        let script = format!(
            "port={port}; exec quorate announce {service} --address {} {rest}",
            url(port)
        );
        (self.script(&format!("{service}-{port}"), &script), port)
    }

    /// Starts a balancer, and returns it with its port for HTTP.
    pub(super) fn balancer(&self) -> (Process, u16) {
        let port = free_ports(3);
        let [http, client, stats] = [0, 1, 2].map(|at| format!("127.0.0.1:{}", port + at));
        let script = format!(
            "exec quorate balancer --seed $ETCDCTL_ENDPOINTS --web-routes --check-timeout 30s \
             --listen-http {http} --listen-client {client} --listen-stats {stats}"
        );
        (self.script("balancer", &script), port)
    }

    /// Waits until there are so many keys below `services/`, and returns them.
    pub(super) async fn announced(&self, count: usize) -> Vec<KeyValue> {
        self.keys_when(&format!("{count} announcements"), |kvs| kvs.len() == count)
            .await
    }

    pub(super) async fn keys_when(
        &self,
        what: &str,
        is_right: impl Fn(&[KeyValue]) -> bool,
    ) -> Vec<KeyValue> {
        eventually(what, || async {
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
            if is_right(&kvs) {
                Ok(kvs)
            } else {
                Err(format!("{kvs:?}"))
            }
        })
        .await
    }

    /// The output of `quorate services -w json`.
    pub(super) async fn services(&self) -> Value {
        serde_json::from_str(
            &self
                .output("quorate -w json services --check-timeout 60s")
                .await,
        )
        .unwrap()
    }
}

pub(super) async fn exit_code(process: &mut Process) -> Option<i32> {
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
pub(super) async fn all_answer(balancer: u16, path: &str, ports: &[u16]) {
    let waiting = parking_lot::Mutex::new(ports.to_vec());
    eventually("responses from all instances", || async {
        let body = get(balancer, path).await?;
        let mut waiting = waiting.lock();
        waiting.retain(|port| !body.contains(&port.to_string()));
        if waiting.is_empty() {
            Ok(())
        } else {
            Err(format!("none from {waiting:?}"))
        }
    })
    .await;
}

pub(super) async fn is_listening(port: u16) -> bool {
    tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .is_ok()
}
