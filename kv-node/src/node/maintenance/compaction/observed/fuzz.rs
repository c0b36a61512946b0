//! Checks the use of saved revision samples, for the fuzz target `node-json`.

use std::time::Duration;

use super::{ObservedRevisions, RevisionSamples};

const PERIOD: Duration = Duration::from_secs(30 * 60);
const STARTED_AT: Duration = Duration::from_secs(1_000_000);
const CURRENT_REVISION: i64 = 10;

/// Reads the input as saved samples. They never select a future revision, and have no effect after
/// one period.
pub(crate) fn check_revision_samples(input: &[u8]) {
    let Ok(samples) = serde_json::from_slice::<RevisionSamples>(input) else {
        return;
    };
    let mut observed = ObservedRevisions::new(PERIOD, samples, STARTED_AT, CURRENT_REVISION);

    let target = observed.sample(STARTED_AT, CURRENT_REVISION);
    assert!(target.is_none_or(|revision| revision <= CURRENT_REVISION));

    let target = observed.sample(STARTED_AT + PERIOD, CURRENT_REVISION + 1);
    assert_eq!(target, Some(CURRENT_REVISION));
    assert_eq!(observed.samples.len(), 2);
}
