//! Checks that what operators do has the same outcome with Quorate as with etcd.
//!
//! Each script in this directory follows a guide of etcd, or does what a tool does that installs
//! it. It runs twice: with the real `etcd` and `etcdutl`, and with `quorate` under these names. The
//! script states the outcome that both must reach: which machines serve, with which members, URLs
//! and keys. So two equal failures do not pass. Intended differences are marked with `either` or
//! `is_etcd`; `lib.sh` has these and the other functions.
//!
//! The runs on etcd check the scripts and not the product, so they are in `scripts/test nightly`.
//! After changing a script, run `cargo nextest run --workspace procedures::on_etcd::NAME`.

use std::{os::unix::fs::symlink, time::Duration};

use quorate_harness::{Process, free_ports, quorate_path};
use quorate_needs::Need;
use quorate_oracle as oracle;
use tempfile::TempDir;

/// The directory of the scripts.
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/procedures");
/// `lib.sh` has five machines with three ports each.
const PORTS: u16 = 15;
/// Timeout for a whole procedure. Its steps have shorter ones, which say what they waited for.
const DONE_WITHIN: Duration = Duration::from_secs(480);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum System {
    Etcd,
    Quorate,
}

/// A procedure that runs on one system. Dropping it ends all its processes.
struct Run {
    script: Process,
    // The last field, because fields are dropped in order.
    _dir: TempDir,
}

impl Run {
    fn start(procedure: &str, system: System) -> Run {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().join("bin");
        std::fs::create_dir(&links).unwrap();
        if system == System::Quorate {
            for program in ["etcd", "etcdutl"] {
                symlink(quorate_path(), links.join(program)).unwrap();
            }
        }
        let name = format!("{system:?}").to_lowercase();
        let path = std::env::var("PATH").unwrap();
        let args = vec![
            format!("--chdir={}", dir.path().display()),
            format!(
                "PATH={}:{}:{path}",
                links.display(),
                oracle::dir().display()
            ),
            format!("SYSTEM={name}"),
            format!("QUORATE={}", quorate_path()),
            format!("FIRST_PORT={}", free_ports(PORTS)),
            "bash".to_owned(),
            format!("{SCRIPTS}/{procedure}.sh"),
        ];
        let script = Process::start_program("env".as_ref(), &name, dir.path(), args);
        Run { script, _dir: dir }
    }
}

fn has_curl() -> bool {
    let need = Need {
        what: "curl",
        cure: "install it",
    };
    let version = std::process::Command::new("curl").arg("--version").output();
    need.is_met(version.is_ok())
}

async fn reaches_its_outcome(procedure: &str, system: System) {
    if !oracle::is_installed() || !has_curl() {
        return;
    }
    let mut run = Run::start(procedure, system);
    let status = run.script.wait_for_exit(DONE_WITHIN).await;
    assert!(
        status.success(),
        "{procedure}.sh on {system:?}\n{}",
        run.script.log()
    );
}

/// Makes a test for each script and system.
macro_rules! procedures {
    ($($procedure:ident,)*) => {
        procedures!(Quorate: $($procedure)*);

        mod on_etcd {
            use super::{System, reaches_its_outcome};

            procedures!(Etcd: $($procedure)*);
        }
    };
    ($system:ident: $($procedure:ident)*) => {$(
        #[tokio::test]
        async fn $procedure() {
            reaches_its_outcome(stringify!($procedure), System::$system).await;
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
