//! Tests the instructions in the operator's manual: setting up a cluster, recovering it, the
//! PKCS#12 files that browsers import, and the runbooks of alerts.
//!
//! `recovery.sh` takes the kind of login, and then the procedures to run. A *restore drill* is a
//! practice restore.

mod attribution;
mod balancer;
mod status;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_harness::{Execute, Process, quorate_dir, quorate_path, reserve_ports};
use quorate_needs::Need;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
const RUNBOOKS: &str = "docs/operating/runbooks.md";
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

/// Whether `program` can be run. If not, the test is reported as skipped, and should return.
fn is_installed(program: &'static str, version_arg: &str) -> bool {
    let need = Need {
        what: program,
        how_to_get: "install it",
    };
    need.is_met(Command::new(program).arg(version_arg).output().is_ok())
}

/// Runs a script from `tests/system/operating` in a temporary directory, and returns its output.
/// Its first argument is the first of four free ports, and `arguments` follow.
async fn run_script(name: &str, arguments: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let bin_dir = quorate_dir();
    let mut args = vec![
        format!("--chdir={}", dir.path().display()),
        format!(
            "PATH={}:{}",
            bin_dir.display(),
            std::env::var("PATH").unwrap()
        ),
        "bash".to_owned(),
        format!("{REPOSITORY}/tests/system/operating/{name}"),
        reserve_ports(4).to_string(),
    ];
    args.extend(arguments.iter().map(ToString::to_string));

    let mut script = Process::start_program("env".as_ref(), "three-servers", dir.path(), args);
    let status = script.wait_for_exit(SCRIPT_TIMEOUT).await;
    let log = script.log();
    assert!(status.success(), "{log}");
    log
}

#[tokio::test]
async fn three_servers_are_set_up_as_the_manual_says() {
    if !is_installed("openssl", "version") || !is_installed("curl", "--version") {
        return;
    }
    let log = run_script("three_servers.sh", &[]).await;
    assert!(log.contains("3 voters"), "{log}");
    let reads = log.lines().filter(|line| *line == "hello");
    assert_eq!(reads.count(), 2, "from the cluster and its backup: {log}");
}

#[tokio::test]
async fn three_servers_are_recovered_with_a_certificate_only_root() {
    run_script(
        "recovery.sh",
        &[
            "certificates",
            "restore_drill",
            "lost_quorum",
            "mistyped_restore",
        ],
    )
    .await;
}

#[tokio::test]
async fn three_servers_are_recovered_with_passwords() {
    run_script(
        "recovery.sh",
        &["passwords", "restore_drill", "fork_keeping_majority"],
    )
    .await;
}

#[tokio::test]
async fn every_restore_procedure_works_with_users() {
    for login in ["certificates", "passwords"] {
        run_script(
            "recovery.sh",
            &[
                login,
                "readiness_checks",
                "added_member",
                "changed_address",
                "lost_disk",
                "restore_backup",
                "salvage_and_restore",
                "disk_snapshots",
                "dead_machine",
            ],
        )
        .await;
    }
}

#[tokio::test]
async fn every_rescue_procedure_works_with_users() {
    for login in ["certificates", "passwords"] {
        run_script(
            "recovery.sh",
            &[
                login,
                "lost_quorum",
                "fork_keeping_majority",
                "fork_keeping_minority",
            ],
        )
        .await;
    }
}

#[test]
fn pkcs12_file_of_each_user_contains_its_certificate_and_key() {
    if !is_installed("openssl", "version") {
        return;
    }

    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let read = |name: String| fs::read_to_string(dir.join(name)).unwrap();
    let users = ["root", "j.doe", "Zoë 🦀"];
    let run =
        |program: &str, args: &[&str]| Command::new(program).args(args).current_dir(dir).run();

    run(quorate_path(), &["certs", ".", "--user", &users.join(",")]).assert_success();
    // Earlier releases did not create these files, so a renewal must add them.
    for extension in ["p12", "password"] {
        fs::remove_file(dir.join(format!("user-j.doe.{extension}"))).unwrap();
    }
    let renewal_output = run(quorate_path(), &["certs", "."]).assert_success();

    for user in users {
        let file = format!("user-{user}.p12");
        let password_file = format!("user-{user}.password");
        for secret in [&file, &password_file] {
            let mode = fs::metadata(dir.join(secret)).unwrap().permissions().mode();
            // Only the owner has access.
            assert_eq!(mode & 0o077, 0, "{secret}");
        }

        let open = |password_source: &str| {
            run(
                "openssl",
                &["pkcs12", "-nodes", "-in", &file, "-passin", password_source],
            )
        };
        assert!(!open("pass:").status.success());
        let opened = open(&format!("file:{password_file}"));
        assert!(opened.status.success(), "{opened:?}");
        let contents = String::from_utf8_lossy(&opened.stdout);
        assert!(
            contents.contains(&read(format!("user-{user}.pem"))),
            "{contents}"
        );

        // Let OpenSSL encode the key too, so that the two PEM texts can be compared.
        let key =
            run("openssl", &["pkey", "-in", &format!("user-{user}-key.pem")]).assert_success();
        assert!(contents.contains(&key));
        // The command does not print the password.
        assert!(!renewal_output.contains(read(password_file).trim()));
    }
}

#[test]
fn each_alert_links_to_its_runbook() {
    let read = |path: &str| fs::read_to_string(Path::new(REPOSITORY).join(path)).unwrap();
    let first_line = |text: &str| text.lines().next().unwrap().to_owned();

    let mut alerts = BTreeSet::new();
    for rule in read("deploy/observe/rules.yml").split("- alert: ").skip(1) {
        let name = first_line(rule);
        let link = format!("runbook_url: {RUNBOOKS}#{}\n", name.to_lowercase());
        assert!(rule.contains(&link), "{name} lacks {link}");
        alerts.insert(name);
    }

    let mut runbooks = BTreeSet::new();
    for runbook in read(RUNBOOKS).split("\n### ").skip(1) {
        let name = first_line(runbook);
        for part in ["Meaning", "Impact", "Diagnosis", "Remedy"] {
            assert!(
                runbook.contains(&format!("**{part}.**")),
                "{name} lacks {part}"
            );
        }
        runbooks.insert(name);
    }

    assert!(!alerts.is_empty());
    assert_eq!(alerts, runbooks);
}
