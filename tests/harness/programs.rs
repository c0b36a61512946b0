//! The programs of other packages, for tests: cargo builds only the programs of the package that is tested.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// The program with this name, next to `program`, which cargo has built for the test. Builds it first if it is missing.
pub(crate) fn beside(program: &Path, name: &str) -> PathBuf {
    static BUILDING: Mutex<()> = Mutex::new(());
    // One build is enough for tests that start at the same time.
    let _building = BUILDING.lock();
    let wanted = program.with_file_name(name);
    if wanted.exists() {
        return wanted;
    }
    let folder = program.parent().expect("a program is in a folder");
    let target = folder.parent().expect("a profile is in the folder target");
    let profile = match folder.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name) => name,
        None => panic!("{} is not the folder of a profile", folder.display()),
    };
    // Unlike `eprintln!`, this is also shown while the test is running.
    kv_process::errln!("building {name} for this test, which takes minutes");
    let package = match name {
        "quorate" => name.to_owned(),
        example => format!("example-{example}"),
    };
    let built = Command::new(env!("CARGO"))
        .args(["build", "-p", &package, "--profile", profile])
        .arg("--target-dir")
        .arg(target)
        .status();
    assert!(
        built.as_ref().is_ok_and(|status| status.success()),
        "cannot build {name}: {built:?}"
    );
    wanted
}
