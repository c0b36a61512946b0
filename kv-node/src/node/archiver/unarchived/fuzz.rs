//! Checks the reader of a checkpoint, for the fuzz target `node-json`.

use bytes::Bytes;
use kv_core::{Command, Compact, Position, Put, State};
use kv_store::{Drive, Options, Store, SweepStep, retained};

use super::resume_from_json;

/// The last revision of the sample store, which is also its compacted revision.
const LAST_REVISION: i64 = 6;

/// Reads the input as a checkpoint. The archive can read every revision that is then retained.
pub(crate) fn check_checkpoint(input: &[u8]) {
    // Only an array can be a checkpoint, and a store is slow to create.
    if !input.trim_ascii_start().starts_with(b"[") {
        return;
    }

    let store = swept_store();
    retained::limit_sweeps(&store, State::NEVER_COMPACTED);
    let resumed = resume_from_json(&store, input);
    let Some(revisions) = retained::retained_range(&store) else {
        return;
    };
    resumed.expect("a rejected checkpoint retains nothing");
    assert_eq!(revisions.end, LAST_REVISION);

    let from = Position {
        revision: revisions.start - 1,
        index: 0,
    };
    let changes = retained::changes(&store, from, usize::MAX).expect("they are retained");
    let first_write = revisions.start.max(State::FIRST_REVISION + 1);
    let read = changes.records.iter().map(|(revision, _)| revision.main);
    assert!(read.eq(first_write..=LAST_REVISION));
}

/// A store in which each revision wrote another key, so that its sweep has removed no record.
fn swept_store() -> Store {
    let options = Options {
        drive: Drive::Caller,
        ..Options::default()
    };
    let store = Store::in_memory(options).expect("an empty store");

    let puts = (State::FIRST_REVISION..LAST_REVISION).map(|number| {
        Command::Put(Put {
            key: number.to_string().into(),
            ..Put::default()
        })
    });
    let compact = Command::Compact(Compact {
        revision: LAST_REVISION,
    });
    for (index, command) in (1..).zip(puts.chain([compact])) {
        let applied = store.apply(&[(index, Some(command))], Bytes::new());
        applied.expect("nothing fails in memory");
    }

    while store.sweep_step().expect("nothing fails in memory") == SweepStep::Removed {}
    store
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retained_after(checkpoint: &str) -> Option<std::ops::Range<i64>> {
        let store = swept_store();
        retained::limit_sweeps(&store, State::NEVER_COMPACTED);
        resume_from_json(&store, checkpoint.as_bytes()).unwrap();
        retained::retained_range(&store)
    }

    #[test]
    fn only_a_checkpoint_that_matches_the_store_retains_revisions() {
        assert_eq!(
            retained_after(r#"[{"start":3,"end":6},3,null]"#),
            Some(3..6)
        );
        assert_eq!(retained_after(r#"[{"start":3,"end":6},2,null]"#), None);
        assert_eq!(
            retained_after(r#"[{"start":-9223372036854775808,"end":6},4,null]"#),
            None
        );
    }
}
