//! Authentication: passwords, tokens and client certificates. Permissions are checked by
//! `kv_core::Auth`.
//!
//! A client exchanges its password for a token, and sends the token with each request.
//!
//! - Every node accepts the tokens of all other nodes.
//! - A token expires if it is not used for its TTL; a JWT expires in any case. It also becomes
//!   invalid if the user's password is changed, the user is deleted, or authentication is disabled.
//! - Plain passwords are never written to the log or to disk.
//!
//! A `Bearer` is the content of a token: a user name, and the auth revision at the login.
//! `TokenExtensions` tracks the lifetimes of tokens that requests have extended.

mod bearer;
mod diagnosis;
mod extensions;
mod jwt;
mod lockout;
mod options;
mod password_queue;
mod passwords;
mod simple;
mod source;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use kv_core::{Auth, AuthCommand, AuthError, Caller, PasswordHash, Secret};
use kv_store::Store;

use bearer::Bearer;
// A diagnosis token lets its holder see the cluster status, and grants nothing else.
pub(crate) use diagnosis::is_diagnosis_token;
pub(crate) use extensions::{EXTENSIONS_BYTES_MAX, LifetimeChange, TokenExtensions};
pub(crate) use jwt::{Jwt, JwtError};
pub(crate) use options::TokenOptionsError;
pub use options::{AuthOptions, TokenKind};
use passwords::{Expected, PasswordService, bcrypt_cost_of};
pub(crate) use passwords::{PasswordError, decode_bcrypt_hash};
// `Source` says where a request comes from.
pub(crate) use source::{ConnectionInfo, Source};

use crate::runtime::wall_clock::UnixClock;

/// What a token can be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenScope {
    /// Everything that its user may do.
    Full,
    /// Only reading the state of the cluster, see [`diagnosis`].
    Diagnosis,
}

/// This node has no key to sign tokens with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node can only verify tokens, not sign them")]
pub struct NoSigningKey;

/// The kind of tokens, and what is needed to issue them.
#[derive(Debug, Clone)]
pub(crate) enum TokenProvider {
    /// Tokens that only this cluster accepts, based on a secret that all its nodes share.
    Simple {
        /// Lifetime of a token that is not used.
        ttl: Duration,
    },
    /// JSON Web Tokens. Other systems can have the key, too.
    Jwt(Box<Jwt>),
}

impl TokenProvider {
    /// Issues a token for a user who has authenticated.
    ///
    /// # Errors
    /// [`NoSigningKey`] if there is no key to sign with.
    pub(crate) fn issue(
        &self,
        bearer: &Bearer,
        secret: &Secret,
        now: Duration,
    ) -> Result<String, NoSigningKey> {
        match self {
            TokenProvider::Simple { ttl } => Ok(simple::issue(bearer, secret, now + *ttl)),
            TokenProvider::Jwt(jwt) => jwt.issue(bearer, now),
        }
    }
}

/// What a node can tell about a token from its own state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TokenStatus {
    /// The token is not checked, because authentication is disabled.
    Ignored,
    Valid(Caller, LifetimeChange),
    /// The token has expired, unless it was used on another member.
    LocallyExpired,
    /// The token was issued after a change of the users that this node has not applied yet.
    TooNew,
    Invalid,
}

/// Characters of a user name that are logged. Failed logins can contain any text.
const LOGGED_NAME_CHARS_MAX: usize = 64;

/// Why a login failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The user or the password is wrong, or authentication is disabled.
    #[error(transparent)]
    Refused(#[from] AuthError),
    /// The password was not checked.
    #[error(transparent)]
    Password(#[from] PasswordError),
    /// The password is correct, but this node cannot issue tokens.
    #[error(transparent)]
    NoSigningKey(#[from] NoSigningKey),
}

/// Authenticates clients. Clones share the thread that checks passwords, and its limits.
#[derive(Clone)]
pub(crate) struct Authenticator {
    tokens: TokenProvider,
    extensions: Arc<TokenExtensions>,
    diagnosis_ttl: Duration,
    passwords: PasswordService,
    /// `--bcrypt-cost`.
    bcrypt_cost: Option<u32>,
    accepts_certificates: bool,
    local_salt: Arc<OnceLock<Secret>>,
    clock: UnixClock,
}

impl Authenticator {
    /// Creates an authenticator with these options and this clock.
    ///
    /// # Errors
    /// See [`JwtError`].
    pub(crate) fn new(options: &AuthOptions, clock: UnixClock) -> Result<Authenticator, JwtError> {
        Ok(Authenticator {
            tokens: options.load_token_provider()?,
            extensions: Arc::new(TokenExtensions::new(options.simple_ttl, clock.clone())),
            diagnosis_ttl: options.simple_ttl,
            passwords: PasswordService::default(),
            bcrypt_cost: options.bcrypt_cost,
            local_salt: Arc::default(),
            accepts_certificates: options.client_certificates,
            clock,
        })
    }

    /// A random token salt that only this node knows. It is used until the cluster has one.
    pub(crate) fn local_salt(&self) -> Secret {
        *self.local_salt.get_or_init(|| Secret(rand::random()))
    }

    /// The caller for a verified client certificate with this common name. Changing the user's
    /// password does not affect it.
    pub(crate) fn caller_for_certificate(&self, common_name: &str) -> Caller {
        if !self.accepts_certificates {
            return Caller::Anonymous;
        }
        // The highest auth revision is later than any change of the password.
        Caller::User {
            name: common_name.to_owned(),
            revision: u64::MAX,
        }
    }

    /// Whether the use of a token extends its lifetime.
    pub(crate) fn extends_tokens(&self) -> bool {
        matches!(self.tokens, TokenProvider::Simple { .. })
    }

    pub(crate) fn extensions(&self) -> &TokenExtensions {
        &self.extensions
    }

    /// Checks a token against the locally applied state, and extends a valid simple token.
    pub(crate) fn verify_and_extend_token(
        &self,
        store: &Store,
        token: &[u8],
        salt: Option<Secret>,
    ) -> TokenStatus {
        let Some(secret) = store.auth(|auth| signing_key(auth, salt)) else {
            return TokenStatus::Ignored;
        };

        if let TokenProvider::Jwt(jwt) = &self.tokens {
            let bearer = jwt.verify(token, (self.clock)());
            return bearer.map_or(TokenStatus::Invalid, |bearer| check_bearer(store, &bearer));
        }

        let Some(token) = simple::decode(token, &secret) else {
            return TokenStatus::Invalid;
        };
        match check_bearer(store, &token.bearer) {
            TokenStatus::Valid(caller, _) => match self.extensions.record_use(&token) {
                Some(lifetime) => TokenStatus::Valid(caller, lifetime),
                None => TokenStatus::LocallyExpired,
            },
            other => other,
        }
    }

    /// Checks a token with [`TokenScope::Diagnosis`], according to the locally applied state.
    ///
    /// # Errors
    /// [`AuthError::InvalidToken`].
    pub(crate) fn verify_for_diagnosis(
        &self,
        store: &Store,
        token: &[u8],
        salt: Option<Secret>,
    ) -> Result<(), AuthError> {
        let Some(secret) = store.auth(|auth| signing_key(auth, salt)) else {
            // Authentication is disabled.
            return Ok(());
        };

        let bearer = diagnosis::verify(token, &secret, (self.clock)());
        let Bearer { name, revision } = bearer.ok_or(AuthError::InvalidToken)?;
        store.auth(|auth| auth.caller(&name, revision)).map(drop)
    }

    /// Checks a password and issues a token, according to the locally applied state. Logs failures.
    ///
    /// # Errors
    /// See [`LoginError`]. Neither the error nor the response time reveals whether the user exists.
    pub(crate) async fn login(
        &self,
        store: &Store,
        from: Source,
        name: String,
        password: String,
        scope: TokenScope,
        salt: Option<Secret>,
    ) -> Result<String, LoginError> {
        let (secret, revision, hashed) = store.auth(|auth| {
            let hashed = auth.user(&name).and_then(|user| user.password.clone());
            (signing_key(auth, salt), auth.revision(), hashed)
        });
        let secret = secret.ok_or(AuthError::NotEnabled)?;

        let bcrypt_cost = self.bcrypt_cost(store);
        let expected = hashed.map_or(Expected::Nothing { bcrypt_cost }, Expected::Hash);
        if !self
            .passwords
            .verify(from, &name, password, expected)
            .await?
        {
            // If the password is given separately, clients send all of `--user NAME:PASSWORD` as
            // the name, so log nothing after a colon.
            let without_password = name.split_inclusive(':').next().unwrap_or_default();
            let user: String = without_password
                .chars()
                .take(LOGGED_NAME_CHARS_MAX)
                .collect();
            tracing::warn!(?user, %from, "login failed");
            return Err(AuthError::Failed.into());
        }

        // This revision was read before the check: if the password has been changed since, the
        // token is invalid.
        let bearer = Bearer { name, revision };
        let now = (self.clock)();

        // A node that cannot sign full tokens accepts no passwords, whatever the scope.
        let full_token = self.tokens.issue(&bearer, &secret, now)?;
        Ok(match scope {
            TokenScope::Full => full_token,
            TokenScope::Diagnosis => diagnosis::issue(&bearer, &secret, now + self.diagnosis_ttl),
        })
    }

    /// The cost at which new passwords are hashed with bcrypt; `None` for Argon2id. Without a flag,
    /// that follows root's password, so a cluster that came from etcd can return there.
    fn bcrypt_cost(&self, store: &Store) -> Option<u32> {
        self.bcrypt_cost.or_else(|| {
            store.auth(|auth| bcrypt_cost_of(auth.user(lockout::ROOT)?.password.as_ref()?))
        })
    }

    /// Whether no administrator could log in to this node after the change.
    pub(crate) fn would_lock_out(&self, store: &Store, change: &AuthCommand) -> bool {
        // A node that only verifies tokens relies on another system to issue them.
        let has_other_issuer = matches!(&self.tokens, TokenProvider::Jwt(jwt) if !jwt.can_sign());
        !self.accepts_certificates
            && !has_other_issuer
            && store.auth(|auth| lockout::leaves_no_admin_password(auth, change))
    }

    /// Hashes a new password; `None` if it is empty. A user without a hash cannot log in.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub(crate) async fn hash_password(
        &self,
        store: &Store,
        from: Source,
        password: String,
    ) -> Result<Option<PasswordHash>, PasswordError> {
        if password.is_empty() {
            return Ok(None);
        }
        let hashing = self.passwords.hash(from, password, self.bcrypt_cost(store));
        hashing.await.map(Some)
    }
}

/// Checks that the user of a token exists, and still has the same credentials.
fn check_bearer(store: &Store, bearer: &Bearer) -> TokenStatus {
    store.auth(|auth| match auth.caller(&bearer.name, bearer.revision) {
        Ok(caller) => TokenStatus::Valid(caller, LifetimeChange::Unchanged),
        Err(_) if bearer.revision > auth.revision() => TokenStatus::TooNew,
        Err(_) => TokenStatus::Invalid,
    })
}

/// The key for tokens; `None` while authentication is disabled. A cluster that was restored from a
/// backup has a `salt`, so that the secret in the backup is not enough to forge its tokens.
fn signing_key(auth: &Auth, salt: Option<Secret>) -> Option<Secret> {
    let secret = *auth.secret()?;
    Some(salt.map_or(secret, |salt| {
        Secret(blake3::keyed_hash(&salt.0, &secret.0).into())
    }))
}
