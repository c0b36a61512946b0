//! Replays saved plans, the descriptions of simulated runs, that have found a bug. `build.rs`
//! generates one test for each file in `regressions`.

use std::path::Path;

use quorate_sim::Outcome;

fn replay(file: &str) {
    let plan = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("regressions")
        .join(file);
    // The seed 0 is a placeholder, because the plan contains its own seed.
    let output = super::simulation_command()
        .args(["run", "0", "--json", "--plan"])
        .arg(plan)
        .output()
        .expect("the simulation starts");

    let outcome: Outcome = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {output:?}"));
    assert_eq!(outcome.violations, [""; 0], "{outcome:?}");
}

include!(concat!(env!("OUT_DIR"), "/regressions.rs"));
