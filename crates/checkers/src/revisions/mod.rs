//! Checks strict serializability: every write transaction has a revision, and the order of
//! revisions must explain every response and agree with real time.

mod key_groups;
mod known;
mod makers;
mod observed;
mod replay;
mod store;

pub(crate) use known::Known;
pub(crate) use replay::Replayed;
pub(crate) use store::Change;

use crate::call::CallResponse;
use crate::history::Record;
use crate::names::Names;
use crate::outside_writes::OutsideWrites;
use crate::{Check, Verdict};
use observed::Observed;
use replay::{Failure, Replay};

/// What the revisions of a history show.
pub(crate) struct Revisions<'a> {
    pub(crate) checks: Vec<Check>,
    /// `None` if no order explains the responses.
    pub(crate) replayed: Option<Replayed<'a>>,
}

pub(crate) fn check<'a>(
    history: &'a [Record],
    names: &'a Names,
    known: &Known,
    strangers: Option<&OutsideWrites>,
) -> Revisions<'a> {
    let past =
        |record: &Record| record.request.is_serializable() || record.request.as_of().is_some();
    let count = |of_past: bool| {
        history
            .iter()
            .filter(|record| past(record) == of_past && CallResponse::of(record).is_some())
            .count() as u64
    };
    let mut order = Verdict::Ok;
    let mut past_reads = Verdict::Ok;
    let mut replayed = None;
    match replay(history, names, known, strangers, &past) {
        Ok((all, past_failure)) => {
            replayed = Some(all);
            past_reads = past_failure.map_or(Verdict::Ok, Verdict::from);
        }
        Err(failure) => order = failure.into(),
    }
    let mut checks = Vec::new();
    if count(false) > 0 {
        checks.push(Check {
            checker: "transactions are strictly serializable".into(),
            checked: count(false),
            of: "operations".into(),
            verdict: order,
        });
    }
    if count(true) > 0 {
        checks.push(Check {
            checker:
                "serializable reads and reads of old revisions match the state at their revision"
                    .into(),
            checked: count(true),
            of: "reads".into(),
            verdict: past_reads,
        });
    }
    Revisions { checks, replayed }
}

/// Replays the history. If that only succeeds without the reads of past states, also returns what
/// is wrong with those reads.
fn replay<'a>(
    history: &'a [Record],
    names: &'a Names,
    known: &Known,
    strangers: Option<&OutsideWrites>,
    past: &impl Fn(&Record) -> bool,
) -> Result<(Replayed<'a>, Option<Failure>), Failure> {
    known::real_time(history, known).map_err(Failure::Violation)?;
    let writers = known::writers(history).map_err(Failure::Violation)?;
    let mut replay = Replay {
        history,
        names,
        known,
        writers: &writers,
        strangers,
        checks_lock_order: true,
        checks_lease_expiry: true,
        observed: Observed::of(history, names),
    };
    let doubt = match replay.run(|_| true) {
        Ok(replayed) => return Ok((replayed, None)),
        Err(Failure::Violation(_)) => None,
        Err(Failure::Undecided(why)) => Some(why),
    };
    // Locks, leases and watches have their own checkers, so their violations are ignored here.
    replay.checks_lock_order = false;
    replay.checks_lease_expiry = false;
    replay.observed = Observed::default();
    let (replayed, failure) = match replay.run(|_| true) {
        Ok(replayed) => (replayed, None),
        Err(failure) => (replay.run(|record| !past(record))?, Some(failure)),
    };
    Ok((Replayed { doubt, ..replayed }, failure))
}

impl From<Failure> for Verdict {
    fn from(failure: Failure) -> Verdict {
        match failure {
            Failure::Violation(explanation) => Verdict::Violation { explanation },
            Failure::Undecided(why) => Verdict::Undecided { why },
        }
    }
}
