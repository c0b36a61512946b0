//! The versions of the protocol that followers have stated on the leader's open streams.
//!
//! A member that was rolled back can be ready before its announcement has reached the membership.
//! The leader must stop appending newer entries by then: once the next member is stopped, such an
//! entry could neither be committed nor be sent.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;

use crate::format::protocol::PROTOCOL;

/// The number of open streams for each version below [`PROTOCOL`].
type StreamCounts = BTreeMap<u32, usize>;

/// Clones share the versions.
#[derive(Clone, Default)]
pub(crate) struct StatedVersions(Arc<watch::Sender<StreamCounts>>);

/// Keeps a version among the [`StatedVersions`] until it is dropped.
pub(super) struct Statement {
    versions: StatedVersions,
    protocol: u32,
}

impl StatedVersions {
    /// Records the version of a stream, if it is earlier than that of this build.
    pub(super) fn record(&self, protocol: u32) -> Option<Statement> {
        (protocol < PROTOCOL).then(|| {
            self.0
                .send_modify(|counts| *counts.entry(protocol).or_default() += 1);
            Statement {
                versions: self.clone(),
                protocol,
            }
        })
    }

    /// The lowest version on any open stream; at most that of this build.
    pub(crate) fn lowest(&self) -> u32 {
        self.0.borrow().keys().next().copied().unwrap_or(PROTOCOL)
    }

    /// Reports each change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<StreamCounts> {
        self.0.subscribe()
    }
}

impl Drop for Statement {
    fn drop(&mut self) {
        self.versions.0.send_modify(|counts| {
            counts.entry(self.protocol).and_modify(|count| *count -= 1);
            counts.retain(|_, count| *count > 0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_counts_until_its_last_stream_ends() {
        let versions = StatedVersions::default();
        let [first, second, _later, _current] =
            [3, 3, 4, PROTOCOL].map(|protocol| versions.record(protocol));

        drop(first);
        assert_eq!(versions.lowest(), 3);
        drop(second);
        assert_eq!(versions.lowest(), 4);
    }
}
