//! Tells the user how to get back what a command has deleted or overwritten.

use std::io::IsTerminal;
use std::time::Duration;

use kv_client::{Client, Code, Error, When};
use kv_process::errln;
use kv_proto::etcdserverpb::ResponseHeader;

use crate::hint_command::{HintCommandBuilder, key_arguments};

/// The timeout of the request that checks whether the server supports `undo`. The write is done by
/// then, so the hint must not delay the command for long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the command that reverses the write with this header, which has changed these keys.
pub(crate) async fn print_undo_hint(
    client: &Client,
    hint_builder: &HintCommandBuilder,
    header: Option<&ResponseHeader>,
    key: &[u8],
    range_end: &[u8],
) {
    let Some(&ResponseHeader { revision, .. }) = header else {
        return;
    };

    if is_undo_unsupported(client, revision).await {
        errln!(
            "this server has no undo; to read the previous state: {} {}",
            hint_builder.command(&format!("get --rev {}", revision - 1)),
            key_arguments(key, range_end)
        );
        return;
    }

    let is_range = !range_end.is_empty();
    let mut words = format!("undo {revision}");
    if is_range {
        // Running programs may write some of the keys again at once. That must not prevent the undo
        // for the other keys.
        words += " --keep-later";
    }
    words += yes_flag_if_no_terminal();
    // A range may be too large for one revision. Without a terminal, `undo` cannot ask whether to
    // use several.
    if is_range && !std::io::stdin().is_terminal() {
        words += " --in-parts";
    }

    // `command` adds the name of the program, and the flags with which it reached the cluster.
    errln!("to undo this: {}", hint_builder.command(&words));
}

/// The command that reverses all parts of a rewrite, of which `revision` is one.
pub(crate) fn undo_all_parts_command(hint_builder: &HintCommandBuilder, revision: i64) -> String {
    hint_builder.command(&format!(
        "undo {revision} --all-parts{}",
        yes_flag_if_no_terminal()
    ))
}

/// Without a terminal, `undo` cannot ask for confirmation.
fn yes_flag_if_no_terminal() -> &'static str {
    if std::io::stdin().is_terminal() {
        ""
    } else {
        " --yes"
    }
}

/// Whether the server lacks the history API that `undo` needs, as etcd does. A timeout or any other
/// error counts as support.
async fn is_undo_unsupported(client: &Client, revision: i64) -> bool {
    let probe = Box::pin(client.revision_at(When::Revision(revision)));
    matches!(
        tokio::time::timeout(PROBE_TIMEOUT, probe).await,
        Ok(Err(Error::Rejected {
            code: Code::Unimplemented,
            ..
        }))
    )
}
