//! Saves the table of extended tokens, so that it survives a restart of all members.
//!
//! The file contains a BLAKE3 hash and the encoded table. Without it, clients only have to log in
//! again, so no error here stops a node.
//!
//! A login token is extended when using it postpones its expiry.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use kv_wal::incidents;

use crate::{node::Node, runtime::blocking::spawn_blocking, security::auth::EXTENSIONS_BYTES_MAX};

const TOKENS_FILE: &str = "tokens.used";
/// A large table is saved less often than once a second, because log syncs wait behind it.
const SAVE_BYTES_PER_SECOND_MAX: usize = 64 << 10;

/// Adds the saved entries to the table. Blocks.
pub(crate) fn load(node: &Node, data_dir: &Path) {
    let path = data_dir.join(TOKENS_FILE);
    let read = kv_input::read(&path, blake3::OUT_LEN + EXTENSIONS_BYTES_MAX);
    // An incident is a file error that the node reports in its status.
    let content = match incidents::record_if_failed(&path, "read", read) {
        Ok(content) => content,
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => {
            tracing::warn!(%error, "cannot read {TOKENS_FILE}: clients may have to log in again");
            return;
        }
    };

    match content.split_first_chunk::<{ blake3::OUT_LEN }>() {
        Some((hash, table)) if blake3::hash(table) == *hash => {
            node.authenticator().extensions().merge(table);
        }
        _ => tracing::warn!("{TOKENS_FILE} is damaged: clients may have to log in again"),
    }
}

/// Saves the table if it has changed, and returns its size in bytes. Blocks.
pub(crate) fn save(node: &Node, data_dir: &Path) -> usize {
    let mut saved_version = node.inner.tokens.saved_version.lock();
    // The changes since version 0 are the whole table.
    let (version, table) = node.authenticator().extensions().changes_since(0);

    if version != *saved_version {
        let path = data_dir.join(TOKENS_FILE);
        let content = [&blake3::hash(&table).as_bytes()[..], &table].concat();
        match incidents::record_if_failed(
            &path,
            "write",
            kv_process::private::replace(&path, &content),
        ) {
            Ok(()) => *saved_version = version,
            // Disk errors and a full disk have their own reports.
            Err(error) => tracing::debug!(%error, "cannot save which tokens are in use"),
        }
    }
    table.len()
}

/// Saves the table whenever it changes.
pub(crate) async fn run(node: Node, data_dir: PathBuf) {
    loop {
        node.inner.tokens.save_needed.notified().await;

        let node = node.clone();
        let data_dir = data_dir.clone();
        let bytes = spawn_blocking(move || save(&node, &data_dir))
            .await
            .unwrap_or(0);
        let pause_s = 1 + bytes / SAVE_BYTES_PER_SECOND_MAX;
        tokio::time::sleep(Duration::from_secs(pause_s as u64)).await;
    }
}
