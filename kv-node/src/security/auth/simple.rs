//! Tokens that only this cluster accepts. They contain the user, the auth revision and the expiry,
//! and a MAC over all of it.
//!
//! Tokens are not stored. The secret is part of the replicated state, so every node can verify the
//! tokens of all others, also after a restart. Layout before base64: MAC (32 bytes, keyed BLAKE3),
//! expiry in seconds since 1970 (8, big endian), auth revision (8, big endian), the user's name.
//!
//! As in etcd, a token does not expire while it is in use. The `extensions` module tracks the later
//! expiry of such tokens.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use kv_core::Secret;

use super::bearer::Bearer;

/// Part of the MAC's input, so that the secret can be used for other purposes, too.
const MAC_DOMAIN_SEPARATOR: &[u8] = b"quorate token 1";
const MAC_BYTES: usize = 32;
/// Size of the expiry and the auth revision.
const HEADER_BYTES: usize = 16;

/// The first half of a token's MAC. It identifies the token, but cannot be used in its place.
pub(super) type TokenId = [u8; MAC_BYTES / 2];

/// A token that this cluster has issued.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) id: TokenId,
    /// Time since the Unix epoch.
    pub(super) expiry: Duration,
    /// The user's name, and the auth revision at which the token was issued.
    pub(super) bearer: Bearer,
}

pub(super) fn issue(bearer: &Bearer, secret: &Secret, expiry: Duration) -> String {
    let mut body = Vec::with_capacity(HEADER_BYTES + bearer.name.len());
    body.extend(expiry.as_secs().to_be_bytes());
    body.extend(bearer.revision.to_be_bytes());
    body.extend(bearer.name.as_bytes());
    BASE64.encode([&mac(secret, &body).as_bytes()[..], &body].concat())
}

/// Reads a token; `None` if this cluster has not issued it.
pub(super) fn decode(token: &[u8], secret: &Secret) -> Option<Token> {
    let token = BASE64.decode(token).ok()?;
    let (presented_mac, body) = token.split_first_chunk::<MAC_BYTES>()?;
    // Compares in constant time.
    if mac(secret, body) != *presented_mac {
        return None;
    }

    let (expiry, rest) = body.split_first_chunk::<8>()?;
    let (revision, name) = rest.split_first_chunk::<8>()?;
    Some(Token {
        id: *presented_mac.first_chunk()?,
        expiry: Duration::from_secs(u64::from_be_bytes(*expiry)),
        bearer: Bearer {
            name: String::from_utf8(name.to_vec()).ok()?,
            revision: u64::from_be_bytes(*revision),
        },
    })
}

fn mac(secret: &Secret, body: &[u8]) -> blake3::Hash {
    blake3::Hasher::new_keyed(&secret.0)
        .update(MAC_DOMAIN_SEPARATOR)
        .update(body)
        .finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECRET: Secret = Secret([7; 32]);

    fn unix_time(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    proptest! {
        #[test]
        fn foreign_and_tampered_tokens_are_rejected(
            name in "\\PC{0,20}",
            revision: u64,
            tampered_byte in any::<prop::sample::Index>(),
            bit in 0..8_u8,
        ) {
            let bearer = Bearer { name, revision };
            let token = issue(&bearer, &SECRET, unix_time(100));
            prop_assert_eq!(decode(token.as_bytes(), &SECRET).map(|token| token.bearer), Some(bearer));
            prop_assert_eq!(decode(token.as_bytes(), &Secret([8; 32])), None);

            let mut tampered = BASE64.decode(&token).unwrap();
            let index = tampered_byte.index(tampered.len());
            tampered[index] ^= 1 << bit;
            prop_assert_eq!(decode(BASE64.encode(tampered).as_bytes(), &SECRET), None);
        }

        #[test]
        fn random_bytes_are_rejected(garbage: Vec<u8>) {
            prop_assert_eq!(decode(&garbage, &SECRET), None);
        }
    }
}
