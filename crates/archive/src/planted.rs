//! Deliberately injected bugs that the simulation must detect, see tests/support/planted.

/// Injects a bug if it is enabled, see `quorate_planted::when`. Without the feature `planted`, this
/// does nothing.
macro_rules! test_only_bug {
    ($($bug:tt)*) => {
        #[cfg(feature = "planted")]
        quorate_planted::when!($($bug)*);
    };
}
