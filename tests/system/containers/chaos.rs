//! `quorate chaos --compose` removes only what it has added, and includes the balancer and the web
//! apps.

use std::path::Path;

use quorate_harness::{Execute, quorate};

use super::{Compose, Project, ROOT, docker, sorted_names};

/// Injects a fault once, and checks the exit code and the output.
fn chaos(project: &Project, fault: &str, code: i32, words: &str) {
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
        .current_dir(ROOT)
        .envs(
            compose
                .get_envs()
                .map(|(name, value)| (name, value.unwrap())),
        )
        .env("COMPOSE_PROJECT_NAME", &project.name)
        .env("PATH", path)
        .run();
    let said = output.text();
    assert!(
        output.status.code() == Some(code) && said.contains(words),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_members_even_if_one_is_stopped() {
    let Some(project) = Project::up(Compose::Current, "", "Dockerfile", &["quorate"]) else {
        return;
    };
    project.healthy("kv-node", 3).await;
    let nodes = project.nodes();
    let names = sorted_names(&nodes);
    let containers = project.containers("kv-node");
    chaos(&project, "add-node", 0, "3 voters, then 5, then 3");
    chaos(&project, "remove-node", 0, "PASSED");
    docker(&["kill", &containers[0]]);
    docker(&["wait", &containers[0]]);
    chaos(&project, "add-node", 2, "run `docker start ");
    assert_eq!(project.containers("kv-node"), containers);
    // A new container would now continue as the removed container's member.
    docker(&["rm", &containers[0]]);
    chaos(&project, "add-node", 2, "is not among the running nodes");
    project.voters_are_named(&nodes, &names).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_web_apps_and_never_passes_without_them() {
    let Some(project) = Project::up(Compose::Current, "", "Dockerfile", &["quorate"]) else {
        return;
    };
    project.healthy("kv-node", 3).await;
    let web_apps = project.containers("webapp");

    for fault in ["kill-webapp", "pause-webapp", "add-webapp", "remove-webapp"] {
        chaos(&project, fault, 0, "PASSED");
    }
    for fault in ["kill-balancer", "restart-balancer"] {
        chaos(&project, fault, 0, "site closed for ");
    }
    assert_eq!(project.containers("webapp"), web_apps);

    docker(&["rm", "-f", &web_apps[0], &web_apps[1]]);
    chaos(&project, "kill-leader", 2, "no webapp is running");
    docker(&["stop", &project.containers("loadbalancer")[0]]);
    chaos(&project, "kill-leader", 2, "run `docker start ");
}
