//! Correct histories pass with any seed.
//!
//! `simulated::run` generates a correct history from a `Plan`, which describes the workload.

use proptest::prelude::*;
use quorate_checkers::{Report, Settings, Verdict, check, history};

use crate::simulated::{Plan, run};

fn check_plan_passes(plan: &Plan) -> Result<Report, TestCaseError> {
    let report = check(&run(plan).history, &Settings::default());
    prop_assert!(report.passed(), "seed {}:\n{}", plan.seed, report);
    Ok(report)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_iters: 0, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_workload_passes(seed: u64) {
        let report = check_plan_passes(&Plan::new(seed))?;
        // Nearly all checkers must have found something to check.
        prop_assert!(report.checks.len() >= 12, "{}", report);
    }

    #[test]
    fn history_with_many_unknown_outcomes_passes(seed: u64) {
        check_plan_passes(&Plan { operations: 2500, unknown_per_mille: 200, failed_per_mille: 100, keys: 2, clients: 10, ..Plan::new(seed) })?;
    }

    /// Without a watch over all keys, the checkers must infer which operation created a revision.
    #[test]
    fn history_without_a_global_watch_passes(seed: u64) {
        // Advanced requests are locks, leases, reads of old states and resumed watches.
        check_plan_passes(&Plan { has_global_watch: false, uses_advanced_requests: false, ..Plan::new(seed) })?;
    }
}

#[test]
fn the_report_lists_what_was_checked() {
    let report = check(&run(&Plan::new(1)).history, &Settings::default());
    let text = report.to_string();
    for line in [
        "transactions are strictly serializable: ",
        "watches are atomic",
        "leases never end early: ",
    ] {
        assert!(text.contains(line), "{text}");
    }
    assert!(text.ends_with("\nPASSED"), "{text}");

    let json = serde_json::to_string(&report).unwrap();
    assert_eq!(serde_json::from_str::<Report>(&json).unwrap(), report);
}

fn assert_history_passes(lines: &[&str]) {
    let history =
        history::read(lines.join("\n").as_bytes()).expect("the lines are a valid history");
    for check in check(&history, &Settings::default()).checks {
        // These histories are too short for the check that a run has enough operations.
        let is_triviality_check = check.checker.contains("trivial");
        assert!(
            is_triviality_check || check.verdict == Verdict::Ok,
            "{check:?}"
        );
    }
}

/// Revision 4, which no client saw, is the end of one of two leases with one key each, and only one
/// of the leases could have expired by then. Choosing the other lease would report that it ended
/// early.
#[test]
fn unseen_revision_is_attributed_to_the_lease_that_could_expire() {
    // An answered operation that begins at second `start_s` and takes half a second.
    let record = |start_s: u64, request: &str, revision: u64, reply: &str| {
        format!(
            r#"{{"client":1,"endpoint":"n0","start_ns":{start_s}000000000,"end_ns":{start_s}500000000,"request":{request},"outcome":{{"ok":{{"revision":{revision},"reply":{reply}}}}}}}"#
        )
    };
    let grant = |lease: i64, ttl_s: u64| {
        let request = format!(r#"{{"lease_grant":{{"lease":{lease},"ttl_s":{ttl_s}}}}}"#);
        let (start_s, revision) = (1, 1);
        record(
            start_s,
            &request,
            revision,
            &format!(r#"{{"lease":{{"ttl_s":{ttl_s}}}}}"#),
        )
    };
    let put = |start_s: u64, key: &str, lease: &str, revision: u64| {
        let request = format!(r#"{{"put":{{"key":"{key}","value":"{key}","lease":{lease}}}}}"#);
        record(start_s, &request, revision, r#""put""#)
    };

    // The lease with a TTL of 5 s can expire before the put at second 10, which gets revision 5.
    // The result must not depend on which lease has the lower ID.
    let (short_ttl_s, long_ttl_s) = (5, 50);
    let no_lease = "null";
    for (short_lease, long_lease) in [(7, 8), (8, 7)] {
        assert_history_passes(&[
            &grant(short_lease, short_ttl_s),
            &grant(long_lease, long_ttl_s),
            &put(2, "r/0", &short_lease.to_string(), 2),
            &put(3, "r/1", &long_lease.to_string(), 3),
            &put(10, "r/2", no_lease, 5),
        ]);
    }
}

/// A write whose response was lost came before all acknowledged writes, and is visible only in its
/// effects. The seed produces such a history.
#[test]
fn the_first_write_may_be_unacknowledged() {
    let report = check(
        &run(&Plan {
            has_global_watch: false,
            uses_advanced_requests: false,
            ..Plan::new(858471028353788709)
        })
        .history,
        &Settings::default(),
    );
    assert!(report.passed(), "{report}");

    // The lost put must have created revision 2: the read finds version 2 of its key, and the
    // delete finds a key to delete.
    let lost_put = r#"{"client":1,"endpoint":"n0","start_ns":10,"end_ns":90,"request":{"put":{"key":"r/0","value":"1"}},"outcome":{"unknown":"lost"}}"#;
    let put = r#"{"client":2,"endpoint":"n0","start_ns":20,"end_ns":30,"request":{"put":{"key":"r/0","value":"2"}},"outcome":{"ok":{"revision":3,"reply":"put"}}}"#;
    let read = r#"{"client":2,"endpoint":"n0","start_ns":40,"end_ns":50,"request":{"read":{"keys":{"key":"r/0"}}},"outcome":{"ok":{"revision":3,"reply":{"read":[{"key":"r/0","value":"2","create_revision":2,"mod_revision":3,"version":2}]}}}}"#;
    let delete = r#"{"client":2,"endpoint":"n0","start_ns":20,"end_ns":30,"request":{"delete":{"keys":{"key":"r/0"}}},"outcome":{"ok":{"revision":3,"reply":{"delete":{"deleted":1}}}}}"#;
    assert_history_passes(&[lost_put, put, read]);
    assert_history_passes(&[lost_put, delete]);

    // The same holds if a lease grant at revision 1 precedes the lost put.
    let grant = r#"{"client":2,"endpoint":"n0","start_ns":1,"end_ns":5,"request":{"lease_grant":{"lease":7,"ttl_s":50}},"outcome":{"ok":{"revision":1,"reply":{"lease":{"ttl_s":50}}}}}"#;
    assert_history_passes(&[grant, lost_put, put, read]);
}

/// No client saw revision 3, which either of two writes with unknown outcomes could have created.
/// But a watch shows the previous state of a key that was deleted later, which rules out one of
/// them.
#[test]
fn watch_events_decide_which_operation_made_a_revision() {
    // Client N puts the value N, and its request runs from 10 N to 10 N + 5 ns.
    let put = |client: u32, key: &str, outcome: &str| {
        format!(
            r#"{{"client":{client},"endpoint":"n0","start_ns":{client}0,"end_ns":{client}5,"request":{{"put":{{"key":"{key}","value":"{client}"}}}},"outcome":{outcome}}}"#
        )
    };
    let acknowledged =
        |revision: u64| format!(r#"{{"ok":{{"revision":{revision},"reply":"put"}}}}"#);

    let first = put(1, "r/0", &acknowledged(2));
    let unknown = [
        put(2, "r/0", r#"{"unknown":"lost"}"#),
        put(3, "r/1", r#"{"unknown":"lost"}"#),
        r#"{"client":4,"endpoint":"n0","start_ns":40,"end_ns":45,"request":{"delete":{"keys":{"key":"r/0"}}},"outcome":{"unknown":"lost"}}"#.to_owned(),
    ];
    let last = put(5, "r/2", &acknowledged(5));
    // The watch shows that r/0 still had its first value when revision 4 deleted it. So the put of
    // r/1 created revision 3.
    let watch = r#"{"client":6,"endpoint":"n0","start_ns":60,"end_ns":90,"request":{"watch":{"watch":6,"keys":{"prefix":""},"start_revision":4,"prev_kv":true}},"outcome":{"ok":{"revision":5,"reply":{"watch":{"responses":[{"at_ns":70,"revision":5,"events":[{"delete":{"key":"r/0","revision":4,"prev":{"key":"r/0","value":"1","create_revision":2,"mod_revision":2,"version":1}}},{"put":{"kv":{"key":"r/2","value":"5","create_revision":5,"mod_revision":5,"version":1}}}]}],"end":"closed"}}}}}"#;

    // The order of the two puts with unknown outcomes in the history must not matter.
    for order in [[0, 1, 2], [1, 0, 2]] {
        let [first_unknown, second_unknown, delete] = order.map(|index| unknown[index].clone());
        assert_history_passes(&[
            &first,
            &first_unknown,
            &second_unknown,
            &delete,
            &last,
            watch,
        ]);
    }
}

/// No client saw revision 3, which either of two writes with unknown outcomes could have created.
/// But a watch that covers the key of one of them received all events up to revision 4, and none
/// for that write.
#[test]
fn a_write_without_a_watch_event_did_not_happen() {
    // Client N puts the value N, and its request runs from 10 N to 10 N + 5 ns.
    let put = |client: u32, key: &str, outcome: &str| {
        format!(
            r#"{{"client":{client},"endpoint":"n0","start_ns":{client}0,"end_ns":{client}5,"request":{{"put":{{"key":"{key}","value":"{client}"}}}},"outcome":{outcome}}}"#
        )
    };
    let acknowledged =
        |revision: u64| format!(r#"{{"ok":{{"revision":{revision},"reply":"put"}}}}"#);

    let first = put(1, "r/0", &acknowledged(2));
    let last = put(4, "r/0", &acknowledged(4));
    let unknown = ["r/1", "s/1"].map(|key| put(2, key, r#"{"unknown":"lost"}"#));
    let put_event = |value: u32, revision: u64, version: u64| {
        format!(
            r#"{{"put":{{"kv":{{"key":"r/0","value":"{value}","create_revision":2,"mod_revision":{revision},"version":{version}}}}}}}"#
        )
    };
    // The watch of r/ got only the two acknowledged puts, so the put of s/1 created revision 3.
    let watch = format!(
        r#"{{"client":6,"endpoint":"n0","start_ns":60,"end_ns":90,"request":{{"watch":{{"watch":6,"keys":{{"prefix":"r/"}},"start_revision":2}}}},"outcome":{{"ok":{{"revision":4,"reply":{{"watch":{{"responses":[{{"at_ns":70,"revision":4,"events":[{},{}]}}],"end":"closed"}}}}}}}}}}"#,
        put_event(1, 2, 1),
        put_event(4, 4, 2)
    );

    // The order of the two puts with unknown outcomes in the history must not matter.
    for order in [[0, 1], [1, 0]] {
        let [first_unknown, second_unknown] = order.map(|index| unknown[index].clone());
        assert_history_passes(&[&first, &first_unknown, &second_unknown, &last, &watch]);
    }
}
