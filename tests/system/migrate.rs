//! Migrates a running etcd to Quorate while a client keeps writing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Config, Credentials, Error};
use kv_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use quorate_harness::{DEADLINE, Execute, Process, eventually, put, quorate};
use quorate_oracle as oracle;

use crate::etcdctl::{populate, target::Target};

/// etcd's errors once it rejects writes.
const STOPPED: [&str; 2] = [
    "etcdserver: mvcc: database space exceeded",
    "etcdserver: corrupt cluster",
];
/// How many writes the new cluster must accept.
const WRITES_AFTER: usize = 20;

fn client(target: &Target, user: &str) -> Client {
    let credentials = Some(Credentials::new(user, None));
    let config = Config::new([target.endpoint()]);
    Client::new(Config {
        credentials,
        ..config
    })
    .unwrap()
}

/// Writes to etcd until it rejects that, and then to the new cluster. Returns the revision of each
/// acknowledged write by its number, and how many of them went to etcd.
async fn write(etcd: Client, new: Client, is_over: &AtomicBool) -> (Vec<i64>, usize) {
    let mut revisions = Vec::new();
    loop {
        match put(&etcd, "written", revisions.len().to_string()).await {
            Ok(revision) => revisions.push(revision),
            Err(Error::Rejected { message, .. }) if STOPPED.contains(&&*message) => break,
            Err(error) => panic!("{error}"),
        }
    }
    let moved = revisions.len();
    while !is_over.load(Ordering::SeqCst) || revisions.len() < moved + WRITES_AFTER {
        match put(&new, "written", revisions.len().to_string()).await {
            Ok(revision) => revisions.push(revision),
            Err(Error::Rejected { message, .. }) if message.contains("is a standby") => {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    (revisions, moved)
}

fn migrate(etcd: &Target, new: &Target) -> Vec<String> {
    let args = [
        "migrate",
        "--user",
        "root:secret",
        "--from",
        &etcd.endpoint(),
        "--endpoints",
        &new.endpoint(),
    ];
    args.map(str::to_owned).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_etcd_is_replaced_without_losing_a_write() {
    if !oracle::is_installed() {
        return;
    }
    let (etcd, new) = tokio::join!(Target::start_etcd(1), Target::start_nodes(3));
    let etcd = populate(etcd).await;
    let old_client = client(&etcd, "root:secret");
    let new_client = client(&new, "root:secret");
    let filled = old_client
        .range(all(0))
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;
    let is_over = &AtomicBool::new(false);
    let moving = async {
        let dir = tempfile::tempdir().unwrap();
        // The first attempt is interrupted while it follows etcd.
        let mut first = Process::start("migrate", dir.path(), migrate(&etcd, &new));
        eventually("following", || async {
            let standby = new_client
                .standby()
                .await
                .map_err(|error| error.to_string())?;
            let is_following =
                standby.source.is_some() && standby.revision > standby.backup_revision;
            is_following.then_some(()).ok_or(format!("{standby:?}"))
        })
        .await;
        first.kill();
        let refused = client(&new, "root:secret").range(all(0)).await.unwrap_err();
        assert!(refused.to_string().contains("is a standby"), "{refused}");

        let with = async |flag: &str| {
            quorate()
                .args(migrate(&etcd, &new))
                .arg(flag)
                .run_async()
                .await
        };
        with("--abandon").await.assert_success();
        // The second one follows etcd until a third one has moved the clients.
        let mut second = Process::start("second", dir.path(), migrate(&etcd, &new));
        second.until_logged("Following etcd").await;
        let compaction = CompactionRequest {
            revision: filled,
            physical: false,
        };
        old_client.compact(compaction).await.unwrap();
        eventually("the copy is compacted as well", || async {
            let before = RangeRequest {
                serializable: true,
                ..all(filled - 1)
            };
            match new_client.range(before).await {
                Err(error) if error.to_string().contains("has been compacted") => Ok(()),
                other => Err(format!("{:?}", other.map(|read| read.count))),
            }
        })
        .await;
        let moved = with("--cutover").await;
        is_over.store(true, Ordering::SeqCst);
        assert!(moved.status.success(), "{moved:?}");
        println!("{}", String::from_utf8_lossy(&moved.stdout));
        let ended = second.wait_for_exit(DEADLINE).await;
        assert!(ended.success(), "{}", second.log());
    };
    let ((revisions, moved), ()) = tokio::join!(
        write(old_client.clone(), new_client.clone(), is_over),
        moving
    );

    // Every acknowledged write is there, at its revision, and none is missing in between.
    let first = revisions[0];
    let expected: Vec<i64> = (first..).take(revisions.len()).collect();
    assert_eq!(revisions, expected, "{moved} writes went to etcd");
    for (number, &revision) in revisions.iter().enumerate().step_by(7) {
        assert_eq!(value(&new_client, revision).await, number.to_string());
    }
    let last = revisions[moved - 1];
    let [before, after] = [&old_client, &new_client].map(|client| client.range(all(last)));
    assert_eq!(before.await.unwrap().kvs, after.await.unwrap().kvs);
    let [before, after] = [&old_client, &new_client].map(Client::lease_leases);
    assert_eq!(before.await.unwrap().leases, after.await.unwrap().leases);

    // Users keep their passwords and permissions.
    let ann = client(&new, "ann:pass");
    let get = |key: &'static str| RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    assert_eq!(ann.range(get("a")).await.unwrap().count, 1);
    assert!(ann.range(get("large")).await.is_err());
}

/// If etcd has compacted exactly what was deleted since the interruption, some releases leave out
/// the deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_was_deleted_during_an_interruption_does_not_come_back() {
    if !oracle::is_installed() {
        return;
    }
    let (etcd, new) = tokio::join!(Target::start_etcd(1), Target::start_nodes(1));
    let old_client = client(&etcd, "root:secret");
    let new_client = client(&new, "root:secret");
    put(&old_client, "deleted", "").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut first = Process::start("migrate", dir.path(), migrate(&etcd, &new));
    first.until_logged("Following etcd").await;
    first.kill();

    let deletion = DeleteRangeRequest {
        key: "deleted".into(),
        ..DeleteRangeRequest::default()
    };
    let revision = old_client
        .delete_range(deletion)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    old_client.compact(compaction).await.unwrap();
    put(&old_client, "later", "").await.unwrap();
    let moved = quorate()
        .args(migrate(&etcd, &new))
        .arg("--cutover")
        .run_async()
        .await;
    if moved.status.success() {
        let keys = new_client.range(all(0)).await.unwrap().kvs;
        assert_eq!(keys.len(), 1, "{keys:?}");
    } else {
        let error = String::from_utf8_lossy(&moved.stderr);
        assert!(error.contains("has compacted the history"), "{error}");
    }
}

fn all(revision: i64) -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..RangeRequest::default()
    }
}

async fn value(client: &Client, revision: i64) -> Bytes {
    let request = RangeRequest {
        key: "written".into(),
        revision,
        ..RangeRequest::default()
    };
    client.range(request).await.unwrap().kvs.remove(0).value
}
