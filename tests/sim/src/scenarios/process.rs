//! Runs each scenario in its own process, because the seed and the static variables of
//! libraries are global.
//!
//! A scenario is a test whose script controls simulated machines in a `World`. Its trace is the log
//! of the simulated events, which must depend only on the seed.

use std::{env, process::Command, thread, time::Duration};

use tokio::time::timeout;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use super::{TestCluster, World, wait_until_converged};
use crate::{cli::run_in_simulation, trace::SimulatedTime};

/// Set in the process that runs the script.
const CHILD_ENV_VAR: &str = "SCENARIO_CHILD";
/// Ends a script that waits without a deadline, in simulated time.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
/// Gives the test's thread as much stack as a main thread, on which other simulated runs execute.
const STACK_BYTES: usize = 8 << 20;
/// Precedes the hash of the trace in the output of a scenario.
const TRACE_LABEL: &str = "trace: ";

/// Runs a script in simulated time. The test starts itself again in a child process, and the script
/// runs there. The test fails if the script or any task of a node panics.
pub(super) fn simulate(script: impl AsyncFnOnce(&World)) {
    simulate_within(SCRIPT_TIMEOUT, script);
}

/// Like [`simulate`], for a script that takes up to `limit` of simulated time.
pub(super) fn simulate_within(limit: Duration, script: impl AsyncFnOnce(&World)) {
    if env::var_os(CHILD_ENV_VAR).is_some() {
        run_script(limit, script);
    } else {
        // The test harness names the thread after the test.
        print!("{}", run_child(thread::current().name().unwrap()));
    }
}

/// Runs one test of this program in a new process, and returns its output.
fn run_child(test: &str) -> String {
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(CHILD_ENV_VAR, "1")
        .env("RUST_MIN_STACK", STACK_BYTES.to_string())
        .output()
        .unwrap();

    let printed = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    // With a wrong name, the child would succeed without running a script.
    assert!(
        output.status.success() && printed.contains(TRACE_LABEL),
        "{printed}"
    );
    printed
}

fn run_script(limit: Duration, script: impl AsyncFnOnce(&World)) {
    let seed = env::var("SCENARIO_SEED").map_or(0, |seed| seed.parse().unwrap());
    if let Ok(filter) = env::var("SCENARIO_LOG") {
        tracing_subscriber::fmt()
            .with_max_level(LevelFilter::TRACE)
            .with_writer(std::io::stderr)
            .with_timer(SimulatedTime::default())
            .finish()
            .with(filter.parse::<Targets>().unwrap())
            .init();
    }

    let outcome = run_in_simulation(seed, async |temp_dir| {
        let world = World::new(seed, temp_dir);
        let finished = timeout(limit, Box::pin(script(&world))).await;
        finished.expect("the script ends");
        world.outcome()
    });

    let outcome = outcome.unwrap();
    assert_eq!(outcome.violations, [""; 0], "seed {seed}");
    println!(
        "{TRACE_LABEL}{:x} after {} ms",
        outcome.trace, outcome.simulated_ms
    );
}

/// Members that discover each other draw random IDs, so the trace shows whether random numbers come
/// from the seed.
#[test]
fn a_scenario_has_the_same_trace_each_time() {
    if env::var_os(CHILD_ENV_VAR).is_some() {
        return run_script(SCRIPT_TIMEOUT, async |world| {
            let (machine_count, initial_voters) = (3, 3);
            let nodes = TestCluster::with_discovery(world, machine_count, initial_voters)
                .bootstrap()
                .await;
            nodes[0].put("a", "1").await;
            wait_until_converged(&nodes).await;
        });
    }

    let run_for_trace = || {
        let printed = run_child(thread::current().name().unwrap());
        let (_, rest) = printed.split_once(TRACE_LABEL).unwrap();
        rest.lines().next().unwrap().to_owned()
    };
    let first = run_for_trace();
    assert_eq!(run_for_trace(), first);
}
