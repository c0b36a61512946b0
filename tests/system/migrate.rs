//! Migrates a running etcd to Quorate while a client keeps writing.
//!
//! Until the *cutover*, the new cluster is a *standby*: it copies etcd's changes, and rejects
//! writes and linearizable reads. A `Target` is a running cluster of either kind.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Config, Credentials, Error};
use kv_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use quorate_harness::{DEADLINE, Execute, Process, eventually, put, quorate};
use quorate_oracle as real_etcd;

use crate::etcdctl::{populate, target::Target};

/// The cutover stops etcd's writes by raising an alarm, after which they fail with these errors.
const WRITES_REJECTED_ERRORS: [&str; 2] = [
    "etcdserver: mvcc: database space exceeded",
    "etcdserver: corrupt cluster",
];
/// How many writes the new cluster must accept.
const WRITES_AFTER_CUTOVER: usize = 20;
const CURRENT_REVISION: i64 = 0;

fn connect(target: &Target, user_and_password: &str) -> Client {
    let separate_password = None;
    let credentials = Some(Credentials::new(user_and_password, separate_password));
    let config = Config::new([target.endpoint()]);
    Client::new(Config {
        credentials,
        ..config
    })
    .unwrap()
}

/// Writes the values 0, 1, 2, ... to etcd until it rejects writes, and then to the new cluster.
/// Returns the revisions of the acknowledged writes in order, and how many of them went to etcd.
async fn write_across_cutover(
    etcd: Client,
    destination: Client,
    is_cutover_finished: &AtomicBool,
) -> (Vec<i64>, usize) {
    let mut revisions = Vec::new();
    loop {
        match put(&etcd, "written", revisions.len().to_string()).await {
            Ok(revision) => revisions.push(revision),
            Err(Error::Rejected { message, .. }) if WRITES_REJECTED_ERRORS.contains(&&*message) => {
                break;
            }
            Err(error) => panic!("{error}"),
        }
    }

    let etcd_writes = revisions.len();
    while !is_cutover_finished.load(Ordering::SeqCst)
        || revisions.len() < etcd_writes + WRITES_AFTER_CUTOVER
    {
        match put(&destination, "written", revisions.len().to_string()).await {
            Ok(revision) => revisions.push(revision),
            Err(Error::Rejected { message, .. }) if message.contains("is a standby") => {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    (revisions, etcd_writes)
}

fn migrate_args(etcd: &Target, destination: &Target) -> Vec<String> {
    let args = [
        "migrate",
        "--user",
        "root:secret",
        "--from",
        &etcd.endpoint(),
        "--endpoints",
        &destination.endpoint(),
    ];
    args.map(str::to_owned).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_etcd_is_replaced_without_losing_a_write() {
    if !real_etcd::is_installed() {
        return;
    }

    let (etcd, destination) = tokio::join!(Target::start_etcd(1), Target::start_nodes(3));
    // Creates keys with a history, leases, users and roles.
    let etcd = populate(etcd).await;
    let etcd_client = connect(&etcd, "root:secret");
    let destination_client = connect(&destination, "root:secret");
    let populated_revision = etcd_client
        .range(all_keys_request(CURRENT_REVISION))
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;

    let is_cutover_finished = &AtomicBool::new(false);
    let migration = async {
        let dir = tempfile::tempdir().unwrap();
        // The first attempt is interrupted while it follows etcd.
        let mut first_attempt =
            Process::start("migrate", dir.path(), migrate_args(&etcd, &destination));
        eventually("following", || async {
            let standby = destination_client
                .standby()
                .await
                .map_err(|error| error.to_string())?;
            // The standby begins with a backup of etcd. A later revision comes from following etcd.
            let is_following =
                standby.source.is_some() && standby.revision > standby.backup_revision;
            if is_following {
                Ok(())
            } else {
                Err(format!("{standby:?}"))
            }
        })
        .await;
        first_attempt.kill();
        let error = connect(&destination, "root:secret")
            .range(all_keys_request(CURRENT_REVISION))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("is a standby"), "{error}");

        let migrate_with = async |flag: &str| {
            quorate()
                .args(migrate_args(&etcd, &destination))
                .arg(flag)
                .run_async()
                .await
        };
        // `--abandon` lets etcd accept writes again after an interrupted cutover.
        migrate_with("--abandon").await.assert_success();

        // The second attempt follows etcd until another command has performed the cutover.
        let mut second_attempt =
            Process::start("second", dir.path(), migrate_args(&etcd, &destination));
        second_attempt.wait_until_logged("Following etcd").await;

        // A compaction of etcd must reach the standby.
        let compaction = CompactionRequest {
            revision: populated_revision,
            physical: false,
        };
        etcd_client.compact(compaction).await.unwrap();
        eventually("the copy is compacted as well", || async {
            let compacted_read = RangeRequest {
                serializable: true,
                ..all_keys_request(populated_revision - 1)
            };
            match destination_client.range(compacted_read).await {
                Err(error) if error.to_string().contains("has been compacted") => Ok(()),
                other => Err(format!("{:?}", other.map(|read| read.count))),
            }
        })
        .await;

        let cutover = migrate_with("--cutover").await;
        is_cutover_finished.store(true, Ordering::SeqCst);
        assert!(cutover.status.success(), "{cutover:?}");
        println!("{}", String::from_utf8_lossy(&cutover.stdout));
        let status = second_attempt.wait_for_exit(DEADLINE).await;
        assert!(status.success(), "{}", second_attempt.log());
    };
    let ((revisions, etcd_writes), ()) = tokio::join!(
        write_across_cutover(
            etcd_client.clone(),
            destination_client.clone(),
            is_cutover_finished
        ),
        migration
    );

    // The acknowledged writes have consecutive revisions across the cutover. Every seventh one is
    // read back at its revision.
    let first_revision = revisions[0];
    let expected: Vec<i64> = (first_revision..).take(revisions.len()).collect();
    assert_eq!(revisions, expected, "{etcd_writes} writes went to etcd");
    for (number, &revision) in revisions.iter().enumerate().step_by(7) {
        assert_eq!(
            read_value_at(&destination_client, revision).await,
            number.to_string()
        );
    }

    // At etcd's last revision, both clusters have the same keys. They also have the same leases.
    let last_etcd_revision = revisions[etcd_writes - 1];
    let [in_etcd, in_destination] = [&etcd_client, &destination_client]
        .map(|client| client.range(all_keys_request(last_etcd_revision)));
    assert_eq!(
        in_etcd.await.unwrap().kvs,
        in_destination.await.unwrap().kvs
    );
    let [in_etcd, in_destination] = [&etcd_client, &destination_client].map(Client::lease_leases);
    assert_eq!(
        in_etcd.await.unwrap().leases,
        in_destination.await.unwrap().leases
    );

    // Users keep their passwords and permissions. `populate` lets Ann read `a`, but not `large`.
    let ann = connect(&destination, "ann:pass");
    let get = |key: &'static str| RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    assert_eq!(ann.range(get("a")).await.unwrap().count, 1);
    assert!(ann.range(get("large")).await.is_err());
}

/// If etcd is compacted at the revision of a deletion, some of its releases omit that deletion from
/// watches. The migration must then either copy the deletion or fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_was_deleted_during_an_interruption_does_not_come_back() {
    if !real_etcd::is_installed() {
        return;
    }

    let (etcd, destination) = tokio::join!(Target::start_etcd(1), Target::start_nodes(1));
    let etcd_client = connect(&etcd, "root:secret");
    let destination_client = connect(&destination, "root:secret");
    put(&etcd_client, "deleted", "").await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut first_attempt =
        Process::start("migrate", dir.path(), migrate_args(&etcd, &destination));
    first_attempt.wait_until_logged("Following etcd").await;
    first_attempt.kill();

    let deletion = DeleteRangeRequest {
        key: "deleted".into(),
        ..DeleteRangeRequest::default()
    };
    let revision = etcd_client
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
    etcd_client.compact(compaction).await.unwrap();
    put(&etcd_client, "later", "").await.unwrap();

    let cutover = quorate()
        .args(migrate_args(&etcd, &destination))
        .arg("--cutover")
        .run_async()
        .await;
    if cutover.status.success() {
        let keys = destination_client
            .range(all_keys_request(CURRENT_REVISION))
            .await
            .unwrap()
            .kvs;
        assert_eq!(keys.len(), 1, "{keys:?}");
    } else {
        let error = String::from_utf8_lossy(&cutover.stderr);
        assert!(error.contains("has compacted the history"), "{error}");
    }
}

fn all_keys_request(revision: i64) -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..RangeRequest::default()
    }
}

async fn read_value_at(client: &Client, revision: i64) -> Bytes {
    let request = RangeRequest {
        key: "written".into(),
        revision,
        ..RangeRequest::default()
    };
    client.range(request).await.unwrap().kvs.remove(0).value
}
