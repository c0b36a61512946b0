//! Checks the reader of a source's history, for the fuzz target `node-json`.

use kv_core::{Evidence, Lineage};

use super::SourceHistory;

/// Reads the input as the header in which a source describes its history.
pub(crate) fn check_source_history(input: &[u8]) {
    let Ok(Some(history)) = SourceHistory::parse(Some(input)) else {
        return;
    };

    let json = serde_json::to_vec(&history).expect("a history has only numbers");
    let reread: SourceHistory = serde_json::from_slice(&json).expect("it was just written");
    assert_eq!(serde_json::to_vec(&reread).ok().as_ref(), Some(&json));
    let for_earlier_release: Lineage = serde_json::from_slice(&json).expect("it is a lineage");
    assert_eq!(for_earlier_release, history.lineage);

    check_rollback_detection(history);
}

/// A log contains its own last entry, and no longer does once it is one entry shorter.
fn check_rollback_detection(mut history: SourceHistory) {
    let (Some(position), Some(log)) = (history.position(), &history.log) else {
        return;
    };
    let last_index = log.last_index;
    if log.terms.iter().all(|term| term.1 <= last_index) {
        assert_ne!(history.compare_position(position), Evidence::Contradicts);
    }

    if let (Some(position), Some(log)) = (history.position(), &mut history.log)
        && last_index > 0
    {
        log.last_index -= 1;
        assert_eq!(history.compare_position(position), Evidence::Contradicts);
    }
}
