//! Checks that nodes have the same hash for the same revisions.

use std::collections::BTreeMap;

use crate::history::{Record, Reply};
use crate::{Check, Verdict};

/// Returns `None` if the history has no hashes.
pub(crate) fn check(history: &[Record]) -> Option<Check> {
    // The responses and their hashes, by compacted revision and last revision.
    let mut by_revisions: BTreeMap<(u64, u64), Vec<(&Record, u64)>> = BTreeMap::new();
    let mut checked = 0;
    for record in history {
        if let Some(Reply::Hash {
            hash,
            revision,
            compact_revision,
        }) = record.answer().map(|answer| &answer.reply)
        {
            by_revisions
                .entry((*compact_revision, *revision))
                .or_default()
                .push((record, *hash));
            checked += 1;
        }
    }

    let mismatch = by_revisions.values().find_map(|hashes| {
        let (first, hash) = hashes.first()?;
        let (other, _) = hashes.iter().find(|(_, other_hash)| other_hash != hash)?;
        Some(format!(
            "two different hashes of the same revisions:\n{first}\n{other}"
        ))
    });
    // The hashes prove something only if two different nodes hashed the same revisions.
    let has_compared_nodes = by_revisions.values().any(|hashes| {
        let (first, _) = hashes[0];
        hashes
            .iter()
            .any(|(record, _)| record.endpoint != first.endpoint)
    });

    let verdict = match mismatch {
        Some(explanation) => Verdict::Violation { explanation },
        None if has_compared_nodes => Verdict::Ok,
        None => Verdict::Undecided {
            why: "no two nodes returned a hash of the same revisions".into(),
        },
    };

    (checked > 0).then(|| Check {
        checker: "nodes have the same data".into(),
        checked,
        of: "hashes".into(),
        verdict,
    })
}
