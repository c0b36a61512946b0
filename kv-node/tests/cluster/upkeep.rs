//! Maintenance: space alarms, auto-compaction, purging the log, and a leader whose disk hangs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use kv_node::{Retention, Schedule};

use super::*;

/// A few large entries, too few to trigger a snapshot by their number.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_takes_too_much_is_purged_but_for_its_end() {
    const VALUE_BYTES: usize = 100_000;
    const LOG_BYTES_MAX: u64 = 8 << 20;
    let root = tempfile::tempdir().unwrap();
    let machines = [Machine::new(root.path(), "n0")];
    let config = Config {
        snapshot_count: 1_000_000,
        log_bytes_max: LOG_BYTES_MAX,
        ..machines[0].config("n0", static_list(&machines))
    };
    let small = |options| kv_wal::Options {
        segment_bytes: 1 << 20,
        max_record_bytes: 512 << 10,
        ..options
    };
    let start = || start_with_log(config.clone(), small);
    let up = start().await;
    let value = "v".repeat(VALUE_BYTES);
    for i in 0..200 {
        up.put(&format!("k{i}"), &value).await;
    }
    until("the log is small", || {
        up.node.wal().stats().disk_bytes <= LOG_BYTES_MAX
    })
    .await;
    let kept = up.node.wal().stats().entries;
    assert!(
        kept * VALUE_BYTES as u64 >= LOG_BYTES_MAX / 4,
        "only {kept} entries are left for followers"
    );
    up.stop().await;
    let up = start().await;
    for i in [0, 199] {
        assert_eq!(up.get(&format!("k{i}")).await.unwrap(), value);
    }
    up.stop().await;
}

async fn start_with_log(
    config: Config,
    change: impl Fn(kv_wal::Options) -> kv_wal::Options + Send + Sync + 'static,
) -> Up {
    let real = Env::real();
    let open = real.log.clone();
    let env = Env {
        log: Arc::new(move |dir, options| open(dir, change(options))),
        ..real
    };
    start_in(env, config).await
}

/// A failed disk may never respond again. A quorum does not need the leader's own log, but waiting
/// entries would fill the leader's memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_stands_still_hands_over() {
    let root = tempfile::tempdir().unwrap();
    let machines = ["n0", "n1", "n2"].map(|name| Machine::new(root.path(), name));
    let list = static_list(&machines);
    let stuck = [(); 3].map(|()| Arc::new(AtomicBool::new(false)));
    let starting = machines
        .iter()
        .zip(&stuck)
        .enumerate()
        .map(|(i, (machine, stuck))| {
            let stuck = stuck.clone();
            // The leader transfers leadership after three election timeouts. Values below a second
            // do not shorten that.
            let config = Config {
                election_timeout_ms: 1000,
                ..machine.config(&format!("n{i}"), list.clone())
            };
            start_with_log(config, move |options| {
                let stuck = stuck.clone();
                let observe = options.on_sync.clone();
                let on_sync = move |took| {
                    while stuck.load(Ordering::SeqCst) {
                        thread::sleep(Duration::from_millis(5));
                    }
                    observe.iter().for_each(|observe| observe(took));
                };
                kv_wal::Options {
                    on_sync: Some(Arc::new(on_sync)),
                    ..options
                }
            })
        });
    let nodes = futures::future::join_all(starting).await;
    let leader = until_leader(&nodes).await;
    let follower = &nodes[(leader + 1) % 3];
    let standstill = Standstill::of(&stuck[leader]);
    follower.put("k", "the others have it").await;
    until("another node leads", || {
        nodes
            .iter()
            .enumerate()
            .any(|(i, up)| i != leader && up.leads())
    })
    .await;
    follower.put("k", "and go on").await;
    drop(standstill);
    assert_eq!(nodes[leader].get("k").await.unwrap(), "and go on");
    stop_all(nodes).await;
}

/// Stops a disk until it is dropped. A failed test could otherwise never close its log.
struct Standstill<'a>(&'a AtomicBool);

impl Standstill<'_> {
    fn of(is_stuck: &AtomicBool) -> Standstill<'_> {
        is_stuck.store(true, Ordering::SeqCst);
        Standstill(is_stuck)
    }
}

impl Drop for Standstill<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

async fn alone(root: &Path, change: impl FnOnce(&mut Config)) -> Up {
    let machines = [Machine::new(root, "n0")];
    let mut config = machines[0].config("n0", static_list(&machines));
    change(&mut config);
    start(config).await
}

/// The command fails once. It must then run again, with the same backup.
#[tokio::test(flavor = "multi_thread")]
async fn backups_are_saved_on_schedule() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("backups");
    let copies = root.path().join("copies");
    // The node may be stopped while it copies a backup.
    let command = format!(
        "mkdir {0} || (cp \"$QUORATE_BACKUP\" {0}/new && mv {0}/new {0}/$(basename \"$QUORATE_BACKUP\")); ls {0}/*.db",
        copies.display()
    );
    std::fs::create_dir(&dir).unwrap();
    let schedule = Schedule {
        dir: dir.clone(),
        interval: Duration::from_secs(1),
        kept: 2,
        command: Some(command),
    };
    let up = alone(root.path(), |config| config.backups = Some(schedule)).await;
    let files = |dir: &Path| -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(dir) else {
            return Vec::new();
        };
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name.ends_with(".db")).collect();
        names.sort();
        names
    };
    for number in 1..=4 {
        up.put("k", &number.to_string()).await;
        until("a copy", || files(&copies).len() >= number).await;
    }
    until("the first one is deleted", || {
        !files(&dir).contains(&files(&copies)[0])
    })
    .await;
    up.stop().await;
    assert!(files(&dir).len() >= 2);
    for name in files(&copies) {
        let backup = std::fs::read(copies.join(&name)).unwrap();
        assert!(backup.windows(4).any(|part| part == b"meta"), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_raises_an_alarm_that_clears_automatically() {
    let root = tempfile::tempdir().unwrap();
    let up = alone(root.path(), |config| config.quota_bytes = 100_000).await;
    let large = "v".repeat(60_000);
    up.put("a", &large).await;
    up.put("b", &large).await;
    let used_bytes = up.node.status().db_used_bytes;
    assert!(
        used_bytes >= 120_000,
        "{used_bytes} must not depend on compression"
    );
    until("the alarm is raised", || !up.node.alarms().is_empty()).await;
    let put = Command::Put(Put {
        key: "c".into(),
        ..Put::default()
    });
    // The write is rejected either by the leader or because of the alarm.
    let refused = up.node.propose(put, Instant::now() + DEADLINE).await;
    let is_no_space = match refused {
        Err(error) => error == kv_node::ProposeError::NoSpace,
        Ok(outcome) => outcome.result == Err(kv_core::Error::NoSpace),
    };
    assert!(is_no_space);
    for command in [
        Command::DeleteRange(kv_core::DeleteRange {
            key: "a".into(),
            ..Default::default()
        }),
        Command::Compact(kv_core::Compact { revision: 4 }),
    ] {
        let outcome = up
            .node
            .propose(command, Instant::now() + DEADLINE)
            .await
            .unwrap();
        outcome.result.unwrap();
    }
    until("the alarm is cleared", || up.node.alarms().is_empty()).await;
    up.put("c", "there is room").await;
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_compacted_automatically() {
    let root = tempfile::tempdir().unwrap();
    let period = Retention::Period(Duration::from_millis(500));
    let up = alone(root.path(), |config| config.retention = Some(period)).await;
    up.put("a", "1").await;
    let began = up.node.store().revision();
    until("old revisions are compacted", || {
        up.node.store().compacted() >= began
    })
    .await;
    up.put("a", "2").await;
    assert_eq!(up.get("a").await.unwrap(), "2");
    up.stop().await;
}
