//! Runs the test with Testcontainers for Python in docs/operating/docker.md as it is printed there.

use std::process::Command;

use quorate_harness::Execute;

use super::{ComposeProject, ComposeVersion};
use crate::clients::install_pypi_package;

const PAGE: &str = include_str!("../../../docs/operating/docker.md");

#[test]
fn testcontainers_example_detects_readiness() {
    let Some(library) = install_pypi_package("testcontainers==4.15.0") else {
        return;
    };
    let repository_root = "";
    let binaries = ["quorate"];
    let Some(project) = ComposeProject::build(
        ComposeVersion::Current,
        repository_root,
        "Dockerfile",
        &binaries,
    ) else {
        return;
    };

    let (_, rest) = PAGE.split_once("```python\n").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    let code = code.replace(r#""quorate""#, &format!("{:?}", project.image));

    let printed = Command::new("python3")
        .args(["-c", &code])
        .env("PYTHONPATH", library)
        // The image of Ryuk, which cleans up for Testcontainers, would have to be pulled.
        .env("TESTCONTAINERS_RYUK_DISABLED", "true")
        .run()
        .assert_success();
    assert_eq!(printed.trim(), "hello");
}
