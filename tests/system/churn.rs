//! Adds, removes, kills and wipes members under load, one change at a time, on real processes.
//!
//! `QUORATE_CHURN=500 cargo test --workspace --test system churn -- --nocapture` makes 500 changes.
//! `QUORATE_CHURN_SEED` repeats a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kv_client::Client;
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Cluster, Launcher, Wait, put_request};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

const DEFAULT_CHANGE_COUNT: usize = 8;
/// At least three of the machines are running at any time.
const MACHINE_COUNT: usize = 6;
const INITIAL_MEMBER_COUNT: usize = 3;
/// Timeout for the cluster to settle after a change. This includes the removal of a dead member.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a process to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a write. It allows for elections on a busy machine, in a build without optimization.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A change to a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// A stopped machine is started.
    Join,
    /// A client removes a member.
    Remove,
    /// A node is shut down, and leaves the cluster.
    Leave,
    /// A node is killed and started again.
    Restart,
    /// A node is killed, and started again without its data.
    Wipe,
    /// A node is killed, and not started again.
    Die,
}

struct TestCluster {
    cluster: Cluster,
    client: Client,
}

impl TestCluster {
    async fn bootstrap() -> TestCluster {
        let flags = [
            "--leave-on-terminate",
            // The leader replaces or removes a member that has been unreachable for this long.
            "--reap-after=8s",
            "--snapshot-count=200",
        ];
        // With `joining`, the first nodes that start bootstrap the cluster, and later ones join it.
        let mut cluster = Launcher::new(MACHINE_COUNT)
            .joining(INITIAL_MEMBER_COUNT)
            .flags(flags)
            .prepare();
        for node in &mut cluster.nodes[..INITIAL_MEMBER_COUNT] {
            node.start_or_restart();
        }

        let mut fixture = TestCluster {
            client: cluster.client(),
            cluster,
        };
        fixture.wait_until_settled().await;
        fixture
    }

    /// Waits until the members are exactly the running nodes, all are healthy, and as many as
    /// possible are voters.
    async fn wait_until_settled(&mut self) {
        let wait = Wait::new("the cluster settles", SETTLE_TIMEOUT);
        while let Err(reason) = self.check_settled().await {
            self.cluster.assert_no_unexpected_exit();
            wait.pause(reason).await.unwrap();
        }
    }

    async fn check_settled(&self) -> Result<(), String> {
        let mut expected = BTreeSet::new();
        for i in self.cluster.running() {
            let member = &self.cluster.members[i];
            let status = self.client.status(&member.client_url).await;
            let header = status
                .map_err(|error| error.to_string())?
                .header
                .ok_or("no header")?;
            expected.insert((member.name.clone(), format!("{:x}", header.member_id)));
        }

        let report = self
            .client
            .autopilot()
            .await
            .map_err(|error| error.to_string())?;
        let members: BTreeSet<(String, String)> = report
            .members
            .iter()
            .map(|member| (member.name.clone(), member.id.clone()))
            .collect();
        let learners = report
            .members
            .iter()
            .filter(|member| member.role == "learner")
            .count();
        let voters = report.members.len() - learners;

        // A learner remains one only if the number of voters would become even, or there are
        // already five.
        let is_fully_promoted = learners == 0 || voters == 5 || (learners == 1 && voters % 2 == 1);
        if report.healthy && members == expected && is_fully_promoted {
            Ok(())
        } else {
            Err(format!("{report:?}, expected {expected:?}"))
        }
    }

    /// The changes that do not cost the quorum.
    fn possible_changes(&self) -> Vec<Change> {
        let running = self.cluster.running().len();
        let mut possible = vec![Change::Restart, Change::Wipe];
        if running < MACHINE_COUNT {
            // Listing it twice makes a join more likely, because three kinds of changes shrink the
            // cluster.
            possible.extend([Change::Join, Change::Join]);
        }
        if running > INITIAL_MEMBER_COUNT {
            possible.extend([Change::Remove, Change::Leave, Change::Die]);
        }
        possible
    }

    async fn apply_change(&mut self, change: Change, index: usize) {
        match change {
            Change::Join => self.cluster.nodes[index].start_or_restart(),
            Change::Remove => {
                let linearizable = true;
                let members = self.client.member_list(linearizable).await.unwrap().members;
                let name = &self.cluster.members[index].name;
                let member = members.iter().find(|member| member.name == *name).unwrap();
                self.client.member_remove(member.id).await.unwrap();
                self.cluster.nodes[index].wait_for_exit(EXIT_TIMEOUT).await;
                self.cluster.wipe(index);
            }
            // The node keeps its data directory, so that it can rejoin with it.
            Change::Leave => {
                let status = self.cluster.nodes[index].terminate(EXIT_TIMEOUT).await;
                assert!(status.success(), "{status}");
            }
            Change::Restart => {
                self.cluster.nodes[index].kill();
                self.cluster.nodes[index].start_or_restart();
            }
            Change::Wipe => {
                self.cluster.nodes[index].kill();
                self.cluster.wipe(index);
                self.cluster.nodes[index].start_or_restart();
            }
            Change::Die => {
                self.cluster.nodes[index].kill();
                self.cluster.wipe(index);
            }
        }
    }
}

/// Writes keys one after the other, and counts those that were acknowledged.
struct WriteLoad {
    /// Locked to pause the writes.
    pause_lock: Arc<Mutex<()>>,
    acknowledged_count: Arc<AtomicUsize>,
    longest_write: Arc<Mutex<Duration>>,
    stop: Arc<AtomicBool>,
    writer: JoinHandle<()>,
}

impl WriteLoad {
    fn start(client: Client) -> WriteLoad {
        let pause_lock = Arc::new(Mutex::new(()));
        let acknowledged_count = Arc::new(AtomicUsize::new(0));
        let longest_write = Arc::new(Mutex::new(Duration::ZERO));
        let stop = Arc::new(AtomicBool::new(false));

        let writer = {
            let pause_lock = pause_lock.clone();
            let acknowledged_count = acknowledged_count.clone();
            let longest_write = longest_write.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let _guard = pause_lock.lock().await;
                    let key = format!("churn/{:08}", acknowledged_count.load(Ordering::Relaxed));
                    let request = put_request(key, vec![7_u8; 200]);

                    let began = Instant::now();
                    // A write with an unknown outcome can be repeated, because it writes the same
                    // value.
                    let writing = async { while client.put(request.clone()).await.is_err() {} };
                    let result = tokio::time::timeout(WRITE_TIMEOUT, writing).await;
                    result.expect("a write in time");

                    acknowledged_count.fetch_add(1, Ordering::Relaxed);
                    let mut longest_write = longest_write.lock().await;
                    *longest_write = longest_write.max(began.elapsed());
                }
            })
        };

        WriteLoad {
            pause_lock,
            acknowledged_count,
            longest_write,
            stop,
            writer,
        }
    }

    /// The duration of the longest write since the last call.
    async fn take_longest_write(&self) -> Duration {
        std::mem::take(&mut *self.longest_write.lock().await)
    }

    async fn stop_and_verify(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        self.writer.await.unwrap();

        let written = self.acknowledged_count.load(Ordering::Relaxed);
        let request = RangeRequest {
            key: "churn/".into(),
            range_end: "churn0".into(),
            count_only: true,
            ..Default::default()
        };
        let stored = client.range(request).await.unwrap().count;
        assert_eq!(stored as usize, written, "acknowledged writes were lost");
        println!("{written} writes, none lost");
    }
}

fn env_or<T: std::str::FromStr>(name: &str, default: T) -> T {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| {
        value.parse().unwrap_or_else(|_| panic!("{name}={value}"))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_under_load_lose_no_writes() {
    let changes = env_or("QUORATE_CHURN", DEFAULT_CHANGE_COUNT);
    let seed = env_or("QUORATE_CHURN_SEED", rand::random());
    println!("{changes} changes, QUORATE_CHURN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fixture = TestCluster::bootstrap().await;
    let load = WriteLoad::start(fixture.client.clone());

    let mut longest_writes_by_change: BTreeMap<Change, Vec<Duration>> = BTreeMap::new();
    let test_start = Instant::now();
    for n in 0..changes {
        let possible = fixture.possible_changes();
        let change = possible[rng.random_range(0..possible.len())];
        let needs_running_node = change != Change::Join;
        let candidates: Vec<usize> = (0..MACHINE_COUNT)
            .filter(|i| fixture.cluster.nodes[*i].is_started() == needs_running_node)
            .collect();
        let index = candidates[rng.random_range(0..candidates.len())];

        let change_start = Instant::now();
        fixture.apply_change(change, index).await;
        fixture.wait_until_settled().await;
        let longest_write = load.take_longest_write().await;
        println!(
            "{n}: {change:?} {}: {} ms without a write, {} ms to rest",
            fixture.cluster.members[index].name,
            longest_write.as_millis(),
            change_start.elapsed().as_millis()
        );
        longest_writes_by_change
            .entry(change)
            .or_default()
            .push(longest_write);

        // All nodes must have the same data.
        let _pause_guard = load.pause_lock.lock().await;
        let hashes = fixture.cluster.hashes().await;
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }

    for (change, mut durations) in longest_writes_by_change {
        durations.sort();
        let median = durations[durations.len() / 2];
        let longest_write = durations[durations.len() - 1];
        println!(
            "{change:?}: {} times, time without a write: median {median:?}, maximum {longest_write:?}",
            durations.len()
        );
    }

    println!("{changes} changes in {:?}", test_start.elapsed());
    load.stop_and_verify(&fixture.client).await;
}
