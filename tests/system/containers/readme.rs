//! Runs the Compose commands of README.md as they are written, except for their image name, ports
//! and pauses.

use std::process::Command;

use quorate_harness::{Execute, Finished, eventually, quorate_path};

use super::{ComposeProject, ComposeVersion, INSPECT_INTERVAL, ROOT};

const README: &str = include_str!("../../../README.md");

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
    exports: &'static str,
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
        let [exports, start, status, output, legacy_commands] = lines[..] else {
            panic!("README's commands for Compose have changed: {lines:?}");
        };

        let (start, status) = if compose == ComposeVersion::Legacy {
            let commands = legacy_commands.strip_prefix("# With 1.29: ").unwrap();
            commands.rsplit_once(" && ").unwrap()
        } else {
            (start, status)
        };
        ReadmeExample {
            exports,
            start_command: start,
            status_command: status,
            expected_output: output.strip_prefix("# → ").unwrap(),
        }
    }

    fn run(&self, project: &ComposeProject, line: &str) -> Finished {
        assert!(self.exports.contains("QUORATE_IMAGE=quorate:demo "));
        let mut exports = self.exports.replace("quorate:demo", &project.image);
        for (documented_port, free_port) in ["=9080", "=9379", "=9404"]
            .into_iter()
            .zip(project.http_port..)
        {
            exports = exports.replace(documented_port, &format!("={free_port}"));
        }

        Command::new("bash")
            .args([
                "-ec",
                &format!("{SHELL_FUNCTIONS}{exports}\n{line}"),
                "bash",
            ])
            .args(&project.compose)
            .current_dir(ROOT)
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
    example.run(project, example.start_command).assert_success();
    project.wait_for_voters(&project.nodes()).await;

    eventually(example.expected_output, || async {
        let status = example.run(project, example.status_command).into_result()?;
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
