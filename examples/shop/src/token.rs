//! Access tokens: the service `accounts` signs them, and every other service checks them with the
//! public key.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{FromRef, FromRequestParts};
use http::{StatusCode, header::AUTHORIZATION, request::Parts};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, encode};
use kv_client::{Client, Documents, LiveCopy};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use example_service::{Problem, Service};

/// How long an access token is valid. Afterwards, clients get a new one with their refresh token.
const ACCESS_TOKEN_TTL_S: u64 = 15 * 60;
/// The capacity of the cache of verified tokens.
const CACHED_TOKENS_MAX: usize = 10_000;
/// The document name of both the public and the private key.
const KEY_PAIR_NAME: &str = "accounts";

/// A user who is logged in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    /// The ID of the account.
    #[serde(rename = "sub")]
    pub(crate) id: String,
    /// The name of the account.
    pub(crate) username: String,
    /// Whether this is a member of staff.
    pub(crate) is_staff: bool,
}

impl User {
    /// Fails with 403 for a customer. `action` completes the message "only staff can".
    pub(crate) fn require_staff(&self, action: &str) -> Result<(), Problem> {
        if self.is_staff {
            return Ok(());
        }
        let message = format!("only staff can {action}");
        Err(Problem::new(StatusCode::FORBIDDEN, message))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Claims {
    #[serde(flatten)]
    user: User,
    /// When the token expires, in seconds since 1970.
    exp: u64,
}

/// A key in PEM format.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Pem {
    pem: String,
}

fn public_keys(store: &Client) -> Documents<Pem> {
    Documents::new(store, "shop/keys/")
}

/// Issues tokens.
#[derive(Clone, Debug)]
pub(crate) struct Issuer {
    private_key: Pem,
}

impl Issuer {
    /// Reads the private key, which all instances share. The first instance creates it.
    pub(crate) async fn open(store: &Client) -> anyhow::Result<Issuer> {
        let private_keys: Documents<Pem> = Documents::new(store, "shop/private-keys/");
        loop {
            if let Some(stored) = private_keys.get(KEY_PAIR_NAME).await? {
                return Ok(Issuer {
                    private_key: stored.value,
                });
            }

            let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            let private = pair.serialize_pem();
            let public = pair.public_key_pem();
            let changes = vec![
                private_keys.put(KEY_PAIR_NAME, &Pem { pem: private })?,
                public_keys(store).put(KEY_PAIR_NAME, &Pem { pem: public })?,
            ];
            // Changes nothing if another instance was faster.
            store
                .change_if(vec![private_keys.absent(KEY_PAIR_NAME)], changes)
                .await?;
        }
    }

    /// A token for a user who has logged in.
    pub(crate) fn issue(&self, user: User) -> Result<String, Problem> {
        let exp = jsonwebtoken::get_current_timestamp() + ACCESS_TOKEN_TTL_S;
        EncodingKey::from_ec_pem(self.private_key.pem.as_bytes())
            .and_then(|key| encode(&Header::new(Algorithm::ES256), &Claims { user, exp }, &key))
            .map_err(|error| Problem::internal(&error, "cannot sign a token"))
    }
}

/// Checks tokens.
#[derive(Clone, Debug)]
pub(crate) struct Verifier {
    /// A copy of the public keys in memory, which a watch keeps up to date.
    keys: LiveCopy<Pem>,
    /// A cache of verified tokens, because checking a signature takes longer than most requests.
    verified_tokens: Arc<Mutex<HashMap<String, Claims>>>,
}

impl Verifier {
    /// Starts to watch the public key in the store.
    pub(crate) fn watch(service: &Service) -> Verifier {
        Verifier {
            keys: service.live_copy(&public_keys(&service.store)),
            verified_tokens: Arc::default(),
        }
    }

    /// The user whose token this is, or 401 if it is not valid or has expired.
    pub(crate) fn authenticate(&self, token: &str) -> Result<User, Problem> {
        let now = jsonwebtoken::get_current_timestamp();
        let cached = self.verified_tokens.lock().get(token).cloned();
        if let Some(claims) = cached.filter(|claims| claims.exp > now) {
            return Ok(claims.user);
        }

        let claims = self.verify(token)?;
        let mut cached = self.verified_tokens.lock();
        if cached.len() >= CACHED_TOKENS_MAX {
            cached.clear();
        }
        cached.insert(token.to_owned(), claims.clone());
        Ok(claims.user)
    }

    fn verify(&self, token: &str) -> Result<Claims, Problem> {
        let keys = self.keys.documents().unwrap_or_default();
        let key = keys.get(KEY_PAIR_NAME).ok_or_else(|| {
            let message = "tokens cannot be checked yet: try again in a moment";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, message)
        })?;

        let mut validation = Validation::new(Algorithm::ES256);
        // By default, tokens are accepted for a minute after they have expired.
        validation.leeway = 0;
        DecodingKey::from_ec_pem(key.value.pem.as_bytes())
            .and_then(|key| decode::<Claims>(token, &key, &validation))
            .map(|token| token.claims)
            .map_err(|_| unauthorized())
    }
}

/// The header `Authorization: Bearer TOKEN`.
impl<S> FromRequestParts<S> for User
where
    S: Send + Sync,
    Verifier: FromRef<S>,
{
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<User, Problem> {
        let header = parts.headers.get(AUTHORIZATION);
        let (_, token) = header
            .and_then(|value| value.to_str().ok()?.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("Bearer"))
            .ok_or_else(unauthorized)?;
        Verifier::from_ref(state).authenticate(token)
    }
}

fn unauthorized() -> Problem {
    Problem::new(
        StatusCode::UNAUTHORIZED,
        "log in first: the request needs the header `Authorization: Bearer ACCESS_TOKEN` with a token that has not expired",
    )
}
