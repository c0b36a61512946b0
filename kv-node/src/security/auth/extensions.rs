//! The expiry times of simple tokens that have been extended by their use.
//!
//! Two tables are merged by taking the later time for each token, so members can exchange entries
//! in any order and any number of times. Only a request with the token creates a later time.
//!
//! An encoded entry is the token's ID, followed by its expiry in milliseconds since 1970 (8 bytes,
//! big endian).

use std::{collections::BTreeMap, sync::OnceLock, time::Duration};

use parking_lot::RwLock;

use super::simple::{Token, TokenId};
use crate::runtime::wall_clock::{UnixClock, now_ms};

/// Maximum number of extended tokens. All of them fit into one call between members.
const EXTENDED_TOKENS_MAX: usize = 65_536;
/// A token is extended at most this often per TTL. Requests between two extensions do not extend
/// it, so to make up for them, it is accepted for one extension interval after its expiry.
const EXTENSIONS_PER_TTL_MAX: u64 = 16;
const ENTRY_BYTES: usize = size_of::<TokenId>() + size_of::<u64>();
/// The size of a full table in its encoded form.
pub(crate) const EXTENSIONS_BYTES_MAX: usize = EXTENDED_TOKENS_MAX * ENTRY_BYTES;

/// What the use of a valid token has done to its lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LifetimeChange {
    Unchanged,
    Extended,
    /// Less than half of the lifetime was left, so the client's next call may depend on this
    /// extension.
    ExtendedNearExpiry,
}

/// The extended tokens that this node knows of.
pub(crate) struct TokenExtensions {
    ttl_ms: u64,
    clock: UnixClock,
    epoch: OnceLock<u64>,
    table: RwLock<ExpiryTable>,
}

#[derive(Default)]
struct ExpiryTable {
    entries: BTreeMap<TokenId, Entry>,
    /// Counts the changes.
    version: u64,
    last_pruned_ms: u64,
}

struct Entry {
    expiry_ms: u64,
    /// The version of the table that has set this expiry.
    version: u64,
}

impl TokenExtensions {
    pub(super) fn new(ttl: Duration, clock: UnixClock) -> TokenExtensions {
        TokenExtensions {
            ttl_ms: milliseconds(ttl),
            epoch: OnceLock::new(),
            clock,
            table: RwLock::default(),
        }
    }

    /// Distinguishes the versions of this table from those before a restart.
    pub(crate) fn epoch(&self) -> u64 {
        *self.epoch.get_or_init(rand::random)
    }

    /// Keeps a token valid for another TTL. `None` if it has expired, as far as this node knows.
    pub(super) fn record_use(&self, token: &Token) -> Option<LifetimeChange> {
        let now_ms = now_ms(&self.clock);
        let extended_ms = self.table.read().expiry_ms(&token.id);
        let expiry_ms = milliseconds(token.expiry).max(extended_ms.unwrap_or(0));
        match self.remaining_ms(expiry_ms, now_ms) {
            0 => return None,
            // The token was issued or extended less than one extension interval ago.
            remaining_ms if remaining_ms > self.ttl_ms => return Some(LifetimeChange::Unchanged),
            _ => {}
        }

        let mut table = self.table.write();
        self.prune(&mut table, now_ms);
        if !table.extend(token.id, now_ms.saturating_add(self.ttl_ms)) {
            Some(LifetimeChange::Unchanged)
        } else if expiry_ms.saturating_sub(now_ms) < self.ttl_ms / 2 {
            Some(LifetimeChange::ExtendedNearExpiry)
        } else {
            Some(LifetimeChange::Extended)
        }
    }

    /// The current version, and the encoded entries that have changed after `version`.
    pub(crate) fn changes_since(&self, version: u64) -> (u64, Vec<u8>) {
        let table = self.table.read();
        let mut encoded = Vec::new();
        if version < table.version {
            for (id, entry) in table
                .entries
                .iter()
                .filter(|(_, entry)| entry.version > version)
            {
                encoded.extend(id);
                encoded.extend(entry.expiry_ms.to_be_bytes());
            }
        }
        (table.version, encoded)
    }

    /// Adds encoded entries. Returns whether that has changed the table.
    pub(crate) fn merge(&self, mut encoded: &[u8]) -> bool {
        let now_ms = now_ms(&self.clock);
        let mut table = self.table.write();
        self.prune(&mut table, now_ms);

        // A clock that is far ahead must not keep tokens valid on other members.
        let expiry_max_ms = now_ms
            .saturating_add(self.ttl_ms)
            .saturating_add(self.extension_interval_ms());
        let mut is_changed = false;
        while let Some((id, rest)) = encoded.split_first_chunk()
            && let Some((expiry, rest)) = rest.split_first_chunk()
        {
            let expiry_ms = u64::from_be_bytes(*expiry).min(expiry_max_ms);
            is_changed |= self.remaining_ms(expiry_ms, now_ms) > 0 && table.extend(*id, expiry_ms);
            encoded = rest;
        }
        is_changed
    }

    /// Removes expired entries, at most once per extension interval.
    fn prune(&self, table: &mut ExpiryTable, now_ms: u64) {
        if now_ms.abs_diff(table.last_pruned_ms) < self.extension_interval_ms() {
            return;
        }

        table.last_pruned_ms = now_ms;
        table
            .entries
            .retain(|_, entry| self.remaining_ms(entry.expiry_ms, now_ms) > 0);
        if table.is_full() {
            tracing::warn!(
                limit = EXTENDED_TOKENS_MAX,
                "too many tokens are in use: further ones expire even if they are used"
            );
        }
    }

    /// For how much longer a token with this expiry is accepted.
    fn remaining_ms(&self, expiry_ms: u64, now_ms: u64) -> u64 {
        expiry_ms
            .saturating_add(self.extension_interval_ms())
            .saturating_sub(now_ms)
    }

    fn extension_interval_ms(&self) -> u64 {
        self.ttl_ms / EXTENSIONS_PER_TTL_MAX
    }
}

impl ExpiryTable {
    fn expiry_ms(&self, id: &TokenId) -> Option<u64> {
        self.entries.get(id).map(|entry| entry.expiry_ms)
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= EXTENDED_TOKENS_MAX
    }

    /// Returns `false` if the token is already valid for that long, or there is no room for it.
    fn extend(&mut self, id: TokenId, expiry_ms: u64) -> bool {
        match self.expiry_ms(&id) {
            Some(current_ms) if current_ms >= expiry_ms => return false,
            None if self.is_full() => return false,
            _ => {}
        }

        self.version += 1;
        let version = self.version;
        self.entries.insert(id, Entry { expiry_ms, version });
        true
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::security::auth::Bearer;

    const TTL: Duration = Duration::from_secs(160);

    fn clock(now_s: u64) -> UnixClock {
        Arc::new(move || Duration::from_secs(now_s))
    }

    /// Uses a token that was issued at time 0.
    fn use_token_at(
        extensions: &mut TokenExtensions,
        token_number: usize,
        now_s: u64,
    ) -> Option<LifetimeChange> {
        extensions.clock = clock(now_s);
        extensions.record_use(&Token {
            id: (token_number as u128).to_be_bytes(),
            expiry: TTL,
            bearer: Bearer {
                name: String::new(),
                revision: 1,
            },
        })
    }

    #[test]
    fn tokens_expire_unless_they_are_used() {
        let mut extensions = TokenExtensions::new(TTL, clock(0));
        // The extension interval is 10 s, so a token is accepted for 170 s after it was issued or
        // extended.
        for (now_s, expected) in [
            (9, Some(LifetimeChange::Unchanged)),
            (169, Some(LifetimeChange::ExtendedNearExpiry)),
            (179, Some(LifetimeChange::Extended)),
            (188, Some(LifetimeChange::Unchanged)),
            (349, None),
        ] {
            assert_eq!(use_token_at(&mut extensions, 1, now_s), expected, "{now_s}");
        }
        assert_eq!(use_token_at(&mut extensions, 2, 170), None);
    }

    #[test]
    fn merging_an_entry_does_not_extend_it() {
        let mut first = TokenExtensions::new(TTL, clock(0));
        let mut second = TokenExtensions::new(TTL, clock(200));
        use_token_at(&mut first, 1, 100);

        let (version, changes) = first.changes_since(0);
        assert!(second.merge(&changes));
        assert!(!first.merge(&second.changes_since(0).1));
        assert_eq!(first.changes_since(version), (version, Vec::new()));

        // The use at 100 s keeps the token valid until 270 s, although it was merged at 200 s.
        assert_eq!(use_token_at(&mut second, 1, 270), None);
        assert!(use_token_at(&mut second, 1, 269).is_some());
    }

    #[test]
    fn an_expiry_in_the_distant_future_is_limited() {
        let mut extensions = TokenExtensions::new(TTL, clock(100));
        // Token 0 with the largest expiry, followed by three bytes of an incomplete entry.
        assert!(extensions.merge(&[&[0; 16][..], &[0xff; 11]].concat()));
        assert_eq!(use_token_at(&mut extensions, 0, 280), None);
    }

    #[test]
    fn a_full_table_keeps_its_tokens_until_they_expire() {
        let mut extensions = TokenExtensions::new(TTL, clock(0));
        for token_number in 0..=EXTENDED_TOKENS_MAX {
            assert!(use_token_at(&mut extensions, token_number, 20).is_some());
        }
        assert_eq!(extensions.changes_since(0).1.len(), EXTENSIONS_BYTES_MAX);

        // Only token 0 stays in use, so all others have been pruned by 200 s.
        assert!(use_token_at(&mut extensions, 0, 100).is_some());
        assert!(use_token_at(&mut extensions, 0, 200).is_some());
        assert_eq!(extensions.changes_since(0).1.len(), ENTRY_BYTES);
    }
}
