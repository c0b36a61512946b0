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
async fn oversized_log_is_purged_except_for_its_tail() {
    const VALUE_BYTES: usize = 100_000;
    const LOG_BYTES_MAX: u64 = 8 << 20;
    let root = tempfile::tempdir().unwrap();
    let machines = [Machine::new(root.path(), "n0")];
    let settings = Settings {
        snapshot_count: 1_000_000,
        log_bytes_max: LOG_BYTES_MAX,
        ..machines[0].settings("n0", static_bootstrap(&machines))
    };
    let small_segments = |options| kv_wal::Options {
        segment_bytes: 1 << 20,
        max_record_bytes: 512 << 10,
        ..options
    };
    let start = || start_with_log_options(settings.clone(), small_segments);

    let test_node = start().await;
    let value = "v".repeat(VALUE_BYTES);
    // These 20 MB exceed `LOG_BYTES_MAX`, with far fewer entries than `snapshot_count`.
    for i in 0..200 {
        test_node.put(&format!("k{i}"), &value).await;
    }

    wait_until("the log is small", || {
        test_node.node.wal().stats().disk_bytes <= LOG_BYTES_MAX
    })
    .await;
    let kept_entries = test_node.node.wal().stats().entries;
    assert!(
        kept_entries * VALUE_BYTES as u64 >= LOG_BYTES_MAX / 4,
        "only {kept_entries} entries are left for followers"
    );

    // A restart loses neither the first key, whose entry was purged, nor the last one.
    test_node.stop().await;
    let test_node = start().await;
    for i in [0, 199] {
        assert_eq!(test_node.get(&format!("k{i}")).await.unwrap(), value);
    }
    test_node.stop().await;
}

/// Starts a node whose log is opened with options that `adjust` has changed.
async fn start_with_log_options(
    settings: Settings,
    adjust: impl Fn(kv_wal::Options) -> kv_wal::Options + Send + Sync + 'static,
) -> TestNode {
    let real_env = Env::real();
    let open_log = real_env.log.clone();
    let env = Env {
        log: Arc::new(move |dir, options| open_log(dir, adjust(options))),
        ..real_env
    };
    start_with_env(env, settings).await
}

/// A failed disk may never respond again. A quorum does not need the leader's own log, but waiting
/// entries would fill the leader's memory.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_stalled_disk_transfers_leadership() {
    let root = tempfile::tempdir().unwrap();
    let machines = ["n0", "n1", "n2"].map(|name| Machine::new(root.path(), name));
    let bootstrap = static_bootstrap(&machines);
    let stalled = [(); 3].map(|()| Arc::new(AtomicBool::new(false)));
    let starting = machines
        .iter()
        .zip(&stalled)
        .enumerate()
        .map(|(i, (machine, stalled))| {
            let stalled = stalled.clone();
            // The leader transfers leadership once its disk has stalled for three election
            // timeouts. A timeout below one second would not shorten that wait.
            let settings = Settings {
                election_timeout_ms: 1000,
                ..machine.settings(&format!("n{i}"), bootstrap.clone())
            };
            start_with_log_options(settings, move |options| {
                let stalled = stalled.clone();
                let original_on_sync = options.on_sync.clone();
                // The log calls this hook after each sync, so blocking here imitates a hung disk.
                let on_sync = move |duration| {
                    while stalled.load(Ordering::SeqCst) {
                        thread::sleep(Duration::from_millis(5));
                    }
                    if let Some(original_on_sync) = &original_on_sync {
                        original_on_sync(duration);
                    }
                };
                kv_wal::Options {
                    on_sync: Some(Arc::new(on_sync)),
                    ..options
                }
            })
        });
    let nodes = futures::future::join_all(starting).await;

    let leader = wait_for_leader(&nodes).await;
    let follower = &nodes[(leader + 1) % 3];
    let stall = DiskStall::new(&stalled[leader]);
    follower.put("k", "the others have it").await;
    wait_until("another node leads", || {
        nodes
            .iter()
            .enumerate()
            .any(|(i, test_node)| i != leader && test_node.is_leader())
    })
    .await;

    follower.put("k", "and go on").await;
    drop(stall);
    assert_eq!(nodes[leader].get("k").await.unwrap(), "and go on");
    stop_all(nodes).await;
}

/// Stalls a disk until this guard is dropped. Without a guard, a test that panics could never close
/// its log.
struct DiskStall<'a>(&'a AtomicBool);

impl DiskStall<'_> {
    fn new(is_stalled: &AtomicBool) -> DiskStall<'_> {
        is_stalled.store(true, Ordering::SeqCst);
        DiskStall(is_stalled)
    }
}

impl Drop for DiskStall<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

async fn start_single_node(root: &Path, adjust: impl FnOnce(&mut Settings)) -> TestNode {
    let machines = [Machine::new(root, "n0")];
    let mut settings = machines[0].settings("n0", static_bootstrap(&machines));
    adjust(&mut settings);
    start(settings).await
}

/// The node runs a shell command after each backup, here to copy it. The first run fails on
/// purpose, because it only creates the target directory and `ls` finds no file. The node must then
/// run the command again, with the same backup.
#[tokio::test(flavor = "multi_thread")]
async fn backups_are_saved_on_schedule() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("backups");
    let copies = root.path().join("copies");
    // The copy gets its final name only when it is complete, because the node may be stopped while
    // the command runs.
    let command = format!(
        "mkdir {0} || (cp \"$QUORATE_BACKUP\" {0}/new && mv {0}/new {0}/$(basename \"$QUORATE_BACKUP\")); ls {0}/*.db",
        copies.display()
    );

    std::fs::create_dir(&dir).unwrap();
    let retained_backups = 2;
    let schedule = Schedule {
        dir: dir.clone(),
        interval: Duration::from_secs(1),
        kept: retained_backups,
        command: Some(command),
    };
    let test_node =
        start_single_node(root.path(), |settings| settings.backups = Some(schedule)).await;

    let list_backups = |dir: &Path| -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(dir) else {
            return Vec::new();
        };
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name.ends_with(".db")).collect();
        names.sort();
        names
    };

    for number in 1..=4 {
        test_node.put("k", &number.to_string()).await;
        wait_until("a copy", || list_backups(&copies).len() >= number).await;
    }
    wait_until("the first one is deleted", || {
        !list_backups(&dir).contains(&list_backups(&copies)[0])
    })
    .await;
    test_node.stop().await;

    assert!(list_backups(&dir).len() >= 2);
    for name in list_backups(&copies) {
        let backup = std::fs::read(copies.join(&name)).unwrap();
        // Every backup has the format of etcd's database, which contains a bucket named `meta`.
        assert!(backup.windows(4).any(|part| part == b"meta"), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_raises_an_alarm_that_clears_automatically() {
    let root = tempfile::tempdir().unwrap();
    let test_node = start_single_node(root.path(), |settings| settings.quota_bytes = 100_000).await;
    let large = "v".repeat(60_000);
    test_node.put("a", &large).await;
    test_node.put("b", &large).await;
    let used_bytes = test_node.node.status().db_used_bytes;
    assert!(
        used_bytes >= 120_000,
        "{used_bytes} must not depend on compression"
    );
    wait_until("the alarm is raised", || {
        !test_node.node.alarms().is_empty()
    })
    .await;

    let put = Command::Put(Put {
        key: "c".into(),
        ..Put::default()
    });
    // The write is rejected either by the leader or because of the alarm.
    let result = test_node
        .node
        .propose(put, Instant::now() + TEST_TIMEOUT)
        .await;
    let is_no_space = match result {
        Err(error) => error == kv_node::ProposeError::NoSpace,
        Ok(outcome) => outcome.result == Err(kv_core::Error::NoSpace),
    };
    assert!(is_no_space);

    // Free space: the deletion is revision 4, and the compaction removes the deleted value.
    for command in [
        Command::DeleteRange(kv_core::DeleteRange {
            key: "a".into(),
            ..Default::default()
        }),
        Command::Compact(kv_core::Compact { revision: 4 }),
    ] {
        let outcome = test_node
            .node
            .propose(command, Instant::now() + TEST_TIMEOUT)
            .await
            .unwrap();
        outcome.result.unwrap();
    }

    wait_until("the alarm is cleared", || {
        test_node.node.alarms().is_empty()
    })
    .await;
    test_node.put("c", "there is room").await;
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_compacted_automatically() {
    let root = tempfile::tempdir().unwrap();
    let period = Retention::Period(Duration::from_millis(500));
    let test_node =
        start_single_node(root.path(), |settings| settings.retention = Some(period)).await;

    test_node.put("a", "1").await;
    let first_revision = test_node.node.store().revision();
    wait_until("old revisions are compacted", || {
        test_node.node.store().compacted() >= first_revision
    })
    .await;
    test_node.put("a", "2").await;
    assert_eq!(test_node.get("a").await.unwrap(), "2");
    test_node.stop().await;
}
