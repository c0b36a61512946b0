//! Deliberately injected bugs that the simulation must detect, see tests/planted.

/// Injects a bug if it is enabled, see `quorate_planted::when`. Without the feature `planted`, this
/// does nothing.
macro_rules! planted {
    ($($mistake:tt)*) => {
        #[cfg(feature = "planted")]
        quorate_planted::when!($($mistake)*);
    };
}

#[cfg(feature = "planted")]
pub(crate) fn are_votes(records: &[crate::types::Record]) -> bool {
    let mut records = records.iter();
    records.all(|record| matches!(record, crate::types::Record::Vote(_)))
}
