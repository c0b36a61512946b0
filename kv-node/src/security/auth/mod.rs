//! Authentication: passwords, tokens and client certificates. Permissions are checked by
//! `kv_core::Auth`.
//!
//! A client exchanges its password for a token, and sends the token with each request.
//!
//! - Every node accepts the tokens of all other nodes.
//! - A token expires if it is not used for its TTL; a JWT expires in any case. It also becomes
//!   invalid if the user's password is changed, the user is deleted, or authentication is disabled.
//! - Plain passwords are never written to the log or to disk.

mod bearer;
mod diagnosis;
mod extensions;
mod jwt;
mod options;
mod password_queue;
mod passwords;
mod simple;
mod source;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use kv_core::{Auth, AuthError, Caller, PasswordHash, Secret};
use kv_store::Store;

use bearer::Bearer;
pub(crate) use diagnosis::is_diagnosis_token;
pub(crate) use extensions::{EXTENSIONS_BYTES_MAX, Extensions, Lifetime};
pub(crate) use jwt::{Jwt, JwtError};
pub(crate) use options::TokenOptionsError;
pub use options::{AuthOptions, TokenKind};
pub(crate) use passwords::{PasswordError, Passwords, given_hash};
pub(crate) use source::{ConnectionInfo, Source};

use crate::runtime::wall_clock::UnixClock;

/// What a token can be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Everything that its user may do.
    Full,
    /// Only reading the state of the cluster, see [`diagnosis`].
    Diagnosis,
}

/// This node has no key to sign tokens with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node can only verify tokens, not sign them")]
pub struct VerifyOnly;

/// The kind of tokens, and what is needed to issue them.
#[derive(Debug, Clone)]
pub(crate) enum Tokens {
    /// Tokens that only this cluster accepts, based on a secret that all its nodes share.
    Simple {
        /// Lifetime of a token that is not used.
        ttl: Duration,
    },
    /// JSON Web Tokens. Other systems can have the key, too.
    Jwt(Box<Jwt>),
}

impl Tokens {
    /// Issues a token for a user who has authenticated.
    ///
    /// # Errors
    /// [`VerifyOnly`] if there is no key to sign with.
    pub(crate) fn issue(
        &self,
        bearer: &Bearer,
        secret: &Secret,
        now: Duration,
    ) -> Result<String, VerifyOnly> {
        match self {
            Tokens::Simple { ttl } => Ok(simple::issue(bearer, secret, now + *ttl)),
            Tokens::Jwt(jwt) => jwt.issue(bearer, now),
        }
    }
}

/// What a node can tell about a token from its own state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TokenStatus {
    /// Authentication is disabled.
    Ignored,
    Valid(Caller, Lifetime),
    /// The token has expired, unless it was used on another member.
    Idle,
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
    VerifyOnly(#[from] VerifyOnly),
}

/// Authenticates clients. Clones share the thread that checks passwords, and its limits.
#[derive(Clone)]
pub(crate) struct Authenticator {
    tokens: Tokens,
    extensions: Arc<Extensions>,
    diagnosis_ttl: Duration,
    passwords: Passwords,
    /// Held while the hash of a user from etcd is replaced.
    pub(crate) rehashing: Arc<tokio::sync::Mutex<()>>,
    certificates: bool,
    local_salt: Arc<OnceLock<Secret>>,
    now: UnixClock,
}

impl Authenticator {
    /// Creates an authenticator with these options and this clock.
    ///
    /// # Errors
    /// See [`JwtError`].
    pub(crate) fn new(options: &AuthOptions, now: UnixClock) -> Result<Authenticator, JwtError> {
        Ok(Authenticator {
            tokens: options.open()?,
            extensions: Arc::new(Extensions::new(options.simple_ttl, now.clone())),
            diagnosis_ttl: options.simple_ttl,
            passwords: Passwords::new(options.bcrypt_cost),
            rehashing: Arc::default(),
            local_salt: Arc::default(),
            certificates: options.client_certificates,
            now,
        })
    }

    /// A salt for tokens that only this node knows.
    pub(crate) fn local_salt(&self) -> Secret {
        *self.local_salt.get_or_init(|| Secret(rand::random()))
    }

    /// The caller for a verified client certificate with this common name. Changing the user's
    /// password does not affect it.
    pub(crate) fn certified(&self, common_name: &str) -> Caller {
        if !self.certificates {
            return Caller::Anonymous;
        }
        Caller::User {
            name: common_name.to_owned(),
            revision: u64::MAX,
        }
    }

    /// Whether the use of a token extends its lifetime.
    pub(crate) fn extends_tokens(&self) -> bool {
        matches!(self.tokens, Tokens::Simple { .. })
    }

    pub(crate) fn extensions(&self) -> &Extensions {
        &self.extensions
    }

    /// Checks a token against the locally applied state, and extends a valid simple token.
    pub(crate) fn use_token(
        &self,
        store: &Store,
        token: &[u8],
        salt: Option<Secret>,
    ) -> TokenStatus {
        let Some(secret) = store.auth(|auth| signing_key(auth, salt)) else {
            return TokenStatus::Ignored;
        };
        if let Tokens::Jwt(jwt) = &self.tokens {
            let bearer = jwt.verify(token, (self.now)());
            return bearer.map_or(TokenStatus::Invalid, |bearer| check_bearer(store, &bearer));
        }

        let Some(token) = simple::read(token, &secret) else {
            return TokenStatus::Invalid;
        };
        match check_bearer(store, &token.bearer) {
            TokenStatus::Valid(caller, _) => match self.extensions.record_use(&token) {
                Some(lifetime) => TokenStatus::Valid(caller, lifetime),
                None => TokenStatus::Idle,
            },
            other => other,
        }
    }

    /// Checks a token with [`Scope::Diagnosis`], according to the locally applied state.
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
            return Ok(());
        };
        let bearer = diagnosis::verify(token, &secret, (self.now)());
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
        scope: Scope,
        salt: Option<Secret>,
    ) -> Result<String, LoginError> {
        let (secret, revision, hashed) = store.auth(|auth| {
            let hashed = auth.user(&name).and_then(|user| user.password.clone());
            (signing_key(auth, salt), auth.revision(), hashed)
        });
        let secret = secret.ok_or(AuthError::NotEnabled)?;
        if !self.passwords.verify(from, &name, password, hashed).await? {
            // With a separate password, clients send all of `--user NAME:PASSWORD` as the name.
            let shown = name.split_inclusive(':').next().unwrap_or_default();
            let user: String = shown.chars().take(LOGGED_NAME_CHARS_MAX).collect();
            tracing::warn!(?user, %from, "login failed");
            return Err(AuthError::Failed.into());
        }
        // This revision was read before the check: if the password has been changed since, the
        // token is invalid.
        let bearer = Bearer { name, revision };
        let now = (self.now)();

        // A node that cannot sign full tokens accepts no passwords, whatever the scope.
        let full = self.tokens.issue(&bearer, &secret, now)?;
        Ok(match scope {
            Scope::Full => full,
            Scope::Diagnosis => diagnosis::issue(&bearer, &secret, now + self.diagnosis_ttl),
        })
    }

    /// The user's hash, if it should be replaced once the user has logged in with this password. It
    /// may come from etcd.
    pub(crate) fn outdated_hash(
        &self,
        store: &Store,
        name: &str,
        password: &str,
    ) -> Option<PasswordHash> {
        let hashed = store.auth(|auth| auth.user(name).and_then(|user| user.password.clone()));
        hashed.filter(|hashed| self.passwords.is_outdated(password, hashed))
    }

    /// Whether no client is waiting for its password to be checked.
    pub(crate) fn is_idle(&self) -> bool {
        self.passwords.are_idle()
    }

    /// Hashes a new password; `None` if it is empty. A user without a hash cannot log in.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub(crate) async fn hash(
        &self,
        from: Source,
        password: String,
    ) -> Result<Option<PasswordHash>, PasswordError> {
        if password.is_empty() {
            return Ok(None);
        }
        self.passwords.hash(from, password).await.map(Some)
    }
}

/// Checks that the user of a token exists, and still has the same credentials.
fn check_bearer(store: &Store, bearer: &Bearer) -> TokenStatus {
    store.auth(|auth| match auth.caller(&bearer.name, bearer.revision) {
        Ok(caller) => TokenStatus::Valid(caller, Lifetime::Unchanged),
        Err(_) if bearer.revision > auth.revision() => TokenStatus::TooNew,
        Err(_) => TokenStatus::Invalid,
    })
}

/// The key for tokens; `None` while authentication is disabled. See `node::token_salt` for the
/// salt.
fn signing_key(auth: &Auth, salt: Option<Secret>) -> Option<Secret> {
    let secret = *auth.secret()?;
    Some(salt.map_or(secret, |salt| {
        Secret(blake3::keyed_hash(&salt.0, &secret.0).into())
    }))
}
