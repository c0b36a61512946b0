//! `quorate chaos --compose` removes only what it has added, and includes the balancer and the web
//! apps.

use std::path::Path;

use quorate_harness::{Execute, quorate};

use super::{ComposeProject, ComposeVersion, docker, sorted_names};

const EXIT_PASSED: i32 = 0;
const EXIT_UNFINISHED: i32 = 2;

/// Starts the Compose project in the root of the repository. `None` if the test must be skipped.
fn start_project() -> Option<ComposeProject> {
    let subdirectory = "";
    let binaries = ["quorate"];
    ComposeProject::up(
        ComposeVersion::Current,
        subdirectory,
        "Dockerfile",
        &binaries,
    )
}

/// Injects a fault once, and checks the exit code and the output. Returns the saved logs of nodes.
fn assert_chaos_run(
    project: &ComposeProject,
    fault: &str,
    exit_code: i32,
    expected_text: &str,
) -> Vec<String> {
    let out = tempfile::tempdir().unwrap();
    let compose = project.command(&[]);

    // `quorate chaos` must find the same Compose as the test.
    let mut path = std::env::var("PATH").unwrap();
    if let Some(dir) = Path::new(compose.get_program())
        .parent()
        .filter(|dir| dir.is_absolute())
    {
        path = format!("{}:{path}", dir.display());
    }

    let output = quorate()
        .args([
            "chaos",
            fault,
            "--compose",
            "--rounds=1",
            "--seed=7",
            "--rate=100",
            "--clients=3",
            "--out",
        ])
        .arg(out.path())
        .current_dir(project.work_dir())
        .envs(
            compose
                .get_envs()
                .map(|(name, value)| (name, value.unwrap())),
        )
        .env("PATH", path)
        .run();

    let printed = output.text();
    assert!(
        output.status.code() == Some(exit_code) && printed.contains(expected_text),
        "{printed}"
    );

    let files = std::fs::read_dir(out.path()).unwrap().map(Result::unwrap);
    files
        .filter(|file| file.file_name().to_string_lossy().contains("kv-node"))
        .map(|file| std::fs::read_to_string(file.path()).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_members_even_if_one_is_stopped() {
    let Some(project) = start_project() else {
        return;
    };

    project.wait_until_healthy("kv-node", 3).await;
    let nodes = project.nodes();
    let names = sorted_names(&nodes);
    let containers = project.containers("kv-node");

    let logs = assert_chaos_run(
        &project,
        "add-node",
        EXIT_PASSED,
        "3 voters, then 5, then 3",
    );
    // The two added containers no longer exist at the end of the run.
    assert_eq!(logs.len(), 5);
    assert!(logs.iter().any(|log| !log.is_empty()));
    assert_chaos_run(&project, "remove-node", EXIT_PASSED, "PASSED");

    // While a member is stopped, the run must refuse to add nodes.
    docker(&["kill", &containers[0]]);
    docker(&["wait", &containers[0]]);
    assert_chaos_run(&project, "add-node", EXIT_UNFINISHED, "run `docker start ");
    assert_eq!(project.containers("kv-node"), containers);

    // The run must still refuse: a new container would take over the data directory of the removed
    // one, instead of adding a member.
    docker(&["rm", &containers[0]]);
    assert_chaos_run(
        &project,
        "add-node",
        EXIT_UNFINISHED,
        "is not among the running nodes",
    );
    project.wait_for_voter_names(&nodes, &names).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_web_apps_and_never_passes_without_them() {
    let Some(project) = start_project() else {
        return;
    };

    project.wait_until_healthy("kv-node", 3).await;
    let web_apps = project.containers("webapp");

    for fault in ["kill-webapp", "pause-webapp", "add-webapp", "remove-webapp"] {
        assert_chaos_run(&project, fault, EXIT_PASSED, "PASSED");
    }
    // "site closed for" precedes the downtime of the web site in the report.
    for fault in ["kill-balancer", "restart-balancer"] {
        assert_chaos_run(&project, fault, EXIT_PASSED, "site closed for ");
    }
    assert_eq!(project.containers("webapp"), web_apps);

    // Without web apps or without the balancer, a run must not pass.
    docker(&["rm", "-f", &web_apps[0], &web_apps[1]]);
    assert_chaos_run(
        &project,
        "kill-leader",
        EXIT_UNFINISHED,
        "no webapp is running",
    );
    docker(&["stop", &project.containers("loadbalancer")[0]]);
    assert_chaos_run(
        &project,
        "kill-leader",
        EXIT_UNFINISHED,
        "run `docker start ",
    );
}
