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
struct RestClient {
    url: String,
    http: reqwest::Client,
}

impl RestClient {
    /// Writes a key with its own name as the value, and retries until that succeeds.
    async fn put(&self, key: &str) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let request = self
                .http
                .put(format!("{}/v1/kv/{key}", self.url))
                .body(key.to_owned());
            match request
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
        let response = self
            .http
            .get(format!("{}/v1/kv/{key}", self.url))
            .send()
            .await;
        response.unwrap().text().await.unwrap()
    }
}

/// A node whose store, but not its log, is on a simulated disk that can be full.
struct FullDiskFixture {
    disk: SimDir,
    rest: RestClient,
    node_task: JoinHandle<Result<(), RunError>>,
    stop: oneshot::Sender<()>,
    _root: tempfile::TempDir,
}

impl FullDiskFixture {
    /// Starts the node; `before_open` is called each time before its store is opened.
    fn start(before_open: impl Fn(&SimDir) + Send + Sync + 'static) -> FullDiskFixture {
        let root = tempfile::tempdir().unwrap();
        let machines = [Machine::new(root.path(), "n0")];
        let disk = SimDir::new();
        let store_disk = disk.clone();
        let env = Env {
            store: Arc::new(move |_: &Path, cluster_id| {
                let options = kv_store::Options {
                    cluster_id: Some(cluster_id),
                    ..kv_store::Options::default()
                };
                before_open(&store_disk);
                Ok(Store::open_simulated(&store_disk, options)?)
            }),
            ..Env::real()
        };

        let (stop, stopped) = oneshot::channel::<()>();
        let settings = machines[0].settings("n0", static_bootstrap(&machines));
        let node_task = tokio::spawn(run_node(
            settings,
            env,
            async move { stopped.await.unwrap() },
        ));
        FullDiskFixture {
            disk,
            rest: RestClient {
                url: format!("http://{}", machines[0].client_address),
                http: reqwest::Client::new(),
            },
            node_task,
            stop,
            _root: root,
        }
    }

    /// Fills the disk, and writes until the store has noticed.
    async fn fill_disk(&self) {
        self.rest.put("before").await;
        self.disk.set_full(true);
        // This succeeds because the log is on another disk.
        self.rest.put("meanwhile").await;
        wait_until("the store has noticed the full disk", || {
            self.store_has_hit_full_disk()
        })
        .await;
    }

    /// Whether a write has found the disk full since the store was last opened.
    fn store_has_hit_full_disk(&self) -> bool {
        self.disk.has_run_full()
    }

    /// Checks that nothing is lost and that writes succeed again, and stops the node.
    async fn assert_recovered_and_stop(self) {
        self.rest.put("after").await;
        for key in ["before", "meanwhile", "after"] {
            assert_eq!(self.rest.get(key).await, key);
        }
        self.stop.send(()).unwrap();
        self.node_task.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_reopened_once_space_is_available() {
    let fixture = FullDiskFixture::start(|_| {});
    fixture.fill_disk().await;
    assert_eq!(
        fixture.rest.get("meanwhile").await,
        "meanwhile",
        "reads still work"
    );

    fixture.disk.set_full(false);
    wait_until("the store is reopened", || {
        !fixture.store_has_hit_full_disk()
    })
    .await;
    fixture.assert_recovered_and_stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_retries_if_disk_fills_again_while_reopening() {
    let open_count = Arc::new(AtomicUsize::new(0));
    let counter = open_count.clone();
    let fixture = FullDiskFixture::start(move |disk| {
        // The first open is the start of the node. The second one follows the failure, and must
        // find the disk full again.
        let earlier_opens = counter.fetch_add(1, Ordering::SeqCst);
        if earlier_opens == 1 {
            disk.set_full(true);
        }
    });

    fixture.fill_disk().await;
    fixture.disk.set_full(false);
    wait_until("it has tried again", || {
        open_count.load(Ordering::SeqCst) > 2
    })
    .await;
    fixture.disk.set_full(false);
    fixture.assert_recovered_and_stop().await;
}
