//! Clients that write continuously during a test, and record the outcomes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kv_client::{Client, Config, Error, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use super::put;

/// The prefix of the clients' keys.
const PREFIX: &str = "load/";
/// Pause of a client between two writes, because the system under test shares the machine.
const PAUSE: Duration = Duration::from_millis(5);

/// Clients that write new keys through one address until they are stopped.
pub struct Load {
    client: Client,
    stopping: Arc<AtomicBool>,
    writers: JoinSet<Written>,
}

/// The outcomes of the writes.
#[derive(Debug, Default)]
pub struct Written {
    /// Keys whose writes were acknowledged.
    pub acknowledged: Vec<String>,
    /// The errors of all other writes.
    pub failures: Vec<Error>,
    /// The longest duration of a write.
    pub slowest: Duration,
}

impl Load {
    /// Starts this many clients, which write through the endpoint.
    pub fn start(endpoint: &str, clients: usize) -> Load {
        let client = Client::new(Config::new([endpoint.to_owned()])).unwrap();
        let stopping = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for writer in 0..clients {
            writers.spawn(write(client.clone(), writer, Arc::clone(&stopping)));
        }
        Load {
            client,
            stopping,
            writers,
        }
    }

    /// Stops the clients. Panics if an acknowledged key is missing.
    pub async fn stop(self) -> Written {
        self.stopping.store(true, Ordering::Relaxed);
        let mut all = Written::default();
        for written in self.writers.join_all().await {
            all.acknowledged.extend(written.acknowledged);
            all.failures.extend(written.failures);
            all.slowest = all.slowest.max(written.slowest);
        }
        let stored = self.client.range(RangeRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX.as_bytes()),
            keys_only: true,
            ..Default::default()
        });
        let stored: std::collections::HashSet<_> = stored
            .await
            .unwrap()
            .kvs
            .into_iter()
            .map(|kv| kv.key)
            .collect();
        let mut lost = all
            .acknowledged
            .iter()
            .filter(|key| !stored.contains(key.as_bytes()));
        assert_eq!(lost.next(), None, "an acknowledged write was lost");
        println!(
            "{} writes acknowledged, {} failed, the slowest took {} ms",
            all.acknowledged.len(),
            all.failures.len(),
            all.slowest.as_millis()
        );
        all
    }
}

async fn write(client: Client, writer: usize, stopping: Arc<AtomicBool>) -> Written {
    let mut written = Written::default();
    for number in 0.. {
        if stopping.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{PREFIX}{writer}/{number}");
        let began = Instant::now();
        match put(&client, key.as_str(), number.to_string()).await {
            Ok(_) => written.acknowledged.push(key),
            Err(error) => written.failures.push(error),
        }
        written.slowest = written.slowest.max(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    written
}
