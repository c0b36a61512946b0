//! The fuzz target for the small texts, mostly JSON, that a node reads from requests, headers and
//! its own files.

use std::{collections::BTreeSet, fmt::Debug};

use kv_backup::RevisionChange;
use kv_core::{EndedLeases, RevisionSkip};
use kv_proto::internals::{
    balancers::{Balancer, LISTED_INSTANCES_MAX},
    lease_prune::PruneRequest,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    api::rest::fuzz::check_quota_limits,
    node::{
        archiver::unarchived::fuzz::check_checkpoint,
        maintenance::compaction::observed::fuzz::check_revision_samples,
        replication::source_log::fuzz::check_source_history,
    },
    telemetry::instruments::BalancerReports,
};

const BALANCERS_MAX: usize = 32;
const REPORT_TEXT_BYTES_MAX: usize = 64;

/// Reads the input as the limits of a quota, a request to prune leases, the history of a standby's
/// source, the revision change of a restore, the reports of balancers, an author's address, a
/// checkpoint of unarchived revisions, and the samples of auto-compaction.
///
/// # Panics
/// If something is accepted that exceeds a limit, or changes when it is written and read again.
pub fn node_json(input: &[u8]) {
    check_quota_limits(input);
    check_source_history(input);
    check_round_trip::<PruneRequest>(input);
    check_round_trip::<RevisionChange>(input);
    check_balancer_reports(input);
    check_ended_leases(&String::from_utf8_lossy(input));
    check_checkpoint(input);
    check_revision_samples(input);
}

/// Valid inputs for each parser.
pub fn node_json_seeds() -> Vec<Vec<u8>> {
    let texts = [
        r#"{"bytes_max":1000,"keys_max":null}"#,
        r#"{"idle_ms":5,"idle_for_half_ttl":true,"granted_by":"a","ttl_s":60,"from":1}"#,
        r#"{"with_keys":true,"revoke":[1,-2],"previewed":9}"#,
        r#"{"id":7,"since":2,"promotions":1,"ancestors":[{"id":6,"revision":2}]}"#,
        r#"{"id":7,"log":{"incarnation":3,"terms":[[1,0,null],[2,5,8]],"last_index":9}}"#,
        "{\"id\":\"a\",\"is_stopping\":true}\n{\"id\":\"b\"}\n{\"id\":\"a\",\"host\":\"h\"}",
        r#"{"site":{"state":"up","instances":[{"name":"w","requests_per_s":1.5}]}}"#,
        r#"{"version":"1","store":{"listener":{"ip":"::1","port":1},"usable":2}}"#,
        "10.0.0.9;ttl=0:60,153:3600,200:0",
        r#"[{"start":3,"end":6},3,null]"#,
        r#"[[{"secs":60,"nanos":0},2],[{"secs":4000,"nanos":5},9]]"#,
    ];
    let mut seeds: Vec<Vec<u8>> = texts.map(|text| text.as_bytes().to_vec()).into();

    let skip = RevisionChange::Skip {
        skip: RevisionSkip::KeepHistory,
    };
    for change in [skip, RevisionChange::Bump(Default::default())] {
        seeds.push(serde_json::to_vec(&change).expect("it has no map"));
    }
    seeds
}

fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(input: &[u8]) {
    if let Ok(value) = serde_json::from_slice::<T>(input) {
        let json = serde_json::to_vec(&value).expect("what was read can be written");
        assert_eq!(serde_json::from_slice::<T>(&json).ok(), Some(value));
    }
}

/// Records each line as a report. What is kept is bounded, and other members can read it.
fn check_balancer_reports(input: &[u8]) {
    let reports = BalancerReports::default();
    let now = Instant::now();
    for line in input.split(|byte| *byte == b'\n') {
        reports.record(line, None, now);
    }

    let balancers = reports.list(now);
    assert!(balancers.len() <= BALANCERS_MAX);
    let mut ids = BTreeSet::new();
    for balancer in &balancers {
        let report = &balancer.report;
        assert!(ids.insert(&report.id), "a balancer is listed once");

        let mut texts = vec![&report.id, &report.host, &report.version];
        if let Some(site) = &report.site {
            assert!(site.instances.len() <= LISTED_INSTANCES_MAX);
            texts.extend(site.instances.iter().flat_map(|it| [&it.name, &it.state]));
        }
        assert!(texts.iter().all(|text| text.len() <= REPORT_TEXT_BYTES_MAX));

        let json = serde_json::to_vec(balancer).expect("what was read can be written");
        let reread: Balancer = serde_json::from_slice(&json).expect("it was just written");
        assert_eq!(reread.report.name(), report.name());
    }
}

/// A TTL comes only from the runs, and no address can change the runs that follow it.
fn check_ended_leases(stored: &str) {
    let (address, ended) = EndedLeases::split_address(stored);
    let runs = stored.strip_prefix(address).expect("the address is first");
    for ttl_s in [0, 153, i64::MAX]
        .into_iter()
        .filter_map(|sub| ended.ttl_s(sub))
    {
        assert!(ttl_s != 0 && runs.contains(&ttl_s.unsigned_abs().to_string()));
    }

    let with_runs = format!("{address};ttl=1:60,3:0");
    let (reread_address, ended) = EndedLeases::split_address(&with_runs);
    assert_eq!(reread_address, address);
    let ttls = [0, 1, 2, 3].map(|sub| ended.ttl_s(sub));
    assert_eq!(ttls, [None, Some(60), Some(60), None]);
}
