//! Tokens that show the state of the cluster, and grant nothing else.
//!
//! A member without a leader can check a password only against its own copy of the users, in which
//! a changed password may still be valid. That must not give access to keys, but operators need
//! `status` most when there is no leader.
//!
//! These tokens have the layout of simple tokens, but another key, so no release accepts them for
//! other requests. Using one does not extend its lifetime.
//!
//! *Simple* tokens are the ordinary login tokens of `--auth-token simple`. A `Bearer` is the user
//! that a token was issued to.

use std::time::Duration;

use kv_core::Secret;

use super::{Bearer, simple};

/// The web console recognizes these tokens by this prefix.
const PREFIX: &str = "diagnosis.";

/// Whether a token has this form. It may still be invalid.
pub(crate) fn is_diagnosis_token(token: &[u8]) -> bool {
    token.starts_with(PREFIX.as_bytes())
}

pub(super) fn issue(bearer: &Bearer, secret: &Secret, expiry: Duration) -> String {
    format!(
        "{PREFIX}{}",
        simple::issue(bearer, &derive_key(secret), expiry)
    )
}

pub(super) fn verify(token: &[u8], secret: &Secret, now: Duration) -> Option<Bearer> {
    let token = simple::decode(token.strip_prefix(PREFIX.as_bytes())?, &derive_key(secret))?;
    (now < token.expiry).then_some(token.bearer)
}

fn derive_key(secret: &Secret) -> Secret {
    Secret(blake3::derive_key("quorate diagnosis token 1", &secret.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnosis_token_expires_and_is_not_a_simple_token() {
        let secret = Secret([7; 32]);
        let expiry = Duration::from_secs(100);
        let bearer = Bearer {
            name: "ann".to_owned(),
            revision: 3,
        };
        let token = issue(&bearer, &secret, expiry).into_bytes();

        assert_eq!(verify(&token, &secret, expiry / 2), Some(bearer));
        assert_eq!(verify(&token, &secret, expiry), None);
        assert_eq!(verify(&token, &Secret([8; 32]), expiry / 2), None);
        assert_eq!(simple::decode(&token, &secret), None);
        assert_eq!(simple::decode(&token[PREFIX.len()..], &secret), None);
    }
}
