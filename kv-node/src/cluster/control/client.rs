//! Sends control calls to other nodes.

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full, Limited};
use kv_proto::peer::{ControlRequest, control_client::ControlClient as GrpcClient};
use kv_tls::{Alpn, ClientTls, Connector};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Code, Status, body::Body, transport::Endpoint};
use tower::{BoxError, ServiceExt};

use super::messages::{ChangeAnswer, ChangeRequest, Hello, MemberAnswer, MemberRequest};
use crate::{
    cluster::{bootstrap::listening::Caller, membership::report::Report},
    consensus::peer::network::{Dial, Transport, was_never_accepted},
    format::{MAX_FRAME_BYTES, types::Ballot},
};

/// Timeout for connecting, and for most responses.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a membership change, which takes one or two commits.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of peers whose last logged error is remembered. Beyond it, errors may be logged
/// again.
const LOGGED_MAX: usize = 64;
/// Maximum number of peers whose errors a starting node shows.
const FAILURES_MAX: usize = 5;
/// Maximum size of a response of release 0.1.0.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The error message with which a client port rejects control calls.
pub(crate) const CLIENT_PORT: &str =
    "quorate: this is a port for clients; members use that of --listen-peer-urls, 2380 by default";

/// Why a control call failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The call was certainly not executed: it was not sent, or was refused.
    #[error("{url}: {why}")]
    Unreached {
        /// The peer URL.
        url: String,
        /// The cause.
        why: String,
    },
    /// There was no valid response in time. The call may have been executed.
    #[error("{url}: {why}")]
    Unanswered {
        /// The peer URL.
        url: String,
        /// The cause.
        why: String,
    },
    /// The node runs a release that does not know this call.
    #[error("{url} runs a release that does not support `{name}`")]
    Unsupported {
        /// The peer URL.
        url: String,
        /// The name of the call.
        name: &'static str,
    },
}

/// The client for control calls. Each call opens a new connection, because calls are rare.
#[derive(Clone)]
pub struct ControlClient {
    dial: Dial,
    tls: Option<ClientTls>,
    /// The last error of each peer that has not answered since.
    logged: Arc<Mutex<BTreeMap<String, String>>>,
}

impl ControlClient {
    /// Creates a client; `tls` is used for `https` URLs.
    pub fn new(dial: Dial, tls: Option<ClientTls>) -> ControlClient {
        ControlClient {
            dial,
            tls,
            logged: Arc::default(),
        }
    }

    /// Asks which node is at a peer URL.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn hello(&self, peer_url: &str) -> Result<Hello, ControlError> {
        self.call(peer_url, "hello", &(), CALL_TIMEOUT).await
    }

    /// Like [`ControlClient::hello`], at the address of a member. If the node there has no data, it
    /// learns that it must not create a cluster.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn hello_from(
        &self,
        caller: Caller,
        peer_url: &str,
    ) -> Result<Hello, ControlError> {
        self.call(peer_url, "hello", &caller, CALL_TIMEOUT).await
    }

    /// Asks a node to agree to a ballot.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn agree(
        &self,
        peer_url: &str,
        ballot: &Ballot,
    ) -> Result<Hello, ControlError> {
        self.call(peer_url, "agree", ballot, CALL_TIMEOUT).await
    }

    /// Asks a node to admit another node, or to update its name and addresses.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn members(
        &self,
        peer_url: &str,
        request: &MemberRequest,
    ) -> Result<MemberAnswer, ControlError> {
        self.call(peer_url, "members", request, MEMBERS_TIMEOUT)
            .await
    }

    /// Asks a node to change the membership for a client.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn change(
        &self,
        peer_url: &str,
        request: &ChangeRequest,
    ) -> Result<ChangeAnswer, ControlError> {
        self.call(peer_url, "change", request, MEMBERS_TIMEOUT)
            .await
    }

    /// Makes a node check whether it is still a member.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn recheck_membership(&self, peer_url: &str) -> Result<(), ControlError> {
        self.call(peer_url, "look-again", &(), CALL_TIMEOUT).await
    }

    /// Asks a node for the state of the membership. Returns `None` if the node does not lead.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn autopilot(&self, peer_url: &str) -> Result<Option<Report>, ControlError> {
        self.call(peer_url, "autopilot", &(), CALL_TIMEOUT).await
    }

    /// Sends a call, and waits at most `limit` for the response once there is a connection.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        peer_url: &str,
        name: &'static str,
        request: &impl Serialize,
        limit: Duration,
    ) -> Result<A, ControlError> {
        let (base, server_name) = match peer_url.split_once('#') {
            Some((base, name)) => (base, Some(name.to_owned())),
            None => (peer_url, None),
        };
        let url = base.to_owned();
        let endpoint = match Endpoint::from_shared(url.clone()) {
            Ok(endpoint) => endpoint.connect_timeout(CALL_TIMEOUT),
            Err(error) => {
                let why = error.to_string();
                return Err(ControlError::Unreached { url, why });
            }
        };
        let connector = Connector {
            tls: self.tls.clone(),
            alpn: Alpn::Http2,
            server_name,
        };
        let json = Bytes::from(serde_json::to_vec(request).expect("messages are valid JSON"));
        // Boxed, because it is large and becomes part of the futures of all callers.
        let sent = Box::pin(send((self.dial)(endpoint, connector), name, json));
        let answer = match tokio::time::timeout(CALL_TIMEOUT + limit, sent).await {
            Ok(answer) => answer,
            Err(_) => Err(Status::deadline_exceeded(format!(
                "no answer within {limit:?}"
            ))),
        };
        let json = answer.map_err(|status| self.failed(url.clone(), name, &status))?;
        self.logged.lock().remove(&url);
        serde_json::from_slice(&json).map_err(|error| ControlError::Unanswered {
            url,
            why: error.to_string(),
        })
    }

    fn failed(&self, url: String, name: &'static str, status: &Status) -> ControlError {
        if status.message() == CLIENT_PORT {
            self.log(&url, CLIENT_PORT);
        } else if status.code() == Code::Unimplemented {
            return ControlError::Unsupported { url, name };
        }
        let why = innermost_cause(status);
        // Only errors of the connection have a source, not those that the peer returned.
        if status.source().is_some() {
            self.log(&url, &why);
        }
        if was_never_accepted(status) {
            ControlError::Unreached { url, why }
        } else {
            ControlError::Unanswered { url, why }
        }
    }

    /// Notes why a peer cannot be reached. Unreachable peers are common, so only mistakes in the
    /// configuration are logged, once for each cause.
    fn log(&self, peer_url: &str, why: &str) {
        let mut logged = self.logged.lock();
        if logged.get(peer_url).map(String::as_str) != Some(why) {
            if logged.len() >= LOGGED_MAX {
                logged.clear();
            }
            if peer_url.starts_with("https:") || why == CLIENT_PORT {
                tracing::warn!(peer_url, why, "cannot reach a peer");
            }
            logged.insert(peer_url.to_owned(), why.to_owned());
        }
    }

    /// Formats `; URL: cause` for the first few of these peers that do not answer.
    pub(crate) fn failures(&self, peer_urls: &[String]) -> String {
        let logged = self.logged.lock();
        let urls = peer_urls.iter().filter_map(|url| url.split('#').next());
        let failures = urls.filter_map(|url| Some(format!("; {url}: {}", logged.get(url)?)));
        failures.take(FAILURES_MAX).collect()
    }
}

/// Sends a call on a given connection.
pub(crate) async fn send(
    peer: Transport,
    name: &'static str,
    json: Bytes,
) -> Result<Bytes, Status> {
    let request = ControlRequest {
        name: name.to_owned(),
        json: json.clone(),
    };
    // A response can contain the largest value.
    let mut client = GrpcClient::new(peer.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
    match client.call(request).await {
        Ok(answer) => Ok(answer.into_inner().json),
        Err(status) if status.message() == CLIENT_PORT => Err(status),
        // Release 0.1.0 answers unknown calls with `FailedPrecondition` while it is starting.
        Err(status)
            if matches!(
                status.code(),
                Code::Unimplemented | Code::FailedPrecondition
            ) =>
        {
            send_to_former_release(peer, name, json)
                .await
                .unwrap_or(Err(status))
        }
        Err(status) => Err(status),
    }
}

/// Sends a call as release 0.1.0 does. Returns `None` if that release did not have it.
async fn send_to_former_release(
    peer: Transport,
    name: &'static str,
    json: Bytes,
) -> Option<Result<Bytes, Status>> {
    let method = match name {
        "hello" | "autopilot" => Method::GET,
        "agree" | "members" | "change" | "look-again" | "hash" => Method::POST,
        _ => return None,
    };
    let request = Request::builder()
        .method(method)
        .uri(format!("/quorate/{name}"))
        .header(CONTENT_TYPE, "application/json")
        .body(Body::new(Full::new(json)))
        .expect("the path is valid");
    let answer = async {
        let response = peer.oneshot(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        Ok::<_, BoxError>((status, body.collect().await?.to_bytes()))
    };
    Some(match answer.await {
        Ok((StatusCode::OK, json)) => Ok(json),
        Ok((status, text)) => Err(Status::unavailable(format!(
            "{status}: {}",
            String::from_utf8_lossy(&text)
        ))),
        Err(error) => Err(Status::from_error(error)),
    })
}

/// The cause at the end of the chain. The others only say that a connection or a request failed.
pub(crate) fn innermost_cause(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |&error| error.source());
    causes
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}
