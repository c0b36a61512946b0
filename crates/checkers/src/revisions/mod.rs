//! Checks strict serializability: every write transaction has a revision, and the order of
//! revisions must explain every response and agree with real time.
//!
//! `OutsideWrites` are the revisions created by clients that the history does not record.

mod key_groups;
mod observations;
mod origins;
mod replay;
mod revision_times;
mod store;

pub(crate) use replay::ReplayResult;
pub(crate) use revision_times::RevisionTimes;
pub(crate) use store::KeyChange;

use crate::call::CallResponse;
use crate::history::Record;
use crate::key_index::KeyIndex;
use crate::outside_writes::OutsideWrites;
use crate::{Check, Verdict};
use observations::Observations;
use replay::{ReplayError, Replayer};

/// The checks for the report, and the replay that they are based on.
pub(crate) struct RevisionChecks<'a> {
    pub(crate) checks: Vec<Check>,
    /// `None` if no order explains the responses.
    pub(crate) replay: Option<ReplayResult<'a>>,
}

/// Replays the history on a model of the store, and reports separately on reads of past states and
/// on all other operations. `outside_writes` is `None` if only the recorded clients write.
pub(crate) fn check<'a>(
    history: &'a [Record],
    key_index: &'a KeyIndex,
    revision_times: &RevisionTimes,
    outside_writes: Option<&OutsideWrites>,
) -> RevisionChecks<'a> {
    let (replay, order_verdict, past_read_verdict) =
        match replay_history(history, key_index, revision_times, outside_writes) {
            Ok((replay, None)) => (Some(replay), Verdict::Ok, Verdict::Ok),
            Ok((replay, Some(past_read_failure))) => {
                (Some(replay), Verdict::Ok, Verdict::from(past_read_failure))
            }
            Err(failure) => (None, Verdict::from(failure), Verdict::Ok),
        };

    // Only KV operations that got a response are counted.
    let mut operation_count = 0;
    let mut past_read_count = 0;
    for record in history
        .iter()
        .filter(|record| CallResponse::from_record(record).is_some())
    {
        if is_past_read(record) {
            past_read_count += 1;
        } else {
            operation_count += 1;
        }
    }

    let mut checks = Vec::new();
    if operation_count > 0 {
        checks.push(Check {
            checker: "transactions are strictly serializable".into(),
            checked: operation_count,
            of: "operations".into(),
            verdict: order_verdict,
        });
    }
    if past_read_count > 0 {
        checks.push(Check {
            checker:
                "serializable reads and reads of old revisions match the state at their revision"
                    .into(),
            checked: past_read_count,
            of: "reads".into(),
            verdict: past_read_verdict,
        });
    }
    RevisionChecks { checks, replay }
}

/// Whether an operation may read an older state than the current one.
fn is_past_read(record: &Record) -> bool {
    let read_revision = record.request.as_of();
    record.request.is_serializable() || read_revision.is_some()
}

/// Replays the history. If that only succeeds without the reads of past states, also returns what
/// is wrong with those reads.
fn replay_history<'a>(
    history: &'a [Record],
    key_index: &'a KeyIndex,
    revision_times: &RevisionTimes,
    outside_writes: Option<&OutsideWrites>,
) -> Result<(ReplayResult<'a>, Option<ReplayError>), ReplayError> {
    revision_times::check_real_time_order(history, revision_times)
        .map_err(ReplayError::Violation)?;
    let writers = revision_times::writers_by_revision(history).map_err(ReplayError::Violation)?;

    let mut replayer = Replayer {
        history,
        key_index,
        revision_times,
        writers: &writers,
        outside_writes,
        checks_lock_order: true,
        checks_lease_expiry: true,
        observations: Observations::from_history(history, key_index),
    };

    // The first replay applies all constraints, including what watches and reads observed.
    let all_records = |_: &Record| true;
    let undecided_reason = match replayer.run(all_records) {
        Ok(result) => return Ok((result, None)),
        Err(ReplayError::Violation(_)) => None,
        Err(ReplayError::Undecided(why)) => Some(why),
    };

    // The replay is repeated without the constraints of locks, leases and watches. These have their
    // own checkers, which report a violation from the result of this replay.
    replayer.checks_lock_order = false;
    replayer.checks_lease_expiry = false;
    replayer.observations = Observations::default();
    let (result, past_read_failure) = match replayer.run(all_records) {
        Ok(result) => (result, None),
        // If a last replay succeeds without the reads of past states, they caused the failure.
        Err(failure) => (replayer.run(|record| !is_past_read(record))?, Some(failure)),
    };
    Ok((
        ReplayResult {
            undecided_reason,
            ..result
        },
        past_read_failure,
    ))
}

impl From<ReplayError> for Verdict {
    fn from(failure: ReplayError) -> Verdict {
        match failure {
            ReplayError::Violation(explanation) => Verdict::Violation { explanation },
            ReplayError::Undecided(why) => Verdict::Undecided { why },
        }
    }
}
