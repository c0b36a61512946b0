//! Short runs of the simulation of several sites, and the planted mistakes that it must find.
//!
//! A `Drill` is an incident and the operator's response to it, such as a restore or a failover to
//! another site. A planted mistake is a deliberate bug, which `--plant` enables.

use quorate_sim::{Drill, Outcome};

/// Maximum number of seeds to try for a mistake.
const SEEDS_MAX: u64 = 12;

/// Runs a seed that begins with `drill`. A seed selects its drill modulo the number of drills, and
/// `seed_index` chooses among the seeds that select this one.
fn run_drill(drill: Drill, seed_index: u64, extra_flags: &[&str]) -> Outcome {
    let first_seed = Drill::ALL
        .iter()
        .position(|other| *other == drill)
        .expect("all are listed") as u64;
    let seed = (first_seed + seed_index * Drill::ALL.len() as u64).to_string();

    // `--sites` selects the simulation of several sites instead of that of a single cluster.
    let output = crate::simulation_command()
        .args(["run", &seed, "--sites", "--json"])
        .args(extra_flags)
        .output()
        .expect("the simulation starts");
    serde_json::from_slice(&output.stdout).expect("it prints the outcome")
}

#[test]
fn every_drill_runs_without_violations() {
    let seed_index = 0;
    for drill in Drill::ALL {
        let outcome = run_drill(drill, seed_index, &[]);
        assert!(
            outcome.violations.is_empty() && outcome.acknowledged > 0,
            "{drill:?}: {outcome:?}"
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let seed_index = 1;
    let [first, second] = [(); 2].map(|()| run_drill(Drill::Restore, seed_index, &[]));
    // `trace` is the hash of all events of a run, and `notes` is their number.
    assert_eq!(
        (first.trace, first.notes, first.acknowledged),
        (second.trace, second.notes, second.acknowledged)
    );
}

fn assert_detected(mistake: &str, drill: Drill, expected_violation: &str) {
    let mut violations = (0..SEEDS_MAX)
        .flat_map(|seed_index| run_drill(drill, seed_index, &["--plant", mistake]).violations);
    assert!(
        violations.any(|violation| violation.contains(expected_violation)),
        "{mistake} is not found"
    );
}

/// Makes a test for each mistake, from its name, the drill that finds it, and a part of the
/// violation. `TESTED_MISTAKES` lists the names.
macro_rules! detection_tests {
    ($($mistake:ident $drill:ident $violation:literal;)*) => {
        $(
            #[test]
            fn $mistake() {
                assert_detected(&stringify!($mistake).replace('_', "-"), Drill::$drill, $violation);
            }
        )*

        const TESTED_MISTAKES: &[&str] = &[$(stringify!($mistake)),*];
    };
}

/// These tests always run. Those of the other mistakes run only in `scripts/test nightly`.
mod every_run {
    use quorate_planted::MULTI_SITE_MISTAKES;

    use super::{Drill, assert_detected};

    detection_tests! {
        stop_without_last_upload Restore "is lost";
    }

    #[test]
    fn every_mistake_has_a_test() {
        let mut tested = [super::TESTED_MISTAKES, TESTED_MISTAKES].concat();
        let mut planted = MULTI_SITE_MISTAKES.map(|mistake| mistake.name.replace('-', "_"));
        tested.sort_unstable();
        planted.sort_unstable();
        assert_eq!(tested, planted);
    }
}

detection_tests! {
    conflict_counts_as_stored LostObjects "a conflict has cost segments";
    missing_objects_unnoticed LostObjects "the archive cannot be restored";
    deadline_for_whole_upload SlowUpload "a backup arrives over a slow link";
    compacted_counts_as_same_history EmptyDisks "is lost";
    practice_restore_takes_over PracticeRestore "takes the cluster for practice";
    leader_without_key_uploads MissingFlags "is not encrypted";
    missing_archive_flag_unnoticed MissingFlags "warns";
    stale_fence_obeyed Rescue "was promoted, but is";
    force_gives_up_on_slow_download DisasterOverSlowLink "is lost";
    failing_step_counts_as_progress DisasterWithoutKey "the promotion ends";
    large_revision_stops_standby LargeDeletion "the standby catches up";
    seeding_gives_up_old_state DisasterWhileSeeding "cannot be promoted";
    left_behind_unnoticed Restore "left behind";
    clock_steps_ignored ClockStep "gives revision";
    fenced_primary_copies_from_successor BusySwitchover "a promotion fails without any fault";
    promotion_misses_new_timeline DisasterAfterSwitchover "is lost";
    source_rollback_forgotten OlderDisks "is lost";
    forced_promotion_skips_one_epoch EarlierCopies "is issued after";
    rollback_reuses_revisions EarlierCopies "after revision";
    rolled_back_cluster_serves_unchecked EarlierCopies "clients are served at";
}
