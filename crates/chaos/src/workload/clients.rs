//! Clients that read and write keys: registers, compare-and-set, transactions on two keys, and
//! sets.
//!
//! New keys are used every few seconds (an epoch). Otherwise the history of a key could become too
//! long, or contain too many unknown outcomes, to be checked.

use std::collections::HashMap;
use std::time::Duration;

use quorate_checkers::history::{
    Compare, Keys, Op, OpReply, Outcome, RecordedCondition, Reply, Request, Txn, TxnReply,
};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{ClientSession, Pacer, Recorder, RequestMix};

/// How long the same keys are used.
const EPOCH_DURATION: Duration = Duration::from_secs(5);
/// Number of registers per epoch.
const REGISTERS: u32 = 12;
/// Number of keys for transactions per epoch.
const TRANSACTION_KEYS: u32 = 8;
/// A random number below 100 selects an operation. From this one on, it is an operation on a set.
const SET_OPERATIONS_START: i32 = 81;

/// The key prefix of an epoch's set.
pub(crate) fn set_name(recorder: &Recorder, epoch: u64) -> String {
    format!("{}set/{epoch}/", recorder.prefix())
}

/// The epoch at a time, in nanoseconds since the run began.
pub(crate) fn epoch_at(ns: u64) -> u64 {
    ns / u64::try_from(EPOCH_DURATION.as_nanos()).unwrap_or(u64::MAX)
}

/// Sends requests until the workload stops.
pub(super) async fn run(
    mut session: ClientSession,
    mut rng: StdRng,
    interval: Duration,
    mix: RequestMix,
) -> anyhow::Result<()> {
    let mut pacer = Pacer::new(interval);
    let mut last_values = HashMap::new();
    let mut epoch = 0;

    // Spreads the clients over an interval, because they all start at the same time.
    tokio::time::sleep(interval.mul_f64(rng.random_range(0.0..1.0))).await;

    while !session.should_stop() {
        pacer.wait().await;
        let current_epoch = epoch_at(session.recorder.now_ns());
        if current_epoch != epoch {
            epoch = current_epoch;
            last_values = HashMap::new();
        }

        match mix {
            RequestMix::Everything | RequestMix::WithoutSets => {
                run_random_operation(&mut session, &mut rng, mix, epoch, &mut last_values).await?
            }
            RequestMix::Writes => drop(
                session
                    .send_request(set_add_request(&session.recorder, epoch))
                    .await?,
            ),
        }
    }
    Ok(())
}

/// Runs one operation, or two for a transaction. `last_values` contains the last value of each
/// register that this client saw, or `None` if the register did not exist. A compare-and-set
/// expects that value.
async fn run_random_operation(
    session: &mut ClientSession,
    rng: &mut StdRng,
    mix: RequestMix,
    epoch: u64,
    last_values: &mut HashMap<String, Option<String>>,
) -> anyhow::Result<()> {
    let prefix = session.recorder.prefix();
    let register = format!(
        "{prefix}register/{epoch}/{}",
        rng.random_range(0..REGISTERS)
    );
    let value = format!("v{}", session.recorder.next_unique_id());

    // The width of each range is the share of an operation, in percent. Those on sets come last.
    let choices = if mix == RequestMix::WithoutSets {
        SET_OPERATIONS_START
    } else {
        100
    };
    let request = match rng.random_range(0..choices) {
        0..34 => Request::Read {
            keys: Keys::Key(register.clone()),
            // One in five reads is serializable.
            serializable: rng.random_range(0..5) == 0,
            revision: None,
        },
        34..54 => Request::Put {
            key: register.clone(),
            value: value.clone(),
            lease: None,
        },
        54..57 => Request::Delete {
            keys: Keys::Key(register.clone()),
        },
        57..69 => Request::CompareAndSet {
            expected: last_values.get(&register).cloned().flatten(),
            key: register.clone(),
            value: value.clone(),
        },
        69..SET_OPERATIONS_START => return run_two_key_transaction(session, rng, epoch).await,
        SET_OPERATIONS_START..98 => set_add_request(&session.recorder, epoch),
        _ => Request::SetRead {
            set: set_name(&session.recorder, epoch),
            serializable: false,
        },
    };

    let outcome = session.send_request(request.clone()).await?;
    remember_value(last_values, register, value, &request, &outcome);
    Ok(())
}

/// A new element for the set of an epoch.
fn set_add_request(recorder: &Recorder, epoch: u64) -> Request {
    Request::SetAdd {
        set: set_name(recorder, epoch),
        element: format!("e{}", recorder.next_unique_id()),
    }
}

/// Remembers the value of a register after an operation, if the outcome is known.
fn remember_value(
    last_values: &mut HashMap<String, Option<String>>,
    register: String,
    value: String,
    request: &Request,
    outcome: &Outcome,
) {
    let Outcome::Ok(response) = outcome else {
        return;
    };
    match (&response.reply, request) {
        (Reply::Read(kvs), Request::Read { .. }) => {
            last_values.insert(register, kvs.first().map(|kv| kv.value.clone()));
        }
        (Reply::Put | Reply::CompareAndSet { succeeded: true }, _) => {
            last_values.insert(register, Some(value));
        }
        (Reply::Delete { .. }, _) => {
            last_values.insert(register, None);
        }
        _ => {}
    }
}

/// Reads two keys in one transaction, and writes both in another one if neither has changed in
/// between.
async fn run_two_key_transaction(
    session: &mut ClientSession,
    rng: &mut StdRng,
    epoch: u64,
) -> anyhow::Result<()> {
    let first = rng.random_range(0..TRANSACTION_KEYS);
    // A random offset selects a different key.
    let second = (first + rng.random_range(1..TRANSACTION_KEYS)) % TRANSACTION_KEYS;
    let prefix = session.recorder.prefix();
    let keys = [first, second].map(|number| format!("{prefix}account/{epoch}/{number}"));

    let reads: Vec<Op> = keys
        .iter()
        .map(|key| Op::Read(Keys::Key(key.clone())))
        .collect();
    let lookup = Request::Txn(Txn {
        then: reads.clone(),
        ..Txn::default()
    });
    let Outcome::Ok(response) = session.send_request(lookup).await? else {
        return Ok(());
    };
    let Reply::Txn(TxnReply { results, .. }) = response.reply else {
        return Ok(());
    };

    let compares = keys.iter().zip(&results).map(|(key, result)| {
        let revision = match result {
            // A missing key has the modification revision 0.
            OpReply::Read(kvs) => kvs.first().map_or(0, |kv| kv.mod_revision),
            // The transaction has only reads, so these do not occur.
            OpReply::Put | OpReply::Delete(_) => 0,
        };
        Compare {
            key: key.clone(),
            is: RecordedCondition::ModRevision(revision),
        }
    });
    let puts = keys.iter().map(|key| Op::Put {
        key: key.clone(),
        value: format!("v{}", session.recorder.next_unique_id()),
        lease: None,
    });
    let write = Request::Txn(Txn {
        compares: compares.collect(),
        then: puts.collect(),
        otherwise: reads,
    });
    session.send_request(write).await?;
    Ok(())
}
