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
use crate::classify::{Failure, Kind};
use crate::config::Credentials;
use crate::connection::Channel;
use crate::password_file::PasswordFile;

/// What is known about the token.
#[derive(Clone)]
enum Token {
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
    token: Mutex<Token>,
}

impl Auth {
    /// Does not fetch a token yet.
    pub fn new(credentials: Option<Credentials>) -> Auth {
        Auth {
            credentials: credentials.map(Mutex::new),
            password_file: OnceLock::new(),
            has_logged_in: AtomicBool::new(false),
            token: Mutex::new(Token::Missing),
        }
    }

    /// Adds the token to a channel, and fetches it first if necessary. If this fails, the call
    /// itself was not sent.
    pub async fn sign(&self, channel: Channel, deadline: Instant) -> Result<Channel, Failure> {
        let Some(credentials) = &self.credentials else {
            return Ok(channel);
        };
        if let Some(token) = self.known() {
            return Ok(channel.with_token(token));
        }
        let fetch = async {
            let _only_one = channel.login.lock().await;
            match self.known() {
                Some(token) => Ok(token),
                None => self.fetch(credentials, &channel).await,
            }
        };
        let token = timeout_at(deadline, fetch).await.unwrap_or_else(|_| {
            // Hashing a password takes a while, especially on a busy server.
            Err(Failure {
                code: Code::DeadlineExceeded,
                ..not_authenticated("the login timed out")
            })
        })?;
        Ok(channel.with_token(token))
    }

    /// Discards the token if the server rejected it. Returns whether a new one may help.
    pub fn is_outdated(&self, failure: &Failure) -> bool {
        OUTDATED.contains(&failure.message.as_str()) && self.give_up()
    }

    /// Discards the token. Returns whether the client can fetch another.
    pub(crate) fn give_up(&self) -> bool {
        self.set(Token::Missing);
        self.credentials.is_some()
    }

    /// The token to send, if known. `Some(None)`: none is needed.
    fn known(&self) -> Option<Option<HeaderValue>> {
        match &*self.token.lock().unwrap_or_else(PoisonError::into_inner) {
            Token::Missing => None,
            Token::NotNeeded => Some(None),
            Token::Valid(token) => Some(Some(token.clone())),
        }
    }

    fn set(&self, token: Token) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// Describes a rejected password that its file does not replace.
    ///
    /// If the client has logged in before, the file is likely to be updated soon. The error is then
    /// a temporary one, so that watches, leases and announcements keep trying.
    fn outdated_password(&self, status: &Status, file: &PasswordFile, problem: &str) -> Failure {
        let failure = Failure::from(status.clone());
        if !self.has_logged_in.load(Relaxed) {
            return failure;
        }

        Failure {
            code: Code::Unavailable,
            message: format!(
                "{} (no valid password in {}: {problem})",
                failure.message,
                file.path.display()
            ),
            ..failure
        }
    }

    /// Logs in, and once more if the password is rejected and its file has another one.
    async fn fetch(
        &self,
        credentials: &Mutex<Credentials>,
        channel: &Channel,
    ) -> Result<Option<HeaderValue>, Failure> {
        let mut current = credentials
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let mut answer = authenticate(&current, channel).await;
        let Some(file) = self
            .password_file
            .get()
            .filter(|_| answer.as_ref().is_err_and(is_wrong_password))
        else {
            return self.accept(answer);
        };

        let mut problem = "its password is rejected".to_owned();
        match file.read_again().await {
            Ok(password) if password != current.password => {
                tracing::info!(file = %file.path.display(), "using the new password");
                current.password = password;
                // Stored before it is tried: nodes delay a login after a failed one, so this call
                // may time out, and the next must not begin with another failure.
                *credentials.lock().unwrap_or_else(PoisonError::into_inner) = current.clone();
                answer = authenticate(&current, channel).await;
            }
            Ok(_) => {}
            Err(error) => problem = error.to_string(),
        }

        match answer {
            Err(status) if is_wrong_password(&status) => {
                Err(self.outdated_password(&status, file, &problem))
            }
            answer => self.accept(answer),
        }
    }

    /// Stores the token from the response to a login.
    fn accept(
        &self,
        answer: Result<AuthenticateResponse, Status>,
    ) -> Result<Option<HeaderValue>, Failure> {
        match answer {
            Ok(answer) => {
                let token = HeaderValue::from_bytes(answer.token.as_bytes());
                let mut token = token
                    .map_err(|_| not_authenticated("the server's token is not a valid header"))?;
                token.set_sensitive(true);
                self.set(Token::Valid(token.clone()));
                self.has_logged_in.store(true, Relaxed);
                Ok(Some(token))
            }
            Err(status) if ErrorCode::from_status(&status) == Some(ErrorCode::AuthNotEnabled) => {
                self.set(Token::NotNeeded);
                Ok(None)
            }
            Err(status) => {
                let failure = Failure::from(status);
                Err(match failure.kind {
                    Kind::Lost | Kind::Unavailable | Kind::Faulty => {
                        not_authenticated(&failure.message)
                    }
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
    let answer = call::send(channel.clone(), &request).await;

    // An editor has put a byte order mark into a password file. It counts only if the user was
    // created with it.
    match credentials.password.strip_prefix('\u{feff}') {
        Some(unmarked) if answer.as_ref().is_err_and(is_wrong_password) => {
            request.password = unmarked.to_owned();
            call::send(channel.clone(), &request).await
        }
        _ => answer,
    }
}

fn is_wrong_password(status: &Status) -> bool {
    ErrorCode::from_status(status) == Some(ErrorCode::AuthenticationFailed)
}

/// etcd's responses to an outdated token, or to a missing one if authentication was enabled in the
/// meantime.
const OUTDATED: [&str; 3] = [
    messages::INVALID_AUTH_TOKEN,
    messages::OLD_AUTH_REVISION,
    messages::USER_EMPTY,
];

/// There is no token, so the call was not sent. Another endpoint or a later attempt may succeed.
fn not_authenticated(why: &str) -> Failure {
    Failure {
        kind: Kind::NoLeader,
        code: Code::Unavailable,
        message: format!("no token: {why}"),
    }
}
