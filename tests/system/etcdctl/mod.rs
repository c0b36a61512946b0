//! Checks that all subcommands of etcdctl have the same output with Quorate as with etcd.
//!
//! Each script in this directory runs against a new etcd, a new node (or three), and the same
//! behind a balancer. The transcripts must be equal, except for IDs, times, sizes and hashes, which
//! [`mask`] replaces.
//!
//! `oracle` locates the installed binaries of etcd, etcdctl and etcdutl. A `Target` is a running
//! cluster of either kind.

mod backups;
mod mask;
pub(crate) mod target;
mod txn;
mod watch_access;

use std::{ffi::OsStr, path::Path, process::Command};

use quorate_harness::{Execute, quorate, quorate_path};
use quorate_oracle as oracle;
use target::Target;

/// The directory of the scripts.
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/etcdctl");

/// What `lib.sh` prints if the output that a script waits for does not arrive.
const WAIT_FAILURE_MESSAGES: [&str; 3] = ["never printed", ": fewer than ", ": more than "];

/// Runs a script and returns its masked output.
fn run_script(script: &str, target: &Target) -> String {
    run_script_with_variables(script, target, &[])
}

fn run_script_with_variables(
    script: &str,
    target: &Target,
    variables: &[(&str, &OsStr)],
) -> String {
    let work_dir = tempfile::tempdir().unwrap();
    let path = format!(
        "{}:{}",
        oracle::dir().display(),
        std::env::var("PATH").unwrap()
    );

    let output = Command::new("bash")
        .arg(format!("{script}.sh"))
        .current_dir(SCRIPTS_DIR)
        .env("PATH", path)
        .env("WORK", work_dir.path())
        .env("QUORATE", quorate_path())
        .env("ETCDCTL_API", "3")
        .env("ETCDCTL_ENDPOINTS", target.endpoint())
        .envs(variables.iter().copied())
        .run();

    let printed = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    mask::mask(
        &printed,
        &target.endpoint(),
        &work_dir.path().display().to_string(),
    )
}

/// The diff of two transcripts; `None` if they are equal.
fn diff_transcripts(dir: &Path, expected: &str, actual: &str) -> Option<String> {
    if expected == actual {
        return None;
    }

    std::fs::write(dir.join("etcd"), expected).unwrap();
    std::fs::write(dir.join("quorate"), actual).unwrap();
    let diff = Command::new("diff")
        .args(["-U3", "etcd", "quorate"])
        .current_dir(dir)
        .run();
    Some(String::from_utf8_lossy(&diff.stdout).into_owned())
}

async fn assert_same_as_etcd(script: &'static str, member_count: usize) {
    if !oracle::is_installed() {
        return;
    }

    let targets = [
        ("etcd", Target::start_etcd(member_count).await),
        ("a node", Target::start_nodes(member_count).await),
        (
            "the balancer",
            Target::start_with_balancer(member_count).await,
        ),
    ];
    // Run the script against the three targets concurrently.
    let runs = targets.map(|(name, target)| {
        let run = tokio::task::spawn_blocking(move || {
            let text = run_script(script, &target);
            (text, target)
        });
        (name, run)
    });
    let mut transcripts = Vec::new();
    for (name, run) in runs {
        let (text, _target) = run.await.unwrap();
        transcripts.push((name, text));
    }

    let (_, expected) = &transcripts[0];
    assert!(
        expected.contains("$ etcdctl"),
        "the script must run etcdctl:\n{expected}"
    );
    let wait_failures: Vec<&str> = expected
        .lines()
        .filter(|line| WAIT_FAILURE_MESSAGES.iter().any(|text| line.contains(text)))
        .collect();
    assert!(wait_failures.is_empty(), "{wait_failures:?} in\n{expected}");

    let dir = tempfile::tempdir().unwrap();
    let differences: Vec<String> = transcripts[1..]
        .iter()
        .filter_map(|(name, actual)| {
            diff_transcripts(dir.path(), expected, actual)
                .map(|diff| format!("{script}.sh against {name}:\n{diff}"))
        })
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Creates keys with a history, leases, users and roles.
pub(crate) async fn populate(target: Target) -> Target {
    let (output, target) =
        tokio::task::spawn_blocking(move || (run_script("fill", &target), target))
            .await
            .unwrap();
    assert_eq!(output, "filled\n");
    target
}

/// Moves the data of an etcd to a node, and from there to another etcd. Nothing may change on the
/// way: no key, no revision, no lease, no permission and no password.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_etcd_and_quorate_are_interchangeable() {
    if !oracle::is_installed() {
        return;
    }

    let work_dir = tempfile::tempdir().unwrap();
    let dump_and_back_up = async |target: Target, backup: &Path| {
        let backup = backup.to_owned();
        tokio::task::spawn_blocking(move || {
            run_script_with_variables("contents", &target, &[("BACKUP", backup.as_os_str())])
        })
        .await
        .unwrap()
    };
    let [etcd_backup, quorate_backup, round_trip_backup] =
        ["first", "second", "third"].map(|name| work_dir.path().join(name));

    let member_count = 1;
    let etcd = Target::start_etcd(member_count).await;
    quorate()
        .args(["status", "--endpoints", &etcd.endpoint()])
        .run()
        .assert_success();
    let etcd = populate(etcd).await;
    let expected = dump_and_back_up(etcd, &etcd_backup).await;
    assert!(
        // The dump must reach the later revisions of `fill.sh`, and must have saved its backup.
        expected.contains("revision 9\n") && !expected.contains("no backup"),
        "{expected}"
    );

    let actual = dump_and_back_up(Target::restore_node(&etcd_backup).await, &quorate_backup).await;
    let quorate_diff = diff_transcripts(work_dir.path(), &expected, &actual);
    assert!(quorate_diff.is_none(), "{}", quorate_diff.unwrap());

    let actual = dump_and_back_up(
        Target::restore_etcd(&quorate_backup).await,
        &round_trip_backup,
    )
    .await;
    let round_trip_diff = diff_transcripts(work_dir.path(), &expected, &actual);
    assert!(round_trip_diff.is_none(), "{}", round_trip_diff.unwrap());

    let snapshot_status = |program: &Path, file: &Path| {
        let mut command = Command::new(program);
        command
            .args(["snapshot", "status", "-w", "simple"])
            .arg(file);
        String::from_utf8(command.run().stdout).unwrap()
    };
    for file in [&etcd_backup, &quorate_backup, &round_trip_backup] {
        let expected = snapshot_status(&oracle::dir().join("etcdutl"), file);
        // The second column is the revision of the backup.
        assert!(
            expected.contains(", 9, ") || expected.contains(", 10, "),
            "{expected}"
        );
        let actual = snapshot_status(Path::new(quorate_path()), file);
        // The columns are the hash, the revision, the number of keys and the size. Since 3.6, etcd
        // counts only current keys and adds its version, so with it only the first two columns are
        // compared.
        let is_etcd_3_6_or_later = oracle::is_at_least(6);
        let columns = if is_etcd_3_6_or_later { 2 } else { usize::MAX };
        let compared_columns = |line: &str| line.split(", ").take(columns).collect::<String>();
        assert_eq!(compared_columns(&actual), compared_columns(&expected));
    }
}

/// etcd acknowledges a write before it commits it to its database. A restore from the directory of
/// a killed etcd must not silently lose such writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_complete_data_directory_of_etcd_is_restored() {
    if !oracle::is_installed() {
        return;
    }

    for is_killed in [false, true] {
        let etcd = Target::stopped_etcd(is_killed).await;
        let restored = quorate()
            .args(["snapshot", "restore"])
            .arg(&etcd.members[0].data_dir)
            .arg("--data-dir")
            .arg(etcd.dir().join("new"))
            .run();

        let stderr = String::from_utf8_lossy(&restored.stderr);
        assert_eq!(restored.status.success(), !is_killed, "{stderr}");
        assert_eq!(
            stderr.contains("its last writes are only in the log"),
            is_killed,
            "{stderr}"
        );
    }
}

/// Makes a test for each script, with this number of members.
macro_rules! scripts {
    ($($script:ident: $members:literal),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $script() {
            assert_same_as_etcd(stringify!($script), $members).await;
        }
    )*};
}

scripts!(kv: 1, watch: 1, lease: 1, concurrency: 1, cluster: 1, auth: 1, check: 1, members: 3);
