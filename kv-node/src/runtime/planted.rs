//! The macro for deliberate bugs, which the simulation must detect. See tests/support/planted.

/// Runs a deliberate bug if a test has enabled it, see `quorate_planted::when`. Without the
/// feature `planted`, this does nothing.
macro_rules! test_only_bug {
    ($($mistake:tt)*) => {
        #[cfg(feature = "planted")]
        quorate_planted::when!($($mistake)*);
    };
}
