//! Random sequences of `up`, `scale`, `stop`, `kill` and `down` lose no name and cause no false
//! alarm.
//!
//! `QUORATE_COMPOSE_SEED` repeats the commands of a run.
//!
//! The names are those that visitors register in the web app. A false alarm is a report by `quorate
//! status` that a member has lost its data. *Reaping* is the automatic removal of members that have
//! been unreachable for `reap_after`.

use std::collections::BTreeSet;

use kv_client::{Client, Config};
use quorate_harness::{Browser, Execute, eventually, quorate};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{ComposeProject, ComposeVersion, REAP_AFTER, register_with_retries};

const ROUNDS: usize = 5;
/// The number of nodes in docker-compose.yml.
const REPLICAS: usize = 3;
/// With more nodes, the `REPLICAS` that a plain `up` starts after a `kill` may not be a quorum.
const REPLICAS_MAX: usize = 5;
/// The commands between two starts. Those with `kill` are more frequent, because killed nodes have
/// no chance to leave the cluster, as stopped nodes do.
const INTERRUPTIONS: [&[&str]; 6] = [
    &[],
    &["stop"],
    &["down"],
    &["kill"],
    &["kill"],
    &["kill", "down"],
];

/// Runs a Compose command, and prints it for the log of a failed test.
fn run_compose(project: &ComposeProject, line: &str) {
    println!("docker compose {line}");
    project.compose(&line.split(' ').collect::<Vec<_>>());
}

/// Restarts or scales the system to a random number of nodes, and returns that number.
fn restart_or_scale_randomly(project: &ComposeProject, rng: &mut StdRng) -> usize {
    let interruption = INTERRUPTIONS[rng.random_range(0..INTERRUPTIONS.len())];
    for command in interruption {
        run_compose(project, command);
    }

    let count = rng.random_range(REPLICAS..=REPLICAS_MAX);
    let start = if interruption.is_empty() {
        format!("scale kv-node={count}")
    } else if count == REPLICAS {
        "up -d --no-build".to_owned()
    } else {
        format!("up -d --no-build --scale kv-node={count}")
    };
    run_compose(project, &start);
    count
}

/// Checks that member names are unique and that there is no false alarm. All nodes must already be
/// healthy, because only then have they all published their names in the member list.
async fn check_members(project: &ComposeProject) {
    let endpoints: Vec<String> = project.nodes().into_iter().map(|(_, url)| url).collect();
    let client = Client::new(Config::new(endpoints.clone())).unwrap();
    let linearizable = true;
    let list = eventually("the members", || async {
        client
            .member_list(linearizable)
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    let names: BTreeSet<&str> = list
        .members
        .iter()
        .map(|member| member.name.as_str())
        .collect();
    assert_eq!(
        names.len(),
        list.members.len(),
        "a name is listed twice: {list:?}"
    );

    // A problem that was detected before the nodes published their names is reported until the
    // peer is probed again.
    eventually("no member is said to have lost its data", || async {
        let mut status = quorate();
        status.args(["status", "-w", "json", "--endpoints", &endpoints[0]]);
        let report: Value = serde_json::from_slice(&status.run().stdout).unwrap_or_default();
        let mut problems = report["problems"].as_array().into_iter().flatten();
        let has_alarm = problems.any(|problem| problem["code"] == "member-lost-data");
        let is_healthy = report["members"].is_array() && !has_alarm;
        is_healthy.then_some(()).ok_or(report.to_string())
    })
    .await;
}

async fn run_sequence(reap_after: &'static str) {
    // The Compose file is in the root of the repository.
    let project_dir = "";
    let binaries = ["quorate"];
    // The test is skipped if Docker with Compose is not available.
    let Some(mut project) = ComposeProject::build(
        ComposeVersion::Current,
        project_dir,
        "Dockerfile",
        &binaries,
    ) else {
        return;
    };
    project.reap_after = reap_after;

    let seed: u64 = match std::env::var("QUORATE_COMPOSE_SEED") {
        Ok(seed) => seed.parse().unwrap(),
        Err(_) => rand::random(),
    };
    println!("QUORATE_COMPOSE_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let browser = Browser::new(format!("http://127.0.0.1:{}", project.http_port));
    let mut registered: Vec<String> = Vec::new();
    for round in 0..=ROUNDS {
        let count = if round == 0 {
            run_compose(
                &project,
                &format!("up -d --no-build --scale kv-node={REPLICAS_MAX}"),
            );
            REPLICAS_MAX
        } else {
            restart_or_scale_randomly(&project, &mut rng)
        };
        project.wait_until_healthy("kv-node", count).await;

        let name = format!("Visitor {round}");
        register_with_retries(&browser, &name).await;
        registered.insert(0, name);

        check_members(&project).await;
        eventually("all names, newest first", || async {
            let listed = browser.names().await?;
            (listed == registered)
                .then_some(())
                .ok_or(format!("{listed:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_sequence_loses_no_names_without_reaping() {
    run_sequence("1h").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_sequence_loses_no_names_with_reaping() {
    run_sequence(REAP_AFTER).await;
}
