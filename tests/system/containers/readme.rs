//! Runs the Compose commands of README.md as they are written, except for their image name, ports
//! and pauses.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use quorate_harness::{Execute, Finished, eventually, quorate_path};

use super::{ComposeProject, ComposeVersion, INSPECT_INTERVAL, ROOT};

const README: &str = include_str!("../../../README.md");
const SETUP: &str = "scripts/compose-setup";

/// Makes both `docker compose` and `docker-compose` run the Compose under test, which the shell
/// gets as its arguments. `sleep` does nothing, because the test repeats the last command instead.
const SHELL_FUNCTIONS: &str = r#"
compose=("$@")
docker-compose() { command "${compose[@]}" "$@"; }
docker() { [ "$1" = compose ] && docker-compose "${@:2}"; }
sleep() { :; }
"#;

/// README's commands that start and scale a cluster.
struct ReadmeExample {
    start_command: &'static str,
    status_command: &'static str,
    /// The output of `status_command`, in which `…` stands for any text.
    expected_output: &'static str,
}

impl ReadmeExample {
    fn read(compose: ComposeVersion) -> ReadmeExample {
        let mut code_blocks = README.split("```").skip(1).step_by(2);
        let block = code_blocks
            .find(|block| block.contains("docker compose up"))
            .unwrap();
        let lines: Vec<&str> = block.lines().skip(1).collect();
        let [start, status, output, legacy_commands] = lines[..] else {
            panic!("README's commands for Compose have changed: {lines:?}");
        };

        let (start, status) = if compose == ComposeVersion::Legacy {
            let commands = legacy_commands.strip_prefix("# With 1.29: ").unwrap();
            commands.rsplit_once(" && ").unwrap()
        } else {
            (start, status)
        };
        ReadmeExample {
            start_command: start,
            status_command: status,
            expected_output: output.strip_prefix("# → ").unwrap(),
        }
    }

    fn run(project: &ComposeProject, line: &str) -> Finished {
        // Only the script gets the image and the ports, so Compose must find them in `.env`.
        let (port, image) = (project.http_port, &project.image);
        let setup = format!(
            "QUORATE_HTTP_PORT={port} QUORATE_KV_PORT={} QUORATE_STATS_PORT={} {SETUP} {image}",
            port + 1,
            port + 2,
        );
        let line = line.replace(SETUP, &setup);

        Command::new("bash")
            .args(["-ec", &format!("{SHELL_FUNCTIONS}{line}"), "bash"])
            .args(&project.compose)
            .current_dir(project.work_dir())
            .env("COMPOSE_PROJECT_NAME", &project.name)
            .env("QUORATE_BINARY", quorate_path())
            // How long a member must be unreachable before the leader replaces and removes it.
            .env("QUORATE_REAP_AFTER", project.reap_after)
            .run()
    }
}

/// Runs README's commands for this version of Compose, and waits for the output that it shows.
pub(super) async fn start_five_nodes(project: &ComposeProject, compose: ComposeVersion) {
    let example = ReadmeExample::read(compose);
    ReadmeExample::run(project, example.start_command).assert_success();
    project.wait_for_voters(&project.nodes()).await;

    eventually(example.expected_output, || async {
        let status = ReadmeExample::run(project, example.status_command).into_result()?;
        if example
            .expected_output
            .split('…')
            .all(|part| status.contains(part.trim()))
        {
            return Ok(());
        }
        tokio::time::sleep(INSPECT_INTERVAL).await;
        Err(status)
    })
    .await;
}

#[test]
fn the_setup_keeps_the_lines_of_an_existing_env_file() {
    let checkout = tempfile::tempdir().unwrap();
    let path = |file: &str| checkout.path().join(file);
    fs::create_dir(path("scripts")).unwrap();
    symlink(Path::new(ROOT).join(SETUP), path(SETUP)).unwrap();
    // `start_five_nodes` covers the image.
    symlink("/bin/true", path("scripts/image")).unwrap();
    let own_lines = "# QUORATE_IMAGE=old\nexport QUORATE_KV_PORT=1\nOTHER=no line break";
    fs::write(path(".env"), own_lines).unwrap();

    let added = "QUORATE_IMAGE=quorate:demo\nQUORATE_HTTP_PORT=9080\nQUORATE_STATS_PORT=9404\n";
    for run in ["first", "second"] {
        let mut setup = Command::new(path(SETUP));
        setup.env_clear().env("PATH", "/usr/bin:/bin");
        setup.run().assert_success();
        let settings = fs::read_to_string(path(".env")).unwrap();
        assert_eq!(settings, format!("{own_lines}\n{added}"), "{run} run");
    }
}
