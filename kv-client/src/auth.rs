//! Authentication tokens.
//!
//! The client fetches a token before its first call and uses it for all endpoints. If a server
//! rejects the token, it has not executed the call, so the client fetches a new token and sends the
//! call once more.
//!
//! If the server rejects a password that has come from a file, the client reads the file again.
//! Until then it keeps the old password, so the file can be changed before the cluster.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock, PoisonError};

use http::HeaderValue;
use kv_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use kv_proto::internals::{ErrorCode, messages};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::call;
use crate::classify::{Failure, FailureKind};
use crate::config::Credentials;
use crate::connection::Channel;
use crate::password_file::PasswordFile;

/// What is known about the token.
#[derive(Clone)]
enum TokenState {
    /// Not fetched yet, or no longer valid.
    Missing,
    /// Authentication is not enabled.
    NotNeeded,
    Valid(HeaderValue),
}

/// The credentials of a client, and the token obtained with them.
pub struct Auth {
    credentials: Option<Mutex<Credentials>>,
    pub(crate) password_file: OnceLock<PasswordFile>,
    has_logged_in: AtomicBool,
    token: Mutex<TokenState>,
}

impl Auth {
    /// Does not fetch a token yet.
    pub fn new(credentials: Option<Credentials>) -> Auth {
        Auth {
            credentials: credentials.map(Mutex::new),
            password_file: OnceLock::new(),
            has_logged_in: AtomicBool::new(false),
            token: Mutex::new(TokenState::Missing),
        }
    }

    /// Adds the token to a channel, and fetches it first if necessary. If this fails, the call
    /// itself was not sent.
    pub async fn attach_token(
        &self,
        channel: Channel,
        deadline: Instant,
    ) -> Result<Channel, Failure> {
        let Some(credentials) = &self.credentials else {
            return Ok(channel);
        };
        if let Some(token) = self.cached_token() {
            return Ok(channel.with_token(token));
        }

        let fetch = async {
            let _login_guard = channel.login_lock.lock().await;
            // Another call may have logged in while this one waited for the lock.
            match self.cached_token() {
                Some(token) => Ok(token),
                None => self.fetch_token(credentials, &channel).await,
            }
        };
        let token = timeout_at(deadline, fetch).await.unwrap_or_else(|_| {
            // Hashing a password takes a while, especially on a busy server.
            Err(Failure {
                code: Code::DeadlineExceeded,
                ..retryable_login_failure("the login timed out")
            })
        })?;

        Ok(channel.with_token(token))
    }

    /// Discards the token if the server rejected it. Returns whether a new one may help.
    pub fn discard_rejected_token(&self, failure: &Failure) -> bool {
        OUTDATED_TOKEN_MESSAGES.contains(&failure.message.as_str()) && self.discard_token()
    }

    /// Discards the token. Returns whether the client can fetch another.
    pub(crate) fn discard_token(&self) -> bool {
        self.set_token(TokenState::Missing);
        self.credentials.is_some()
    }

    /// Returns `None` if the client must log in first. Otherwise returns the token to send, which
    /// is itself `None` if authentication is not enabled.
    fn cached_token(&self) -> Option<Option<HeaderValue>> {
        match &*self.token.lock().unwrap_or_else(PoisonError::into_inner) {
            TokenState::Missing => None,
            TokenState::NotNeeded => Some(None),
            TokenState::Valid(token) => Some(Some(token.clone())),
        }
    }

    fn set_token(&self, token: TokenState) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// The failure for a rejected password, if the password file has no valid one either.
    ///
    /// If the client has logged in before, the file is likely to be updated soon. The error is then
    /// a temporary one, so that watches, leases and announcements keep trying.
    fn outdated_password_failure(
        &self,
        status: &Status,
        file: &PasswordFile,
        file_problem: &str,
    ) -> Failure {
        let failure = Failure::from(status.clone());
        if !self.has_logged_in.load(Relaxed) {
            return failure;
        }

        Failure {
            code: Code::Unavailable,
            message: format!(
                "{} (no valid password in {}: {file_problem})",
                failure.message,
                file.path.display()
            ),
            ..failure
        }
    }

    /// Logs in. If the password is rejected, rereads its file and tries again if it has changed.
    async fn fetch_token(
        &self,
        credentials: &Mutex<Credentials>,
        channel: &Channel,
    ) -> Result<Option<HeaderValue>, Failure> {
        let mut current_credentials = credentials
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let mut response = authenticate(&current_credentials, channel).await;
        let file = match self.password_file.get() {
            Some(file) if response.as_ref().is_err_and(is_wrong_password) => file,
            _ => return self.store_token(response),
        };

        let mut file_problem = "its password is rejected".to_owned();
        match file.reload().await {
            Ok(password) if password != current_credentials.password => {
                tracing::info!(file = %file.path.display(), "using the new password");
                current_credentials.password = password;
                // Store the new password before trying it. Nodes delay a login that follows a
                // failed one, so this call may time out, and the next call must not fail with the
                // old password again.
                *credentials.lock().unwrap_or_else(PoisonError::into_inner) =
                    current_credentials.clone();
                response = authenticate(&current_credentials, channel).await;
            }
            Ok(_) => {}
            Err(error) => file_problem = error.to_string(),
        }

        match response {
            Err(status) if is_wrong_password(&status) => {
                Err(self.outdated_password_failure(&status, file, &file_problem))
            }
            response => self.store_token(response),
        }
    }

    /// Stores the token from the response to a login, and returns it. Returns `None` if
    /// authentication is not enabled.
    fn store_token(
        &self,
        response: Result<AuthenticateResponse, Status>,
    ) -> Result<Option<HeaderValue>, Failure> {
        match response {
            Ok(response) => {
                let token = HeaderValue::from_bytes(response.token.as_bytes());
                let mut token = token.map_err(|_| {
                    retryable_login_failure("the server's token is not a valid header")
                })?;
                token.set_sensitive(true);

                self.set_token(TokenState::Valid(token.clone()));
                self.has_logged_in.store(true, Relaxed);
                Ok(Some(token))
            }
            Err(status) if ErrorCode::from_status(&status) == Some(ErrorCode::AuthNotEnabled) => {
                self.set_token(TokenState::NotNeeded);
                Ok(None)
            }
            Err(status) => {
                let failure = Failure::from(status);
                // The call that needs the token was not sent, so it can be retried even if it is a
                // write and the outcome of the login is unknown.
                Err(match failure.kind {
                    FailureKind::ResponseLost
                    | FailureKind::Unavailable
                    | FailureKind::ServerError => retryable_login_failure(&failure.message),
                    _ => failure,
                })
            }
        }
    }
}

async fn authenticate(
    credentials: &Credentials,
    channel: &Channel,
) -> Result<AuthenticateResponse, Status> {
    let mut request = AuthenticateRequest {
        name: credentials.name.clone(),
        password: credentials.password.clone(),
    };
    let response = call::send(channel.clone(), &request).await;

    // An editor may have put a byte order mark into the password file. The user may have been
    // created with or without it, so try both.
    let response = match credentials.password.strip_prefix('\u{feff}') {
        Some(without_bom) if response.as_ref().is_err_and(is_wrong_password) => {
            request.password = without_bom.to_owned();
            call::send(channel.clone(), &request).await
        }
        _ => response,
    };

    // White space can be part of a password, so it is not trimmed. But an editor does not show it.
    if response.as_ref().is_err_and(is_wrong_password)
        && request.password.trim() != request.password
    {
        tracing::warn!(
            user = ?request.name,
            "the rejected password begins or ends with white space, which counts as part of it"
        );
    }
    response
}

fn is_wrong_password(status: &Status) -> bool {
    ErrorCode::from_status(status) == Some(ErrorCode::AuthenticationFailed)
}

/// etcd's responses to an outdated token, or to a missing one if authentication was enabled in the
/// meantime.
const OUTDATED_TOKEN_MESSAGES: [&str; 3] = [
    messages::INVALID_AUTH_TOKEN,
    messages::OLD_AUTH_REVISION,
    messages::USER_EMPTY,
];

/// There is no token, so the call was not sent. Another endpoint or a later attempt may succeed.
/// Such failures are retried like `NoLeader`, whatever their cause.
fn retryable_login_failure(reason: &str) -> Failure {
    Failure {
        kind: FailureKind::NoLeader,
        code: Code::Unavailable,
        message: format!("no token: {reason}"),
    }
}
