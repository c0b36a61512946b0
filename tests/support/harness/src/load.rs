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
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// Clients that write new keys through one address until they are stopped.
pub struct Load {
    client: Client,
    stopping: Arc<AtomicBool>,
    writers: JoinSet<WriteOutcomes>,
}

/// The outcomes of the writes.
#[derive(Debug, Default)]
pub struct WriteOutcomes {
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
            writers.spawn(write_until_stopped(
                client.clone(),
                writer,
                Arc::clone(&stopping),
            ));
        }
        Load {
            client,
            stopping,
            writers,
        }
    }

    /// Stops the clients. Panics if an acknowledged key is missing.
    pub async fn stop(self) -> WriteOutcomes {
        self.stopping.store(true, Ordering::Relaxed);
        let mut total = WriteOutcomes::default();
        for outcomes in self.writers.join_all().await {
            total.acknowledged.extend(outcomes.acknowledged);
            total.failures.extend(outcomes.failures);
            total.slowest = total.slowest.max(outcomes.slowest);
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
        let mut lost = total
            .acknowledged
            .iter()
            .filter(|key| !stored.contains(key.as_bytes()));
        assert_eq!(lost.next(), None, "an acknowledged write was lost");

        println!(
            "{} writes acknowledged, {} failed, the slowest took {} ms",
            total.acknowledged.len(),
            total.failures.len(),
            total.slowest.as_millis()
        );
        total
    }
}

async fn write_until_stopped(
    client: Client,
    writer: usize,
    stopping: Arc<AtomicBool>,
) -> WriteOutcomes {
    let mut outcomes = WriteOutcomes::default();
    for number in 0.. {
        if stopping.load(Ordering::Relaxed) {
            break;
        }

        let key = format!("{PREFIX}{writer}/{number}");
        let started = Instant::now();
        match put(&client, key.as_str(), number.to_string()).await {
            Ok(_) => outcomes.acknowledged.push(key),
            Err(error) => outcomes.failures.push(error),
        }
        outcomes.slowest = outcomes.slowest.max(started.elapsed());
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    outcomes
}
