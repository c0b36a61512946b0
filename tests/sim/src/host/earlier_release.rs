//! Checks what a node receives while it stands in for an earlier release.
//!
//! Such a node runs today's code with `--compatible-with`, so it can read every entry. The release
//! itself would exit at an entry whose frame has a version that it does not know.

use std::{sync::Arc, time::Duration};

use kv_node::Formats;
use kv_wal::Wal;
use tokio::time::sleep;

use crate::{net::Host, verdict::Verdict};

/// Short enough that no entry is purged from the log before it is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The first byte of an entry with a command. The second is the version of the command's frame.
const COMMAND_KIND: u8 = 1;

/// The latest version of a command's frame that the releases with a protocol version can read.
fn frame_version_max(protocol: u32) -> u8 {
    match protocol {
        1 => 1,
        2 => 2,
        3 => 4,
        4 => 6,
        5 => 7,
        _ => panic!("add the frame versions of protocol {protocol}"),
    }
}

/// Checks the entries that are appended to a log from now on, until one of them is unreadable.
pub(super) fn check_new_entries(
    wal: Wal,
    formats: Formats,
    host: Host,
    verdict: Arc<Verdict>,
) -> impl Future<Output = ()> {
    let protocol = formats.protocol;
    let mut checked_index = wal.last().map_or(0, |last| last.index);

    async move {
        loop {
            sleep(CHECK_INTERVAL).await;
            // The read fails once the node has closed its log.
            let entries = wal.read(checked_index + 1..u64::MAX, usize::MAX);

            for entry in entries.unwrap_or_default() {
                checked_index = entry.position.index;
                if let [COMMAND_KIND, version, ..] = entry.payload[..]
                    && version > frame_version_max(protocol)
                {
                    return verdict.add_violation(format!(
                        "node {host} speaks protocol {protocol}, and was sent an entry that it cannot read: \
                         entry {checked_index} has version {version}"
                    ));
                }
            }
        }
    }
}
