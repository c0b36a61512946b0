//! `export`: prints keys as they are read, with a line for each, so that differences between two
//! files are easy to read.
//!
//! In JSON, `Data` is a string if it is text, and an object with base64 otherwise.

use kv_client::{Client, internals::RangePages};
use kv_proto::rewrite::Data;
use serde_json::json;

use super::{parts::key_progress_bar, report::warn_of_leased_keys};
use crate::{commands::CommandResult, exit::Exit, output::print};

/// What follows the last key. A file that lacks it is refused, so an export that fails halfway
/// cannot make an import delete the keys that are missing from it.
pub(super) const JSON_FOOTER: &str = "\n  ]\n}\n";

pub(super) async fn run(client: &Client, prefix: &[u8], revision: i64) -> CommandResult {
    let mut pages = RangePages::new(client, prefix, revision);

    // If the keys are printed to the terminal, they would mix with the progress bar. An empty
    // template hides it.
    let template = if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        ""
    } else {
        "{wide_bar} {human_pos} of {human_len} keys"
    };
    let key_count = 0; // Unknown until the first page arrives.
    let progress = key_progress_bar(template, key_count);

    let mut keys_read = 0;
    let mut keys_written = 0;
    while let Some(page) = pages.next().await? {
        let mut text = String::new();
        if keys_read == 0 {
            text = json_header(prefix, page.header.map_or(0, |header| header.revision));
            progress.set_length(page.count.unsigned_abs());
        }

        keys_read += page.kvs.len();
        for kv in page.kvs.into_iter().filter(|kv| kv.lease == 0) {
            text += &json_entry_line(keys_written == 0, Data(kv.key), Data(kv.value));
            keys_written += 1;
        }

        print(text)?;
        progress.set_position(keys_read as u64);
    }
    drop(progress);

    print(JSON_FOOTER)?;
    let skipped_leased_keys = keys_read - keys_written;
    warn_of_leased_keys(skipped_leased_keys);
    Ok(Exit::Ok)
}

pub(super) fn json_header(prefix: &[u8], revision: i64) -> String {
    let prefix = json!(Data(prefix.to_vec().into()));
    format!("{{\n  \"prefix\": {prefix},\n  \"revision\": {revision},\n  \"keys\": [")
}

pub(super) fn json_entry_line(is_first: bool, key: Data, value: Data) -> String {
    let comma = if is_first { "" } else { "," };
    format!(
        "{comma}\n    {{\"key\": {}, \"value\": {}}}",
        json!(key),
        json!(value)
    )
}
