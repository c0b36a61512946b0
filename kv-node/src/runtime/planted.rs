//! The macro for deliberate bugs, which the simulation must detect. See tests/planted.

/// Makes a mistake if it is enabled, see `quorate_planted::when`. Without the
/// feature `planted`, this does nothing.
macro_rules! test_only_bug {
    ($($mistake:tt)*) => {
        #[cfg(feature = "planted")]
        quorate_planted::when!($($mistake)*);
    };
}
