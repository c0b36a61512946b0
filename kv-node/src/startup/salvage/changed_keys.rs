//! `salvage --keys-since`: writes the keys that have changed since a revision, as a file for
//! `quorate import`. This rescues the writes of an abandoned member without serving its data.
//!
//! The file has the format of `quorate export`. It names no prefix, so `import --prune` does not
//! take it for a complete copy.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
};

use bytes::Bytes;
use kv_core::{KeyRange, KeyValue, Record, Revision, State};
use kv_proto::rewrite::{Data, Entry};
use kv_store::salvage::Salvage;

use super::error::Error;

/// What the file contains, and which changes it cannot express.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ChangedKeys {
    pub(super) since: i64,
    pub(super) saved_count: usize,
    /// Keys that are left out, because they would outlive their lease.
    pub(super) leased_count: usize,
    /// Keys that were deleted and not written again, in order.
    pub(super) deleted: Vec<Bytes>,
    /// The compacted revision, if earlier deletions may be missing from `deleted`.
    pub(super) deletions_known_from: Option<i64>,
}

/// Writes the keys that were last written at the revision `since` or later durably to an empty
/// file. Its path is for error messages. `compacted` is that of the salvage's losses.
pub(super) fn write(
    salvage: &Salvage,
    compacted: i64,
    since: i64,
    file: &File,
    path: &Path,
) -> Result<ChangedKeys, Error> {
    let write_error = |error| Error::Write(path.to_owned(), error);
    let state = salvage.state();
    let mut changed = ChangedKeys {
        since,
        deleted: deleted_keys(state, since),
        deletions_known_from: (state.compacted() > since).then_some(state.compacted()),
        ..ChangedKeys::default()
    };

    let mut output = BufWriter::new(file);
    output.write_all(b"{\"keys\": [").map_err(write_error)?;
    for result in salvage.records(compacted) {
        let (revision, Record::Put(kv)) = result? else {
            continue;
        };
        if revision.main < since || !is_current_value(state, &kv.key, revision) {
            continue;
        }

        if kv.lease == 0 {
            let is_first = changed.saved_count == 0;
            write_entry(&mut output, kv, is_first).map_err(write_error)?;
            changed.saved_count += 1;
        } else {
            changed.leased_count += 1;
        }
    }

    output.write_all(b"\n]}\n").map_err(write_error)?;
    output.flush().map_err(write_error)?;
    file.sync_all().map_err(write_error)?;
    Ok(changed)
}

fn is_current_value(state: &State, key: &[u8], put: Revision) -> bool {
    let next = Revision {
        main: state.revision() + 1,
        sub: 0,
    };
    state.previous(key, next) == Some(put)
}

fn write_entry(output: &mut impl Write, kv: KeyValue, is_first: bool) -> io::Result<()> {
    let separator = if is_first { "\n  " } else { ",\n  " };
    output.write_all(separator.as_bytes())?;

    let entry = Entry {
        key: Data(kv.key),
        value: Data(kv.value),
    };
    serde_json::to_writer(output, &entry).map_err(io::Error::from)
}

fn deleted_keys(state: &State, since: i64) -> Vec<Bytes> {
    let all_keys = KeyRange::From(&[]);
    let max_keys = usize::MAX;
    let through_revision = i64::MAX;

    let mut deleted = Vec::new();
    state.visit_writes(all_keys, max_keys, through_revision, |key, write| {
        let is_deletion = write.version == 0;
        if is_deletion && write.at.main >= since {
            deleted.push(Bytes::copy_from_slice(key));
        }
        // Skip the key's older writes.
        false
    });
    deleted
}

#[cfg(test)]
mod tests {
    use kv_core::{Command, Compact, DeleteRange, LeaseGrant, LogCommand, Put};
    use serde_json::{Value, json};

    use super::*;

    const LEASE: i64 = 7;
    const NO_LEASE: i64 = 0;

    fn put(key: &'static str, value: &'static [u8], lease: i64) -> Command {
        Command::Put(Put {
            key: key.into(),
            value: Bytes::from_static(value),
            lease,
            ..Put::default()
        })
    }

    fn delete(key: &'static str) -> Command {
        Command::DeleteRange(DeleteRange {
            key: key.into(),
            ..DeleteRange::default()
        })
    }

    fn export(commands: &[Command], since: i64) -> (ChangedKeys, Value) {
        let dir = tempfile::tempdir().unwrap();
        let mut salvage = Salvage::read(None, dir.path(), &mut |_, _| {}).unwrap();
        for command in commands {
            salvage.apply(&LogCommand::Plain(command.clone())).unwrap();
        }

        let is_end_certain = true;
        let compacted = salvage.losses(is_end_certain).compacted;
        let path = dir.path().join("keys.json");
        let file = File::create_new(&path).unwrap();
        let changed = write(&salvage, compacted, since, &file, &path).unwrap();
        let json = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        (changed, json)
    }

    #[test]
    fn only_the_latest_change_of_each_key_since_the_revision_counts() {
        let mut commands = vec![
            Command::LeaseGrant(LeaseGrant {
                id: LEASE,
                ttl_s: 60,
                now_ms: 0,
            }),
            // Revisions 2 to 5.
            put("common", b"0", NO_LEASE),
            put("deleted", b"0", NO_LEASE),
            put("deleted earlier", b"0", NO_LEASE),
            delete("deleted earlier"),
            // Revisions 6 to 11.
            put("binary", b"\xff", NO_LEASE),
            delete("deleted"),
            put("recreated", b"1", NO_LEASE),
            delete("recreated"),
            put("recreated", b"", NO_LEASE),
            put("leased", b"1", LEASE),
        ];
        let expected_json = json!({"keys": [
            {"key": "binary", "value": {"base64": "/w=="}},
            {"key": "recreated", "value": ""},
        ]});
        let mut expected = ChangedKeys {
            since: 6,
            saved_count: 2,
            leased_count: 1,
            deleted: vec!["deleted".into()],
            deletions_known_from: None,
        };
        let (changed, json) = export(&commands, 6);
        assert_eq!((&changed, &json), (&expected, &expected_json));

        // A compaction keeps the values, but not the deletions.
        commands.push(Command::Compact(Compact { revision: 11 }));
        expected.deleted.clear();
        expected.deletions_known_from = Some(11);
        assert_eq!(export(&commands, 6), (expected, expected_json));

        assert_eq!(export(&commands, 12).1, json!({"keys": []}));
    }
}
