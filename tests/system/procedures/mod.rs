//! Checks that what operators do has the same outcome with Quorate as with etcd.
//!
//! Each script in this directory follows one of etcd's guides, or imitates a tool that installs
//! etcd. It runs twice: with the real `etcd` and `etcdutl`, and with `quorate` under these names.
//! The script asserts the expected outcome (serving machines, members, URLs and keys) instead of
//! comparing the runs, so it cannot pass by failing in the same way twice. Intended differences are
//! marked with the shell functions `etcd_or_quorate` or `is_etcd` from `lib.sh`.
//!
//! The runs on etcd check the scripts and not the product, so they are in `scripts/test nightly`.
//! After changing a script, run `cargo nextest run --workspace procedures::on_etcd::NAME`.

use std::{os::unix::fs::symlink, time::Duration};

use quorate_harness::{Process, quorate_path, reserve_ports};
use quorate_needs::Need;
// Locates the real etcd.
use quorate_oracle as oracle;
use tempfile::TempDir;

/// The directory of the scripts.
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/procedures");
/// `lib.sh` has five machines with three ports each.
const PORT_COUNT: u16 = 15;
/// Timeout for a whole procedure. Its steps have shorter ones, which say what they waited for.
const PROCEDURE_TIMEOUT: Duration = Duration::from_secs(480);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum System {
    Etcd,
    Quorate,
}

/// A procedure that runs on one system. Dropping it ends all its processes.
struct ProcedureRun {
    script: Process,
    // The last field, because the script must end before its directory is deleted.
    _dir: TempDir,
}

impl ProcedureRun {
    fn start(procedure: &str, system: System) -> ProcedureRun {
        let dir = tempfile::tempdir().unwrap();
        let bin_dir = dir.path().join("bin");
        std::fs::create_dir(&bin_dir).unwrap();
        if system == System::Quorate {
            for program in ["etcd", "etcdutl"] {
                symlink(quorate_path(), bin_dir.join(program)).unwrap();
            }
        }

        let name = format!("{system:?}").to_lowercase();
        let path = std::env::var("PATH").unwrap();
        let args = vec![
            format!("--chdir={}", dir.path().display()),
            format!(
                "PATH={}:{}:{path}",
                bin_dir.display(),
                oracle::dir().display()
            ),
            format!("SYSTEM={name}"),
            format!("QUORATE={}", quorate_path()),
            format!("FIRST_PORT={}", reserve_ports(PORT_COUNT)),
            "bash".to_owned(),
            format!("{SCRIPTS_DIR}/{procedure}.sh"),
        ];
        let script = Process::start_program("env".as_ref(), &name, dir.path(), args);
        ProcedureRun { script, _dir: dir }
    }
}

/// Whether curl is installed. If not, the test is reported as skipped, and should return.
fn has_curl() -> bool {
    let need = Need {
        what: "curl",
        how_to_get: "install it",
    };
    let version = std::process::Command::new("curl").arg("--version").output();
    need.is_met(version.is_ok())
}

async fn assert_procedure_succeeds(procedure: &str, system: System) {
    if !oracle::is_installed() || !has_curl() {
        return;
    }

    let mut run = ProcedureRun::start(procedure, system);
    let status = run.script.wait_for_exit(PROCEDURE_TIMEOUT).await;
    assert!(
        status.success(),
        "{procedure}.sh on {system:?}\n{}",
        run.script.log()
    );
}

/// Defines two tests for each script name: `NAME` runs `NAME.sh` on Quorate, and `on_etcd::NAME`
/// runs it on etcd.
macro_rules! procedures {
    ($($procedure:ident,)*) => {
        procedures!(Quorate: $($procedure)*);

        mod on_etcd {
            use super::{System, assert_procedure_succeeds};

            procedures!(Etcd: $($procedure)*);
        }
    };
    ($system:ident: $($procedure:ident)*) => {$(
        #[tokio::test]
        async fn $procedure() {
            assert_procedure_succeeds(stringify!($procedure), System::$system).await;
        }
    )*};
}

procedures! {
    apisix,
    authentication,
    kubeadm,
    kubernetes_restore,
    kubespray,
    learner,
    maintenance,
    milvus,
    move_member,
    move_to_tls,
    older_disk,
    openshift,
    package,
    quota,
    replace,
    resize,
    restart,
    restore,
    rke2,
    rotate_ca,
    static_list,
    update_urls,
}
