//! Tokens that only this cluster accepts. They contain the user, the auth revision and the expiry, and a MAC over
//! all of it.
//!
//! Tokens are not stored. The secret is part of the replicated state, so every node can verify the tokens of all
//! others, also after a restart. Layout before base64: MAC (32 bytes, keyed BLAKE3), expiry in seconds since 1970
//! (8, big endian), auth revision (8, big endian), the user's name.
//!
//! As in etcd, a token does not expire on a node where it is in use: some clients log in only once.

use std::{collections::HashMap, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use kv_core::Secret;
use parking_lot::RwLock;

use super::Bearer;

/// Part of the MAC's input, so that the secret can be used for other purposes, too.
const PURPOSE: &[u8] = b"quorate token 1";
const MAC_BYTES: usize = 32;
const NUMBERS_BYTES: usize = 16;
/// A use is recorded if the last recorded one is older than this part of the TTL.
const RECORDED_PART: u32 = 16;

/// A token that this cluster has issued.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Token {
    mac: [u8; MAC_BYTES],
    pub(super) until: Duration,
    pub(super) bearer: Bearer,
}

/// When each token was last used on this node.
#[derive(Debug, Default)]
pub(crate) struct Uses(RwLock<HashMap<[u8; MAC_BYTES], Duration>>);

impl Uses {
    /// Whether a token is valid now. If so, it stays valid for at least another `ttl`.
    pub(super) fn accept(&self, token: &Token, ttl: Duration, now: Duration) -> bool {
        let recorded = self.0.read().get(&token.mac).copied();
        let tolerance = ttl / RECORDED_PART;
        let is_valid = |used: Duration| now < used + ttl + tolerance;
        if now >= token.until && !recorded.is_some_and(is_valid) {
            return false;
        }
        if recorded.is_none_or(|used| now >= used + tolerance) {
            let mut uses = self.0.write();
            if recorded.is_none() {
                uses.retain(|_, used| is_valid(*used));
            }
            uses.insert(token.mac, now);
        }
        true
    }
}

pub(super) fn issue(bearer: &Bearer, secret: &Secret, until: Duration) -> String {
    let mut body = Vec::with_capacity(NUMBERS_BYTES + bearer.name.len());
    body.extend(until.as_secs().to_be_bytes());
    body.extend(bearer.revision.to_be_bytes());
    body.extend(bearer.name.as_bytes());
    BASE64.encode([&mac(secret, &body).as_bytes()[..], &body].concat())
}

/// Reads a token; `None` if this cluster has not issued it.
pub(super) fn read(token: &[u8], secret: &Secret) -> Option<Token> {
    let token = BASE64.decode(token).ok()?;
    let (shown, body) = token.split_first_chunk::<MAC_BYTES>()?;
    // Compares in constant time.
    if mac(secret, body) != *shown {
        return None;
    }
    let (until, rest) = body.split_first_chunk::<8>()?;
    let (revision, name) = rest.split_first_chunk::<8>()?;
    Some(Token {
        mac: *shown,
        until: Duration::from_secs(u64::from_be_bytes(*until)),
        bearer: Bearer {
            name: String::from_utf8(name.to_vec()).ok()?,
            revision: u64::from_be_bytes(*revision),
        },
    })
}

fn mac(secret: &Secret, body: &[u8]) -> blake3::Hash {
    blake3::Hasher::new_keyed(&secret.0)
        .update(PURPOSE)
        .update(body)
        .finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECRET: Secret = Secret([7; 32]);

    fn at(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    proptest! {
        #[test]
        fn only_own_tokens_are_accepted(
            name in "\\PC{0,20}",
            revision: u64,
            flip in any::<prop::sample::Index>(),
            bit in 0..8_u8,
        ) {
            let bearer = Bearer { name, revision };
            let token = issue(&bearer, &SECRET, at(100));
            prop_assert_eq!(read(token.as_bytes(), &SECRET).map(|token| token.bearer), Some(bearer));
            prop_assert_eq!(read(token.as_bytes(), &Secret([8; 32])), None);
            let mut other = BASE64.decode(&token).unwrap();
            let place = flip.index(other.len());
            other[place] ^= 1 << bit;
            prop_assert_eq!(read(BASE64.encode(other).as_bytes(), &SECRET), None);
        }

        #[test]
        fn garbage_is_no_token(garbage: Vec<u8>) {
            prop_assert_eq!(read(&garbage, &SECRET), None);
        }
    }

    #[test]
    fn tokens_expire_unless_they_are_used() {
        let bearer = Bearer {
            name: "ann".to_owned(),
            revision: 3,
        };
        let issued = issue(&bearer, &SECRET, at(100));
        let token = read(issued.as_bytes(), &SECRET).unwrap();
        let uses = Uses::default();
        let ttl = at(100);
        assert!(!uses.accept(&token, ttl, at(100)), "it was never used");
        for now in [50, 149, 248] {
            assert!(uses.accept(&token, ttl, at(now)), "{now}");
        }
        assert!(!uses.accept(&token, ttl, at(355)));
        assert!(!Uses::default().accept(&token, ttl, at(149)), "another node");
    }
}
