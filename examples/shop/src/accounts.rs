//! The service `accounts`: registers users and logs them in.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /register` `{"username", "password", "email"}` | 201 `{"user_id", "message"}` |
//! | `POST /login` `{"username", "password"}` | `{"user_id", "access_token", "refresh_token"}` |
//! | `POST /refresh` `{"refresh_token"}` | the same, with new tokens; the old refresh token expires after a few seconds |
//! | `POST /logout` `{"refresh_token"}` | 204 |
//! | `GET /register`, `GET /login` | redirects browsers to `/account` |
//! | `GET /profile` | `{"username", "email", "address"}`; needs an access token |
//! | `POST /profile/address` `{"name", "street", "postal_code", "city", "country"}` | 204; needs an access token |

use std::sync::Arc;
use std::time::Duration;

use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use axum::extract::{FromRef, State};
use axum::response::Redirect;
use axum::routing::{get, post};
use axum::{Json, Router};
use example_service::{Input, Problem, Service, check_visible, new_id, new_secret, retry};
use http::StatusCode;
use kv_client::{Client, Code, Document, DocumentError, Documents, Error};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::documents::addresses;
use crate::rules::address::Address;
use crate::token::{Issuer, User, Verifier};

/// How long a session lasts after the login.
const SESSION_TTL_S: i64 = 30 * 24 * 3600;
/// How long a refresh token is still valid after it has been used.
const USED_REFRESH_TOKEN_TTL_S: i64 = 5;
/// Lets the store choose the ID of a new lease.
const ANY_LEASE_ID: i64 = 0;
/// Passwords that are hashed at the same time. Each takes 19 MB, and a processor for some 20 ms.
const CONCURRENT_HASHES_MAX: usize = 2;
/// How long a client waits for a permit to hash its password.
const HASH_PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 8..=200;
/// The longest address that SMTP allows.
const EMAIL_BYTES_MAX: usize = 254;

/// An account, stored under its name in lower case.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Account {
    /// Never changes, and is never given to another account.
    pub(crate) user_id: String,
    /// The user's email address.
    pub(crate) email: String,
    /// The hash of the password.
    pub(crate) password_hash: String,
    /// Whether this is a member of staff.
    #[serde(default)]
    pub(crate) is_staff: bool,
}

/// A login session, stored under its refresh token.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Session {
    username: String,
    /// The store deletes the session when this lease ends. All its refresh tokens name the same
    /// lease.
    lease: i64,
    /// The refresh token that has replaced this one. `None` until this one has been used.
    successor: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Registration {
    username: String,
    password: String,
    email: String,
}

/// A request to log in.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Login {
    pub(crate) username: String,
    pub(crate) password: String,
}

/// The body of `POST /refresh` and `POST /logout`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Refresh {
    refresh_token: String,
}

/// What a client gets when it logs in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoginResponse {
    /// The ID of the account.
    pub(crate) user_id: String,
    /// For the header `Authorization`, valid for some minutes.
    pub(crate) access_token: String,
    /// For `POST /refresh`.
    pub(crate) refresh_token: String,
}

/// What users see of their own account.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Profile {
    username: String,
    pub(crate) email: String,
    /// `None` until the user has entered one.
    pub(crate) address: Option<Address>,
}

/// All accounts by name.
pub(crate) fn accounts(store: &Client) -> Documents<Account> {
    Documents::new(store, "shop/users/")
}

#[derive(Clone)]
struct AccountService {
    store: Client,
    accounts: Documents<Account>,
    sessions: Documents<Session>,
    addresses: Documents<Address>,
    issuer: Issuer,
    verifier: Verifier,
    hash_permits: Arc<Semaphore>,
    /// For users that do not exist, so that their logins take as long as others.
    dummy_hash: Arc<str>,
}

impl FromRef<AccountService> for Verifier {
    fn from_ref(service: &AccountService) -> Verifier {
        service.verifier.clone()
    }
}

/// Runs the service.
pub(crate) async fn run(service: Service) -> anyhow::Result<()> {
    let issuer = retry("read the key for tokens", || Issuer::open(&service.store));
    let Some(issuer) = service.stop.run_until_cancelled(issuer).await else {
        // Asked to stop before the store has answered.
        return Ok(());
    };

    let state = AccountService {
        accounts: accounts(&service.store),
        sessions: Documents::new(&service.store, "shop/sessions/"),
        addresses: addresses(&service.store),
        issuer,
        verifier: Verifier::watch(&service),
        hash_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
        dummy_hash: hash_password(&new_id())?.into(),
        store: service.store.clone(),
    };

    let redirect_to_page = get(async || Redirect::to("/account"));
    let router = Router::new()
        .route("/register", redirect_to_page.clone().post(register))
        .route("/login", redirect_to_page.post(login))
        .route("/refresh", post(refresh))
        .route("/logout", post(logout))
        .route("/profile", get(get_profile))
        .route("/profile/address", post(save_address))
        .with_state(state);
    let paths = ["/register", "/login", "/refresh", "/logout", "/profile"];
    service.serve_api(&paths, router).await
}

async fn register(
    State(service): State<AccountService>,
    Input(registration): Input<Registration>,
) -> Result<(StatusCode, Json<serde_json::Value>), Problem> {
    validate_registration(&registration)?;
    let name = registration.username.to_lowercase();
    let name_taken = || Problem::conflict("username", "this name is taken: choose another one");
    // This name is reserved for the account that `shop setup` creates, which may not exist yet.
    if name == "staff" {
        return Err(name_taken());
    }

    let password_hash = service
        .run_with_hash_permit(move || hash_password(&registration.password))
        .await??;
    let user_id = new_id();
    let account = Account {
        user_id: user_id.clone(),
        email: registration.email,
        password_hash,
        is_staff: false,
    };

    let created = service.accounts.create(&name, account).await;
    created.map_err(|error| match error {
        DocumentError::Exists(_) => name_taken(),
        error => error.into(),
    })?;

    let registered =
        serde_json::json!({ "user_id": user_id, "message": "your account has been created" });
    Ok((StatusCode::CREATED, Json(registered)))
}

fn validate_registration(registration: &Registration) -> Result<(), Problem> {
    check_visible("username", &registration.username)?;
    let has_valid_chars = registration
        .username
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !(3..=32).contains(&registration.username.len()) || !has_valid_chars {
        let message = "expected 3 to 32 letters, digits, '-', '_' and '.'";
        return Err(Problem::invalid("username", message));
    }

    if !PASSWORD_CHARS.contains(&registration.password.chars().count()) {
        return Err(Problem::invalid("password", "expected 8 to 200 characters"));
    }

    if !is_email_address(&registration.email) {
        let message = "expected an address such as ada@example.com";
        return Err(Problem::invalid("email", message));
    }
    check_visible("email", &registration.email)
}

fn is_email_address(text: &str) -> bool {
    let Some((name, host)) = text.split_once('@') else {
        return false;
    };
    let has_forbidden_char =
        text.contains(|c: char| c.is_whitespace() || c.is_control() || "<>".contains(c));

    text.len() <= EMAIL_BYTES_MAX
        && !has_forbidden_char
        && !name.is_empty()
        && host.contains('.')
        && !host.contains('@')
}

async fn login(
    State(service): State<AccountService>,
    Input(login): Input<Login>,
) -> Result<Json<LoginResponse>, Problem> {
    check_visible("username", &login.username)?;
    let username = login.username.to_lowercase();
    let stored = service
        .accounts
        .get(&username)
        .await?
        .map(|stored| stored.value);

    let expected_hash = stored
        .as_ref()
        .map_or(&*service.dummy_hash, |stored| &stored.password_hash)
        .to_owned();
    let is_correct = service
        .run_with_hash_permit(move || verify_password(&login.password, &expected_hash))
        .await?;
    let account = match stored {
        Some(account) if is_correct => account,
        _ => {
            return Err(Problem::new(
                StatusCode::UNAUTHORIZED,
                "wrong user name or password",
            ));
        }
    };

    let refresh_token = service.start_session(username.clone()).await?;
    service
        .login_response(username, account, refresh_token)
        .map(Json)
}

async fn refresh(
    State(service): State<AccountService>,
    Input(request): Input<Refresh>,
) -> Result<Json<LoginResponse>, Problem> {
    let session = service.session(&request.refresh_token).await?;
    let username = session.value.username.clone();
    let account = service
        .accounts
        .get(&username)
        .await?
        .ok_or_else(invalid_refresh_token)?;

    let refresh_token = service.rotate_refresh_token(session).await?;
    service
        .login_response(username, account.value, refresh_token)
        .map(Json)
}

fn invalid_refresh_token() -> Problem {
    let message = "this refresh token is not valid: log in again";
    Problem::new(StatusCode::UNAUTHORIZED, message)
}

async fn logout(
    State(service): State<AccountService>,
    Input(request): Input<Refresh>,
) -> Result<StatusCode, Problem> {
    if let Some(session) = service.sessions.get(&request.refresh_token).await? {
        match service.store.lease_revoke(session.value.lease).await {
            // A replaced token outlives its session by some seconds, so the session's lease may
            // already be gone.
            Ok(_)
            | Err(Error::Rejected {
                code: Code::NotFound,
                ..
            }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn get_profile(
    State(service): State<AccountService>,
    user: User,
) -> Result<Json<Profile>, Problem> {
    let (account, address) = tokio::try_join!(
        service.accounts.get(&user.username),
        service.addresses.get(&user.id)
    )?;
    let account = account.filter(|account| account.value.user_id == user.id);
    let account = account.ok_or_else(|| Problem::not_found("such account"))?;
    Ok(Json(Profile {
        username: account.name,
        email: account.value.email,
        address: address.map(|address| address.value),
    }))
}

async fn save_address(
    State(service): State<AccountService>,
    user: User,
    Input(address): Input<Address>,
) -> Result<StatusCode, Problem> {
    let address = address.validated()?;
    let stored = service.addresses.get(&user.id).await?;
    // A new revision of the same address would tell staff that it has changed.
    if stored.is_none_or(|stored| stored.value != address) {
        let put = service.addresses.put(&user.id, &address)?;
        service.store.transaction().change(put).commit().await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

impl AccountService {
    /// Starts a session, and returns its refresh token.
    async fn start_session(&self, username: String) -> Result<String, Problem> {
        let lease = self
            .store
            .lease_grant(SESSION_TTL_S, ANY_LEASE_ID)
            .await?
            .id;
        let session = Session {
            username,
            lease,
            successor: None,
        };
        let sessions = self.sessions.with_lease(lease);
        Ok(sessions.create(&new_secret(), session).await?.name)
    }

    async fn session(&self, refresh_token: &str) -> Result<Document<Session>, Problem> {
        self.sessions
            .get(refresh_token)
            .await?
            .ok_or_else(invalid_refresh_token)
    }

    fn login_response(
        &self,
        username: String,
        account: Account,
        refresh_token: String,
    ) -> Result<LoginResponse, Problem> {
        let user = User {
            id: account.user_id.clone(),
            username,
            is_staff: account.is_staff,
        };
        Ok(LoginResponse {
            user_id: account.user_id,
            access_token: self.issuer.issue(user)?,
            refresh_token,
        })
    }

    /// Replaces the refresh token of `old`, and returns the new one. A browser may have sent
    /// several requests with the old token, so it stays valid for a few seconds and yields the same
    /// successor for all of them.
    async fn rotate_refresh_token(&self, mut old: Document<Session>) -> Result<String, Problem> {
        if old.value.successor.is_none() {
            let token = new_secret();
            let new = old.value.clone();
            old.value.successor = Some(token.clone());

            let grace_lease = self
                .store
                .lease_grant(USED_REFRESH_TOKEN_TTL_S, ANY_LEASE_ID)
                .await?
                .id;
            let conditions = vec![self.sessions.unchanged(&old)];
            let changes = vec![
                self.sessions.with_lease(new.lease).put(&token, &new)?,
                self.sessions
                    .with_lease(grace_lease)
                    .put(&old.name, &old.value)?,
            ];
            if self.store.change_if(conditions, changes).await?.is_some() {
                return Ok(token);
            }

            // A concurrent request has already replaced the token. Read its successor.
            old = self.session(&old.name).await?;
        }

        // The successor is gone if the user has logged out.
        let successor = old.value.successor.ok_or_else(invalid_refresh_token)?;
        Ok(self.session(&successor).await?.name)
    }

    /// Hashes once a permit is available, on a thread where that does not block other requests.
    async fn run_with_hash_permit<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let message = "too many logins: try again in a moment";
        let busy = || Problem::new(StatusCode::SERVICE_UNAVAILABLE, message);
        let permit = tokio::time::timeout(
            HASH_PERMIT_TIMEOUT,
            Arc::clone(&self.hash_permits).acquire_owned(),
        )
        .await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;

        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.map_err(|_| busy())
    }
}

/// Hashes a password with a random salt.
pub(crate) fn hash_password(password: &str) -> Result<String, Problem> {
    let salt: [u8; 16] = rand::random();
    let hashed = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    let hashed = hashed.map_err(|error| Problem::internal(&error, "cannot hash the password"))?;
    Ok(hashed.to_string())
}

fn verify_password(password: &str, hash: &str) -> bool {
    Argon2::default()
        .verify_password(password.as_bytes(), hash)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_are_checked_field_by_field() {
        let rejected_field = |username: &str, password: &str, email: &str| {
            let [username, password, email] = [username, password, email].map(str::to_owned);
            let result = validate_registration(&Registration {
                username,
                password,
                email,
            });
            result.err().and_then(|problem| problem.field)
        };

        assert_eq!(
            rejected_field("ada", "correct horse", "ada@example.com"),
            None
        );
        for name in ["al", "a b c", "<b>ada</b>", &"a".repeat(33)] {
            assert_eq!(
                rejected_field(name, "correct horse", "ada@example.com").as_deref(),
                Some("username")
            );
        }
        assert_eq!(
            rejected_field("ada", "short", "ada@example.com").as_deref(),
            Some("password")
        );
        for email in [
            "",
            "ada",
            "@example.com",
            "ada@host",
            "a da@example.com",
            "a@b@c.d",
            "a\u{200B}da@example.com",
        ] {
            assert_eq!(
                rejected_field("ada", "correct horse", email).as_deref(),
                Some("email"),
                "{email}"
            );
        }
    }
}
