//! How memory counts towards the quota, and the allowance for stores that were filled before it
//! did. No I/O.
//!
//! Release 0.1.2 did not count memory, so its stores can be far above the quota by that measure.
//! Such a store gets an allowance, with which its memory counts as half of the quota. From then on
//! growth counts in full, and the allowance falls whenever the store reaches a new minimum size.
//! The leader sets the allowance, and the other members copy it (`node::maintenance::allowance`).
//! Each stores it in `identity.json`, because 0.1.2 could not read it in the replicated state.

/// The bytes that the state's memory counts towards the quota: 2.5 times its size. A node that
/// receives a snapshot holds two states, which then take at most four fifths of the quota. The rest
/// is for caches and requests.
pub(crate) fn memory_charge_bytes(memory_bytes: u64) -> u64 {
    memory_bytes * 5 / 2
}

/// The part of the [`memory_charge_bytes`] that the quota does not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// Unlimited: no leader has decided yet, or the leader does not count memory.
    #[default]
    Unlimited,
    /// This many bytes.
    Fixed(u64),
}

impl Allowance {
    /// No allowance: it has ended, or was never needed.
    pub(crate) const NONE: Allowance = Allowance::Fixed(0);

    /// The inverse of [`Allowance::bytes`].
    pub(crate) fn from_bytes(bytes: Option<u64>) -> Allowance {
        bytes.map_or(Allowance::Unlimited, Allowance::Fixed)
    }

    /// The allowance in the form that is stored and sent, in which `None` means unlimited.
    pub(crate) fn bytes(self) -> Option<u64> {
        match self {
            Allowance::Unlimited => None,
            Allowance::Fixed(bytes) => Some(bytes),
        }
    }

    /// The part of `charge_bytes`, a result of `memory_charge_bytes`, that counts towards the
    /// quota.
    pub(crate) fn counted_bytes(self, charge_bytes: u64, quota_bytes: u64) -> u64 {
        charge_bytes - self.exempt_bytes(charge_bytes, quota_bytes)
    }

    /// Reduces the allowance to the part of it that `charge_bytes` still uses.
    pub(crate) fn shrink_to_fit(self, charge_bytes: u64, quota_bytes: u64) -> Allowance {
        Allowance::Fixed(self.exempt_bytes(charge_bytes, quota_bytes))
    }

    /// The part of a charge that is exempt: what exceeds half of the quota, up to this allowance.
    fn exempt_bytes(self, charge_bytes: u64, quota_bytes: u64) -> u64 {
        let above_half = charge_bytes.saturating_sub(quota_bytes / 2);
        above_half.min(self.bytes().unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA_BYTES: u64 = 100;

    /// The bytes of each successive charge that count towards the quota. After each charge, the
    /// allowance is shrunk to fit, and converted to its stored form and back, as at a restart.
    fn counted_after_each<const N: usize>(charges: [u64; N]) -> [u64; N] {
        let mut allowance = Allowance::Unlimited;
        charges.map(|charge_bytes| {
            let counted = allowance.counted_bytes(charge_bytes, QUOTA_BYTES);
            allowance =
                Allowance::from_bytes(allowance.shrink_to_fit(charge_bytes, QUOTA_BYTES).bytes());
            assert_eq!(allowance.counted_bytes(charge_bytes, QUOTA_BYTES), counted);
            counted
        })
    }

    #[test]
    fn a_small_store_gets_no_allowance() {
        assert_eq!(counted_after_each([0, 70, 100]), [0, 70, 100]);
        assert_eq!(counted_after_each([50, 70, 100]), [50, 70, 100]);
    }

    #[test]
    fn growth_counts_in_full_and_shrinking_reduces_the_allowance() {
        assert_eq!(counted_after_each([900, 920, 950, 910]), [50, 70, 100, 60]);
        assert_eq!(
            counted_after_each([900, 300, 350, 10, 100]),
            [50, 50, 100, 10, 100]
        );
    }
}
