//! `GET /events` with several clients, and while the store is interrupted or restored.

use crate::common::store::FakeStore;
use crate::common::{TestApp, is_created};
use clap::Parser;
use std::net::TcpListener;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Timeout for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(20);
const CLUSTER_ID: u64 = 1;
const OTHER_CLUSTER_ID: u64 = 2;
/// The revision at which the app starts to watch the store.
const START_REVISION: i64 = 10;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: webapp::Args,
}

/// An app that watches its store, as `quorate web` does.
struct Site {
    store: FakeStore,
    events_url: String,
    /// A second instance, which registers the names.
    writer: TestApp,
}

impl Site {
    async fn start() -> Site {
        let store = FakeStore::start().await;
        store.restore_empty(CLUSTER_ID, START_REVISION);
        let writer = TestApp::start(&store, "writer").await;

        let address = TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .expect("a free port")
            .to_string();
        let flags = [
            "web",
            "--listen",
            &address,
            "--endpoints",
            &store.endpoint(),
        ];
        let args = Command::parse_from(flags).args;
        tokio::spawn(webapp::run(args, Box::pin(std::future::pending())));

        // The app binds its port before it starts the watch.
        timeout(TIMEOUT, store.wait_for_watch())
            .await
            .expect("a watch");
        Site {
            store,
            events_url: format!("http://{address}/events"),
            writer,
        }
    }

    async fn listen_after(&self, revision: i64) -> Events {
        let request = self
            .writer
            .http
            .get(format!("{}?after={revision}", self.events_url));
        Events {
            response: request.send().await.expect("an answer"),
            received: String::new(),
        }
    }

    async fn register(&self, name: &str) {
        assert!(is_created(self.writer.register(name).await.0));
    }

    /// Returns a stream that has received a name at the revision after [`START_REVISION`].
    async fn listen_and_register(&self) -> Events {
        let mut events = self.listen_after(START_REVISION).await;
        self.register("Ada").await;
        events.expect_name("Ada").await;

        // The first stream may have begun before the app's watch, and still be checking the store.
        let mut events = self.listen_after(START_REVISION).await;
        events.expect_name("Ada").await;
        events
    }
}

struct Events {
    response: reqwest::Response,
    received: String,
}

impl Events {
    /// The next event, without comments.
    async fn next(&mut self) -> String {
        let read_event = async {
            loop {
                while let Some(end) = self.received.find("\n\n") {
                    let block: String = self.received.drain(..end + 2).collect();
                    if block.starts_with("event: ") {
                        return block;
                    }
                }

                let chunk = self.response.chunk().await.expect("no error");
                self.received += &String::from_utf8_lossy(&chunk.expect("an open stream"));
            }
        };
        timeout(TIMEOUT, read_event).await.expect("an event")
    }

    async fn expect_name(&mut self, name: &str) {
        let event = self.next().await;
        assert!(
            event.starts_with("event: names\n") && event.contains(name),
            "{event}"
        );
    }

    async fn expect_missed(&mut self) {
        assert_eq!(self.next().await, "event: missed\ndata: reload\n\n");
    }
}

#[tokio::test]
async fn a_revision_beyond_the_store_is_reported_as_missed() {
    let site = Site::start().await;
    let mut events = site.listen_after(START_REVISION + 1).await;
    events.expect_missed().await;
}

#[tokio::test]
async fn clients_that_begin_at_different_revisions_get_each_later_name_once() {
    // The names fill more than one chunk.
    const NAME_COUNT: usize = 200;
    let site = Site::start().await;
    let mut streams = vec![(0, site.listen_and_register().await)];

    for number in 0..NAME_COUNT {
        if number % 30 == 0 {
            let last_revision = START_REVISION + 1 + number as i64;
            for _ in 0..2 {
                streams.push((number, site.listen_after(last_revision).await));
            }
        }
        site.register(&format!("guest {number} of many")).await;
    }
    streams.push((0, site.listen_after(START_REVISION + 1).await));

    for (first_number, mut events) in streams {
        for number in first_number..NAME_COUNT {
            events.expect_name(&format!("guest {number} of")).await;
        }
    }
}

#[tokio::test]
async fn a_stream_continues_after_the_watch_has_resumed() {
    let site = Site::start().await;
    let mut events = site.listen_and_register().await;

    site.store.interrupt_watches();
    timeout(TIMEOUT, site.store.wait_for_watch())
        .await
        .expect("a watch");
    site.register("Grace").await;
    events.expect_name("Grace").await;
}

#[tokio::test]
async fn a_restore_is_reported_as_missed_and_later_names_arrive() {
    for (cluster_id, revision) in [
        (CLUSTER_ID, START_REVISION - 5),
        (OTHER_CLUSTER_ID, START_REVISION - 5),
        (OTHER_CLUSTER_ID, START_REVISION + 1),
        (OTHER_CLUSTER_ID, START_REVISION + 5),
    ] {
        let site = Site::start().await;
        let mut events = site.listen_and_register().await;

        site.store.restore_empty(cluster_id, revision);
        events.expect_missed().await;

        let mut events = site.listen_after(revision).await;
        site.register("Grace").await;
        events.expect_name("Grace").await;
    }
}

#[tokio::test]
async fn a_restore_that_loses_only_other_keys_is_reported_to_a_client_that_has_seen_them() {
    let site = Site::start().await;
    let mut earlier_client = site.listen_and_register().await;
    site.store.put("other", b"");
    site.store.take_range_sizes();
    let mut events = site.listen_after(START_REVISION + 2).await;
    let revision_is_checked = async {
        while site.store.take_range_sizes().is_empty() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, revision_is_checked).await.expect("a read");

    // The app's watch has seen no revision beyond this one, so it just resumes.
    site.store.restore_empty(CLUSTER_ID, START_REVISION + 1);
    events.expect_missed().await;

    site.register("Grace").await;
    earlier_client.expect_name("Grace").await;
}
