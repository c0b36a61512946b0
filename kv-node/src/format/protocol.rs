//! The versions of the protocol between nodes: which release speaks which, and what each has added.
//!
//! A *copy* is a standby's log entry with revisions of the primary, and their *authors* are the
//! users and addresses that wrote them. `Amend` changes the cluster's replicated configuration.

use kv_core::LogCommand;

/// The newest version that this build speaks. It is a literal because it sizes an array: with a
/// call of `Formats::new` in its value, an optimized build fails with a cycle in the compiler.
pub(crate) const PROTOCOL: u32 = 6;
const _: () = assert!(PROTOCOL == Formats::NEWEST.protocol);
/// The oldest version that this build speaks. Consecutive releases must have one in common.
pub(crate) const PROTOCOL_MIN: u32 = 1;
/// The version of 0.1.5, the last release that states its version neither in the membership nor to
/// its leader.
pub(crate) const UNSTATED_PROTOCOL: u32 = 4;

/// A capability that a node may use only if the other members support it. See `Node::may_use`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    /// The leader keeps renewals of leases in its memory, instead of logging them.
    RenewalsInMemory,
    /// Stores compress values and save their index.
    StoreFormat4,
    /// Undo, revert and import. Release 0.1.1 applies their large transactions correctly, but
    /// stalls on them, because it checks a lease again for each key that is attached to it.
    Rewrites,
    /// Copies with their authors, fencing and promotion.
    Standby,
    /// The cluster's configuration, and copies of revisions of any size.
    ClusterConfig,
    /// A restored cluster signs its tokens with a random salt.
    TokenSalt,
    /// Limits on the bytes and keys under a prefix.
    PrefixQuotas,
    /// One log entry revokes many leases, before they expire.
    BulkRevocation,
    /// A write ends the pregranted leases that it takes from their keys.
    EndingLeases,
    /// The cluster's configuration says that long leases need no restart in the next term.
    LeaseCheckpoints,
    /// A put with a TTL creates its own lease.
    DerivedLeases,
}

impl Feature {
    /// The first version of the protocol that has the feature. A released number never changes.
    pub(crate) const fn min_protocol(self) -> u32 {
        match self {
            Feature::RenewalsInMemory
            | Feature::StoreFormat4
            | Feature::Rewrites
            | Feature::Standby => 2,
            Feature::ClusterConfig => 3,
            Feature::TokenSalt | Feature::PrefixQuotas | Feature::BulkRevocation => 4,
            Feature::EndingLeases | Feature::LeaseCheckpoints => 5,
            Feature::DerivedLeases => 6,
        }
    }

    /// The feature that a member needs to apply a command; `None` if every release can apply it. A
    /// member stops at an entry of its log that it cannot decode.
    pub(crate) fn required_for_command(command: &LogCommand<'_>) -> Option<Feature> {
        match command {
            LogCommand::Plain(_) | LogCommand::Write { .. } => None,
            LogCommand::Copy { .. } => Some(Feature::Standby),
            LogCommand::CopyLarge { .. } | LogCommand::Amend(_) => Some(Feature::ClusterConfig),
            LogCommand::WithQuotas { .. } => Some(Feature::PrefixQuotas),
            LogCommand::RevokeLeases { .. } => Some(Feature::BulkRevocation),
            LogCommand::EndingLeases { .. } => Some(Feature::EndingLeases),
            LogCommand::DerivingLeases { .. } => Some(Feature::DerivedLeases),
        }
    }
}

/// The newest versions that a release sends and stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Formats {
    /// The version of the protocol between nodes.
    pub protocol: u32,
    /// The format of the store.
    pub store: u32,
}

/// The releases in which the formats have changed. 0.1.0 is missing, because a start converts its
/// store at once.
const FORMAT_CHANGES: &[([u32; 3], Formats)] = &[
    ([0, 1, 1], Formats::new(1, 3)),
    ([0, 1, 2], Formats::new(2, 4)),
    ([0, 1, 3], Formats::new(3, 4)),
    ([0, 1, 5], Formats::new(4, 4)),
    ([0, 1, 6], Formats::new(5, 4)),
    ([0, 2, 0], Formats::new(6, 4)),
];

impl Formats {
    /// The formats of this build.
    pub const NEWEST: Formats = FORMAT_CHANGES[FORMAT_CHANGES.len() - 1].1;

    const fn new(protocol: u32, store: u32) -> Formats {
        Formats { protocol, store }
    }

    /// The formats of a release such as `0.1.2`.
    ///
    /// # Errors
    /// If this build cannot limit itself to those formats. The text names the releases that it
    /// supports.
    pub(crate) fn for_release(release: &str) -> Result<Formats, String> {
        let current_release = concat!(
            env!("CARGO_PKG_VERSION_MAJOR"),
            ".",
            env!("CARGO_PKG_VERSION_MINOR"),
            ".",
            env!("CARGO_PKG_VERSION_PATCH")
        );

        if let Some(version) = parse_version(release)
            && Some(version) <= parse_version(current_release)
            && let Some((_, formats)) = FORMAT_CHANGES.iter().rfind(|(since, _)| *since <= version)
        {
            return Ok(*formats);
        }

        let ([major, minor, patch], _) = FORMAT_CHANGES[0];
        Err(format!(
            "expected a release from {major}.{minor}.{patch} to {current_release}"
        ))
    }
}

fn parse_version(release: &str) -> Option<[u32; 3]> {
    let numbers: Option<Vec<u32>> = release
        .split('.')
        .map(|number| number.parse().ok())
        .collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_release_maps_to_its_formats_and_others_are_rejected() {
        assert_eq!(Formats::for_release("0.1.1"), Ok(Formats::new(1, 3)));
        assert_eq!(Formats::for_release("0.1.2"), Ok(Formats::new(2, 4)));

        for unknown in [
            "0.1.0", "0.2.999", "3.5.0", "0.1", "0.1.2.0", "4", "latest", "",
        ] {
            let error = Formats::for_release(unknown).unwrap_err();
            assert!(error.contains("from 0.1.1 to "), "{unknown}: {error}");
        }
    }

    #[test]
    fn new_store_has_the_newest_format() {
        let store = kv_store::Store::in_memory(kv_store::Options::default()).unwrap();
        assert_eq!(store.format(), Formats::NEWEST.store);
    }

    #[test]
    fn every_format_change_raises_the_protocol_version() {
        for pair in FORMAT_CHANGES.windows(2) {
            let (older_release, older) = pair[0];
            let (newer_release, newer) = pair[1];
            assert!(older_release < newer_release && older.protocol < newer.protocol);
        }
    }
}
