//! Guards the commands in which an empty key selects all keys. In `del "$UNSET" --prefix`, that is
//! an accident.
//!
//! Scripts also clear a store in this way on purpose, and some of them have a terminal, as with
//! `docker exec -t`. A confirmation prompt would block them, so on a terminal `del` only warns and
//! then pauses, which lets the user cancel it.

use kv_client::internals::ZERO_KEY;
use kv_process::{errln, words::count};
use kv_proto::etcdserverpb::{RequestOp, TxnResponse, request_op::Request, response_op::Response};

/// Whether a range is the whole keyspace. `ZERO_KEY` is the smallest key, and as `range_end` it
/// means that there is no upper end.
pub(crate) fn is_all_keys(key: &[u8], range_end: &[u8]) -> bool {
    key == ZERO_KEY && range_end == ZERO_KEY
}

/// Whether a branch of a transaction deletes all keys.
pub(crate) fn deletes_all_keys(branch: &[RequestOp]) -> bool {
    branch.iter().any(|op| match &op.request {
        Some(Request::RequestDeleteRange(deletion)) => {
            is_all_keys(&deletion.key, &deletion.range_end)
        }
        _ => false,
    })
}

/// Whether a transaction has deleted any key.
pub(crate) fn has_deleted_keys(response: &TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponseDeleteRange(deletion)) => deletion.deleted > 0,
        _ => false,
    })
}

/// Warns that `del` is about to delete all keys. `key_count` is their number, if it is known.
pub(crate) fn warn_of_deletion(key_count: Option<usize>) {
    let count_suffix = key_count.map(|key_count| format!(" ({})", count(key_count, "key")));
    errln!(
        "warning: the key is empty, so del deletes all keys in the store{}",
        count_suffix.unwrap_or_default()
    );
}

/// The warning for commands other than `del`. `subject` is what applies to all keys, such as "this
/// permission".
pub(crate) fn warn_of_empty_prefix(subject: &str) {
    errln!("warning: the prefix is empty, so {subject} applies to all keys in the store");
}
