//! Deliberately injected bugs that the simulation must detect, see tests/support/planted.

/// Injects a bug if it is enabled, see `quorate_planted::when`. Without the feature `planted`, this
/// does nothing.
macro_rules! test_only_bug {
    ($($bug:tt)*) => {
        #[cfg(feature = "planted")]
        quorate_planted::when!($($bug)*);
    };
}

/// A planted bug: raises the durable log index to `index` without syncing. Returns the new value.
#[cfg(feature = "planted")]
pub(crate) fn mark_durable_unsynced(
    durable_index: &std::sync::atomic::AtomicU64,
    index: u64,
) -> u64 {
    durable_index
        .fetch_max(index, std::sync::atomic::Ordering::AcqRel)
        .max(index)
}
