//! A node whose store failed because of a full disk recovers automatically once there is space.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kv_node::{RunError, run_node};
use kv_store::{Store, sim::SimDir};
use tokio::{sync::oneshot, task::JoinHandle};

use super::*;

/// A REST client of a node that may still be starting.
struct Rest {
    url: String,
    http: reqwest::Client,
}

impl Rest {
    /// Retries a write until it succeeds.
    async fn put(&self, key: &str) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let sent = self
                .http
                .put(format!("{}/v1/kv/{key}", self.url))
                .body(key.to_owned());
            match sent
                .send()
                .await
                .and_then(reqwest::Response::error_for_status)
            {
                Ok(_) => return,
                Err(error) => assert!(Instant::now() < deadline, "cannot write {key}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn get(&self, key: &str) -> String {
        let answer = self
            .http
            .get(format!("{}/v1/kv/{key}", self.url))
            .send()
            .await;
        answer.unwrap().text().await.unwrap()
    }
}

/// A node whose store, but not its log, is on a simulated disk that can be full.
struct Filling {
    disk: SimDir,
    rest: Rest,
    node: JoinHandle<Result<(), RunError>>,
    stop: oneshot::Sender<()>,
    _root: tempfile::TempDir,
}

impl Filling {
    /// Starts the node; `opening` is called each time before its store is opened.
    fn start(opening: impl Fn(&SimDir) + Send + Sync + 'static) -> Filling {
        let root = tempfile::tempdir().unwrap();
        let machines = [Machine::new(root.path(), "n0")];
        let disk = SimDir::new();
        let opened = disk.clone();
        let env = Env {
            store: Arc::new(move |_: &Path, cluster_id| {
                let options = kv_store::Options {
                    cluster_id: Some(cluster_id),
                    ..kv_store::Options::default()
                };
                opening(&opened);
                Ok(Store::open_simulated(&opened, options)?)
            }),
            ..Env::real()
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let config = machines[0].config("n0", static_list(&machines));
        let node = tokio::spawn(run_node(config, env, async move { stopped.await.unwrap() }));
        Filling {
            disk,
            rest: Rest {
                url: format!("http://{}", machines[0].client),
                http: reqwest::Client::new(),
            },
            node,
            stop,
            _root: root,
        }
    }

    /// Fills the disk, and writes until the store has noticed.
    async fn run_full(&self) {
        self.rest.put("before").await;
        self.disk.set_full(true);
        // This succeeds because the log is on another disk.
        self.rest.put("meanwhile").await;
        until("the store has noticed the full disk", || {
            self.disk.has_run_full()
        })
        .await;
    }

    /// Checks that nothing is lost and that writes succeed again, and stops the node.
    async fn has_recovered(self) {
        self.rest.put("after").await;
        for key in ["before", "meanwhile", "after"] {
            assert_eq!(self.rest.get(key).await, key);
        }
        self.stop.send(()).unwrap();
        self.node.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_ran_out_of_room_is_opened_again_when_there_is_some() {
    let node = Filling::start(|_| {});
    node.run_full().await;
    assert_eq!(
        node.rest.get("meanwhile").await,
        "meanwhile",
        "reads still work"
    );
    node.disk.set_full(false);
    until("the store is reopened", || !node.disk.has_run_full()).await;
    node.has_recovered().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_when_the_room_is_gone_again_before_its_store_is_open() {
    let openings = Arc::new(AtomicUsize::new(0));
    let counted = openings.clone();
    let node = Filling::start(move |disk| {
        if counted.fetch_add(1, Ordering::SeqCst) == 1 {
            disk.set_full(true);
        }
    });
    node.run_full().await;
    node.disk.set_full(false);
    until("it has tried again", || openings.load(Ordering::SeqCst) > 2).await;
    node.disk.set_full(false);
    node.has_recovered().await;
}
