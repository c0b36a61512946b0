//! Sends control calls to other nodes.
//!
//! Control calls are the JSON requests that nodes exchange outside Raft.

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

use super::messages::{
    ChangeRequest, ChangeResponse, HelloResponse, MemberRequest, MemberResponse,
};
use crate::{
    cluster::{bootstrap::listening::PeerCaller, membership::report::AutopilotReport},
    consensus::peer::network::{Dial, Transport, was_never_accepted},
    format::{MAX_FRAME_BYTES, types::Ballot},
};

/// Timeout for connecting, and for most responses.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a membership change, which takes one or two commits.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of peers whose last logged error is remembered. Beyond it, errors may be logged
/// again.
const TRACKED_PEERS_MAX: usize = 64;
/// Maximum number of peers whose errors a starting node shows.
const SHOWN_FAILURES_MAX: usize = 5;
/// Maximum size of a response from a node that runs release 0.1.0.
const LEGACY_RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The error message with which a client port rejects control calls.
pub(crate) const CLIENT_PORT_ERROR: &str =
    "quorate: this is a port for clients; members use that of --listen-peer-urls, 2380 by default";

/// Why a control call failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The call was certainly not executed: it was not sent, or was refused.
    #[error("{url}: {why}")]
    NotExecuted {
        /// The peer URL.
        url: String,
        /// The cause.
        why: String,
    },
    /// There was no valid response in time. The call may have been executed.
    #[error("{url}: {why}")]
    NoResponse {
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
    last_errors: Arc<Mutex<BTreeMap<String, String>>>,
}

impl ControlClient {
    /// Creates a client; `tls` is used for `https` URLs.
    pub fn new(dial: Dial, tls: Option<ClientTls>) -> ControlClient {
        ControlClient {
            dial,
            tls,
            last_errors: Arc::default(),
        }
    }

    /// Asks which node is at a peer URL.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn hello(&self, peer_url: &str) -> Result<HelloResponse, ControlError> {
        self.call(peer_url, "hello", &(), CALL_TIMEOUT).await
    }

    /// Like [`ControlClient::hello`], but identifies the caller as a member that expects another
    /// member at this URL. If the node there has no data, it learns that it must not create a
    /// cluster.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn hello_as_member(
        &self,
        caller: PeerCaller,
        peer_url: &str,
    ) -> Result<HelloResponse, ControlError> {
        self.call(peer_url, "hello", &caller, CALL_TIMEOUT).await
    }

    /// Asks a node to agree to a ballot, a proposal to bootstrap a cluster.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn agree(
        &self,
        peer_url: &str,
        ballot: &Ballot,
    ) -> Result<HelloResponse, ControlError> {
        self.call(peer_url, "agree", ballot, CALL_TIMEOUT).await
    }

    /// Asks a node to admit another node, or to update its name and addresses.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn announce_member(
        &self,
        peer_url: &str,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ControlError> {
        self.call(peer_url, "members", request, MEMBERSHIP_CHANGE_TIMEOUT)
            .await
    }

    /// Asks a node whether its cluster would admit another node. Releases before 0.2.0 lack this
    /// call.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn preview_admission(
        &self,
        peer_url: &str,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ControlError> {
        self.call(peer_url, "may-join", request, MEMBERSHIP_CHANGE_TIMEOUT)
            .await
    }

    /// Asks a node to change the membership for a client.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn change_membership(
        &self,
        peer_url: &str,
        request: &ChangeRequest,
    ) -> Result<ChangeResponse, ControlError> {
        self.call(peer_url, "change", request, MEMBERSHIP_CHANGE_TIMEOUT)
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
    pub(crate) async fn autopilot_report(
        &self,
        peer_url: &str,
    ) -> Result<Option<AutopilotReport>, ControlError> {
        self.call(peer_url, "autopilot", &(), CALL_TIMEOUT).await
    }

    /// Sends a call, and waits at most `timeout` for the response once there is a connection.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub(crate) async fn call<Resp: DeserializeOwned>(
        &self,
        peer_url: &str,
        name: &'static str,
        request: &impl Serialize,
        timeout: Duration,
    ) -> Result<Resp, ControlError> {
        // A fragment is the server name for TLS.
        let (base, server_name) = match peer_url.split_once('#') {
            Some((base, name)) => (base, Some(name.to_owned())),
            None => (peer_url, None),
        };
        let url = base.to_owned();
        let endpoint = match Endpoint::from_shared(url.clone()) {
            Ok(endpoint) => endpoint.connect_timeout(CALL_TIMEOUT),
            Err(error) => {
                let why = error.to_string();
                return Err(ControlError::NotExecuted { url, why });
            }
        };
        let connector = Connector {
            tls: self.tls.clone(),
            alpn: Alpn::Http2,
            server_name,
        };

        let json = Bytes::from(serde_json::to_vec(request).expect("messages are valid JSON"));
        // Boxed, because it is large and becomes part of the futures of all callers.
        let sending = Box::pin(send_on_transport(
            (self.dial)(endpoint, connector),
            name,
            json,
        ));
        let connect_and_response_timeout = CALL_TIMEOUT + timeout;
        let response = match tokio::time::timeout(connect_and_response_timeout, sending).await {
            Ok(response) => response,
            Err(_) => Err(Status::deadline_exceeded(format!(
                "no answer within {timeout:?}"
            ))),
        };

        let json = response.map_err(|status| self.classify_error(url.clone(), name, &status))?;
        self.last_errors.lock().remove(&url);
        serde_json::from_slice(&json).map_err(|error| ControlError::NoResponse {
            url,
            why: error.to_string(),
        })
    }

    fn classify_error(&self, url: String, name: &'static str, status: &Status) -> ControlError {
        // A client port answers with `Unimplemented` too, but that indicates a wrong address and
        // not an earlier release.
        if status.message() == CLIENT_PORT_ERROR {
            self.record_failure(&url, CLIENT_PORT_ERROR);
        } else if status.code() == Code::Unimplemented {
            return ControlError::Unsupported { url, name };
        }

        let why = innermost_cause(status);
        // Only errors of the connection have a source, not those that the peer returned.
        if status.source().is_some() {
            self.record_failure(&url, &why);
        }

        // A call that the peer never accepted cannot have been executed.
        if was_never_accepted(status) {
            ControlError::NotExecuted { url, why }
        } else {
            ControlError::NoResponse { url, why }
        }
    }

    /// Notes why a peer cannot be reached, and logs each new cause that may be a mistake in the
    /// configuration: a client port, or any failure with TLS, where a certificate may be wrong.
    /// Other failures are not logged, because unreachable peers are common.
    fn record_failure(&self, peer_url: &str, cause: &str) {
        let mut last_errors = self.last_errors.lock();
        if last_errors.get(peer_url).map(String::as_str) != Some(cause) {
            if last_errors.len() >= TRACKED_PEERS_MAX {
                last_errors.clear();
            }
            if peer_url.starts_with("https:") || cause == CLIENT_PORT_ERROR {
                tracing::warn!(peer_url, why = cause, "cannot reach a peer");
            }
            last_errors.insert(peer_url.to_owned(), cause.to_owned());
        }
    }

    /// Formats `; URL: cause` for the first few of these peers that do not answer.
    pub(crate) fn describe_failures(&self, peer_urls: &[String]) -> String {
        let last_errors = self.last_errors.lock();
        // Errors are recorded under the URL without its fragment, the server name for TLS.
        let urls = peer_urls.iter().filter_map(|url| url.split('#').next());
        let failures = urls.filter_map(|url| Some(format!("; {url}: {}", last_errors.get(url)?)));
        failures.take(SHOWN_FAILURES_MAX).collect()
    }
}

/// Sends a call on a given connection. If the peer does not know the gRPC service, the call is
/// repeated as JSON over HTTP, as release 0.1.0 expects it.
pub(crate) async fn send_on_transport(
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
        Ok(response) => Ok(response.into_inner().json),
        // This error has the code `Unimplemented`, but a client port has no HTTP calls either.
        Err(status) if status.message() == CLIENT_PORT_ERROR => Err(status),
        // Release 0.1.0 answers unknown calls with `FailedPrecondition` while it is starting.
        Err(status)
            if matches!(
                status.code(),
                Code::Unimplemented | Code::FailedPrecondition
            ) =>
        {
            send_legacy_http(peer, name, json)
                .await
                .unwrap_or(Err(status))
        }
        Err(status) => Err(status),
    }
}

/// Sends a call as release 0.1.0 does. Returns `None` if that release has no call of this name.
async fn send_legacy_http(
    peer: Transport,
    name: &'static str,
    json: Bytes,
) -> Option<Result<Bytes, Status>> {
    // `look-again` is the wire name of `recheck_membership`, and `hash` compares members' data.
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

    let response = async {
        let response = peer.oneshot(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), LEGACY_RESPONSE_BYTES_MAX);
        Ok::<_, BoxError>((status, body.collect().await?.to_bytes()))
    };
    Some(match response.await {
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
