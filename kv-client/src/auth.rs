//! Authentication tokens.
//!
//! The client fetches a token before its first call and uses it for all endpoints. If a server rejects the
//! token, it has not executed the call, so the client fetches a new token and sends the call once more.

use std::sync::{Mutex, PoisonError};

use http::HeaderValue;
use kv_proto::etcdserverpb::AuthenticateRequest;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::call;
use crate::classify::{Failure, Kind};
use crate::config::Credentials;
use crate::connection::Channel;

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
    credentials: Option<Credentials>,
    token: Mutex<Token>,
}

impl Auth {
    /// Does not fetch a token yet.
    pub fn new(credentials: Option<Credentials>) -> Auth {
        Auth {
            credentials,
            token: Mutex::new(Token::Missing),
        }
    }

    /// Adds the token to a channel, and fetches it first if necessary. If this fails, the call itself was not sent.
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

    async fn fetch(
        &self,
        credentials: &Credentials,
        channel: &Channel,
    ) -> Result<Option<HeaderValue>, Failure> {
        let request = |password: &str| AuthenticateRequest {
            name: credentials.name.clone(),
            password: password.to_owned(),
        };
        let mut answer = call::send(channel.clone(), &request(&credentials.password)).await;
        // An editor has put a byte order mark into a password file. It counts only if the user was created with it.
        if let Some(unmarked) = credentials.password.strip_prefix('\u{feff}')
            && answer
                .as_ref()
                .is_err_and(|status| status.message().starts_with(WRONG_PASSWORD))
        {
            answer = call::send(channel.clone(), &request(unmarked)).await;
        }
        match answer {
            Ok(answer) => {
                let token = HeaderValue::from_bytes(answer.token.as_bytes());
                let mut token =
                    token.map_err(|_| not_authenticated("the server's token is not a valid header"))?;
                token.set_sensitive(true);
                self.set(Token::Valid(token.clone()));
                Ok(Some(token))
            }
            Err(status) if status.message() == NOT_ENABLED => {
                self.set(Token::NotNeeded);
                Ok(None)
            }
            Err(status) => {
                let failure = Failure::from(status);
                Err(match failure.kind {
                    Kind::Lost | Kind::Faulty => not_authenticated(&failure.message),
                    _ => failure,
                })
            }
        }
    }
}

/// etcd's responses to an outdated token, or to a missing one if authentication was enabled in the meantime.
const OUTDATED: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// How etcd's response to a wrong password begins.
const WRONG_PASSWORD: &str = "etcdserver: authentication failed";

/// etcd's response to a login if authentication is not enabled.
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// There is no token, so the call was not sent. Another endpoint or a later attempt may succeed.
fn not_authenticated(why: &str) -> Failure {
    Failure {
        kind: Kind::NoLeader,
        code: Code::Unavailable,
        message: format!("no token: {why}"),
    }
}
