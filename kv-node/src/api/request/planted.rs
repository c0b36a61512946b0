//! Deliberate bugs in the API, which the simulation must detect. See tests/support/planted.

use std::time::Duration;

use kv_core::{Caller, Range, RangeResult, Response, Txn};

use super::{
    calls::{Api, Consistency},
    session::Session,
};
use crate::api::{errors::ApiError, large_responses::admission::MemoryClaim};

/// Reads the first half of a range earlier than the second one.
pub(in crate::api) async fn read_torn_range(
    api: &Api,
    caller: &Caller,
    range: &Range,
) -> Result<(i64, RangeResult), ApiError> {
    if range.range_end.is_empty() {
        return api.range_for_internal_use(caller, range).await;
    }

    let (_, earlier) = api.range_for_internal_use(caller, range).await?;
    // Leave time for a write between the two reads.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let (revision, mut later) = api.range_for_internal_use(caller, range).await?;

    // Replace the first half of the later result with that of the earlier one.
    let half = earlier.kvs.len() / 2;
    let stale_kvs = earlier.kvs[..half].iter().cloned();
    later
        .kvs
        .retain(|kv| earlier.kvs[..half].iter().all(|old| old.key != kv.key));
    later.kvs.splice(0..0, stale_kvs);
    Ok((revision, later))
}

/// Evaluates the compares of a transaction before it is proposed, and removes them if they hold. A
/// write that commits in between then goes unnoticed.
pub(in crate::api) async fn evaluate_compares_early(
    session: &Session,
    txn: Txn,
) -> Result<Txn, ApiError> {
    let compares = Txn {
        compare: txn.compare.clone(),
        ..Txn::default()
    };
    let (_, response) = session
        .read_txn(
            // No client receives this result, so it does not wait for response memory.
            &mut MemoryClaim::exempt(),
            compares,
            Consistency::Serializable,
        )
        .await?;

    let compares_succeeded = matches!(
        response,
        Response::Txn {
            succeeded: true,
            ..
        }
    );
    Ok(Txn {
        compare: if compares_succeeded {
            Vec::new()
        } else {
            txn.compare
        },
        ..txn
    })
}
