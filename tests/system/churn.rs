//! Adds, removes, kills and wipes members under load, one change at a time, on real processes.
//!
//! `QUORATE_CHURN=500 cargo test --workspace --test system churn -- --nocapture` makes 500 changes.
//! `QUORATE_CHURN_SEED` repeats a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kv_client::{AutopilotMember, Client};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Cluster, Launcher, Wait, put_request};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// Number of changes by default.
const CHANGES: usize = 8;
/// Number of machines. At least three of them are running at any time.
const MACHINES: usize = 6;
const FOUNDERS: usize = 3;
/// Timeout for the cluster to settle after a change. This includes the removal of a dead member.
const REST_WITHIN: Duration = Duration::from_secs(90);
/// Timeout for a process to end.
const END_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for a write. It allows for elections on a busy machine, in a build without optimization.
const WRITTEN_WITHIN: Duration = Duration::from_secs(30);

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

struct Fleet {
    cluster: Cluster,
    client: Client,
}

impl Fleet {
    async fn found() -> Fleet {
        let flags = [
            "--leave-on-terminate",
            "--reap-after=8s",
            "--snapshot-count=200",
        ];
        let mut cluster = Launcher::new(MACHINES)
            .joining(FOUNDERS)
            .flags(flags)
            .prepare();
        for founder in &mut cluster.nodes[..FOUNDERS] {
            founder.start_again();
        }
        let mut fleet = Fleet {
            client: cluster.client(),
            cluster,
        };
        fleet.at_rest().await;
        fleet
    }

    /// Waits until the members are exactly the running nodes, all are healthy, and as many as
    /// possible are voters.
    async fn at_rest(&mut self) {
        let wait = Wait::new("the cluster settles", REST_WITHIN);
        while let Err(why) = self.is_at_rest().await {
            self.cluster.check();
            wait.pause(why).await.unwrap();
        }
    }

    async fn is_at_rest(&self) -> Result<(), String> {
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
        let named = |member: &AutopilotMember| (member.name.clone(), member.id.clone());
        let members: BTreeSet<(String, String)> = report.members.iter().map(named).collect();
        let learners = report
            .members
            .iter()
            .filter(|member| member.role == "learner")
            .count();
        let voters = report.members.len() - learners;
        // A learner remains one only if the number of voters would become even, or there are
        // already five.
        let all_vote = learners == 0 || voters == 5 || (learners == 1 && voters % 2 == 1);
        if report.healthy && members == expected && all_vote {
            Ok(())
        } else {
            Err(format!("{report:?}, expected {expected:?}"))
        }
    }

    /// The changes that do not cost the quorum.
    fn possible(&self) -> Vec<Change> {
        let running = self.cluster.running().len();
        let mut possible = vec![Change::Restart, Change::Wipe];
        if running < MACHINES {
            possible.extend([Change::Join, Change::Join]);
        }
        if running > FOUNDERS {
            possible.extend([Change::Remove, Change::Leave, Change::Die]);
        }
        possible
    }

    async fn make(&mut self, change: Change, at: usize) {
        match change {
            Change::Join => self.cluster.nodes[at].start_again(),
            Change::Remove => {
                let members = self.client.member_list(true).await.unwrap().members;
                let name = &self.cluster.members[at].name;
                let member = members.iter().find(|member| member.name == *name).unwrap();
                self.client.member_remove(member.id).await.unwrap();
                self.cluster.nodes[at].wait_for_exit(END_WITHIN).await;
                self.cluster.wipe(at);
            }
            // The node keeps its data directory, so that it can rejoin with it.
            Change::Leave => {
                let status = self.cluster.nodes[at].terminate(END_WITHIN).await;
                assert!(status.success(), "{status}");
            }
            Change::Restart => {
                self.cluster.nodes[at].kill();
                self.cluster.nodes[at].start_again();
            }
            Change::Wipe => {
                self.cluster.nodes[at].kill();
                self.cluster.wipe(at);
                self.cluster.nodes[at].start_again();
            }
            Change::Die => {
                self.cluster.nodes[at].kill();
                self.cluster.wipe(at);
            }
        }
    }
}

/// Writes keys one after the other, and counts those that were acknowledged.
struct Load {
    /// Locked to pause the writes.
    gate: Arc<Mutex<()>>,
    written: Arc<AtomicUsize>,
    longest: Arc<Mutex<Duration>>,
    stop: Arc<AtomicBool>,
    writer: JoinHandle<()>,
}

impl Load {
    fn start(client: Client) -> Load {
        let (gate, written, longest): (Arc<Mutex<()>>, Arc<AtomicUsize>, Arc<Mutex<Duration>>) =
            Default::default();
        let stop = Arc::new(AtomicBool::new(false));
        let writer = {
            let gate = gate.clone();
            let written = written.clone();
            let longest = longest.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let _going = gate.lock().await;
                    let key = format!("churn/{:08}", written.load(Ordering::Relaxed));
                    let request = put_request(key, vec![7_u8; 200]);
                    let began = Instant::now();
                    // A write with an unknown outcome can be repeated, because it writes the same
                    // value.
                    let writing = async { while client.put(request.clone()).await.is_err() {} };
                    let done = tokio::time::timeout(WRITTEN_WITHIN, writing).await;
                    done.expect("a write in time");
                    written.fetch_add(1, Ordering::Relaxed);
                    let mut longest = longest.lock().await;
                    *longest = longest.max(began.elapsed());
                }
            })
        };
        Load {
            gate,
            written,
            longest,
            stop,
            writer,
        }
    }

    /// The duration of the longest write since the last call.
    async fn gap(&self) -> Duration {
        std::mem::take(&mut *self.longest.lock().await)
    }

    async fn end(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        self.writer.await.unwrap();
        let written = self.written.load(Ordering::Relaxed);
        let request = RangeRequest {
            key: "churn/".into(),
            range_end: "churn0".into(),
            count_only: true,
            ..Default::default()
        };
        let found = client.range(request).await.unwrap().count;
        assert_eq!(found as usize, written, "acknowledged writes were lost");
        println!("{written} writes, none lost");
    }
}

fn from_environment<T: std::str::FromStr>(name: &str, default: T) -> T {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| {
        value.parse().unwrap_or_else(|_| panic!("{name}={value}"))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go_under_load() {
    let changes = from_environment("QUORATE_CHURN", CHANGES);
    let seed = from_environment("QUORATE_CHURN_SEED", rand::random());
    println!("{changes} changes, QUORATE_CHURN_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::found().await;
    let load = Load::start(fleet.client.clone());
    let mut gaps: BTreeMap<Change, Vec<Duration>> = BTreeMap::new();
    let began = Instant::now();
    for n in 0..changes {
        let possible = fleet.possible();
        let change = possible[random.random_range(0..possible.len())];
        let choice: Vec<usize> = (0..MACHINES)
            .filter(|i| fleet.cluster.nodes[*i].is_started() != (change == Change::Join))
            .collect();
        let at = choice[random.random_range(0..choice.len())];
        let started = Instant::now();
        fleet.make(change, at).await;
        fleet.at_rest().await;
        let gap = load.gap().await;
        println!(
            "{n}: {change:?} {}: {} ms without a write, {} ms to rest",
            fleet.cluster.members[at].name,
            gap.as_millis(),
            started.elapsed().as_millis()
        );
        gaps.entry(change).or_default().push(gap);
        let _silence = load.gate.lock().await;
        let hashes = fleet.cluster.hashes().await;
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }
    for (change, mut gaps) in gaps {
        gaps.sort();
        let median = gaps[gaps.len() / 2];
        let longest = gaps[gaps.len() - 1];
        println!(
            "{change:?}: {} times, time without a write: median {median:?}, maximum {longest:?}",
            gaps.len()
        );
    }
    println!("{changes} changes in {:?}", began.elapsed());
    load.end(&fleet.client).await;
}
