//! Warns if a second argument turns a key into a range. In `del alan turing`, the quotes around one
//! key are probably missing.
//!
//! The deletion is not refused, because etcdctl accepts it and scripts rely on it.

use std::{io::IsTerminal, time::Duration};

use bytes::Bytes;
use kv_client::Client;
use kv_process::{errln, words::count};
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

use crate::text::quoted;

/// Long enough to read the warning and press Ctrl-C.
const CANCEL_WINDOW: Duration = Duration::from_secs(4);

/// Says how many keys the range has. In a terminal, it then leaves time to cancel, unless
/// `is_confirmed`.
pub(crate) async fn count_and_warn_about_range(
    client: &Client,
    deletion: &DeleteRangeRequest,
    is_confirmed: bool,
) {
    let key_count = count_keys(client, deletion).await;
    print_warning(deletion, key_count);
    if key_count != Some(0) && !is_confirmed {
        pause_for_cancel().await;
    }
}

/// The number of keys that a deletion selects, or `None` if they cannot be counted. That must not
/// prevent the deletion: the user may have permission to write these keys, but not to read them.
pub(crate) async fn count_keys(client: &Client, deletion: &DeleteRangeRequest) -> Option<usize> {
    let request = RangeRequest {
        key: deletion.key.clone(),
        range_end: deletion.range_end.clone(),
        count_only: true,
        ..RangeRequest::default()
    };
    usize::try_from(client.range(request).await.ok()?.count).ok()
}

/// Warns about the deletions of a transaction. Their keys are not counted, so that the transaction
/// stays a single request, as in etcdctl.
pub(crate) async fn warn_about_txn_ranges(deletions: &[DeleteRangeRequest]) {
    for deletion in deletions {
        print_warning(deletion, None);
    }
    if !deletions.is_empty() {
        pause_for_cancel().await;
    }
}

/// Points out the range of a command that deletes nothing. Scripts get no such note, because their
/// ranges are rarely typing errors.
pub(crate) fn print_range_note(key: &[u8], range_end: Option<&Bytes>) {
    if let Some(end) = range_end.filter(|end| !end.is_empty() && std::io::stderr().is_terminal()) {
        errln!(
            "note: two arguments select all keys from {} up to {}. Quote a key that contains spaces",
            quoted(key),
            quoted(end)
        );
    }
}

fn print_warning(deletion: &DeleteRangeRequest, key_count: Option<usize>) {
    errln!(
        "warning: del with two arguments deletes a range: {} from {} up to {}. Quote a key that contains spaces, or pass --range",
        key_count.map_or_else(
            || "all keys".to_owned(),
            |key_count| count(key_count, "key")
        ),
        quoted(&deletion.key),
        quoted(&deletion.range_end)
    );
}

/// Gives the user time to press Ctrl-C, if standard error is a terminal.
pub(crate) async fn pause_for_cancel() {
    if std::io::stderr().is_terminal() {
        errln!(
            "continuing in {} s; press Ctrl-C to cancel",
            CANCEL_WINDOW.as_secs()
        );
        tokio::time::sleep(CANCEL_WINDOW).await;
    }
}
