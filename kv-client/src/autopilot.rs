//! The state of the cluster, and of autopilot, which replaces, promotes and removes members
//! automatically. etcd has no such calls, so these use plain HTTP.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use kv_proto::copies::Copies;
use kv_proto::internals::KeptHistory;
use kv_proto::internals::balancers::BalancerStatus;
use kv_proto::{
    cluster::{Cluster, Next},
    diagnosis::Finding,
    internals::messages,
    was_no_grpc as is_rejected_as_non_grpc,
};
use serde::{Deserialize, de::DeserializeOwned};
use tonic::body::Body;
use tonic::{Code, Status, metadata::MetadataValue};

use crate::connection::{Channel, SendError};
use crate::{Client, Error, failover};

/// Maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Timeout for asking all endpoints, after the first report came from a node that reaches no
/// majority. A node needs about a second for its first report.
const ALL_ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum age of a member's last response for it to count as reachable, in milliseconds.
const RESPONSE_AGE_MAX_MS: u64 = 3_000;

/// The metadata key that marks the status of a request that an unavailable server did not execute.
const NOT_EXECUTED_MARKER: &str = "quorate-turned-away";

/// The members as the leader sees them, and its planned changes. IDs are hexadecimal, times in
/// milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Autopilot {
    /// The leader.
    pub leader: String,
    /// The term in which it leads.
    pub term: u64,
    /// Whether all members respond and have caught up.
    pub healthy: bool,
    /// How many more voters can fail without losing the quorum. Negative if there is no quorum.
    pub failure_tolerance: i64,
    /// `--min-voters` of the leader.
    pub min_voters: usize,
    /// `--max-voters` of the leader.
    pub max_voters: usize,
    /// `--reap-after` of the leader: how long a member must be unreachable before it is replaced or
    /// removed. 0 if that is disabled.
    pub reap_after_ms: u64,
    /// The members, in order of their IDs.
    pub members: Vec<AutopilotMember>,
    /// The decisions of this leader, newest first.
    pub decisions: Vec<AutopilotDecision>,
    /// The response as it was received.
    #[serde(skip)]
    pub json: String,
}

/// A member as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct AutopilotMember {
    /// The member's ID.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// The member's zone.
    pub zone: String,
    /// `leader`, `voter` or `learner`.
    pub role: String,
    /// `healthy`, `catching_up`, `stalled`, `silent`, `unstarted`, or `no_quorum` for a leader that
    /// too few voters respond to.
    pub health: String,
    /// How long it has been responding, silent or stalled, as far as this leader knows.
    pub for_ms: u64,
    /// The change that follows if nothing else happens.
    pub next: Option<Next>,
}

/// A change that the leader made.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct AutopilotDecision {
    /// When, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// `promote`, `replace` or `remove`.
    pub action: String,
    /// The names of the members concerned.
    pub members: Vec<String>,
    /// Why the change may have failed; `None` if it succeeded.
    pub error: Option<String>,
}

impl Client {
    /// Returns the state of the members and the planned changes, from any endpoint that responds.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the server is not Quorate, [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn autopilot(&self) -> Result<Autopilot, Error> {
        failover::read(self.pool(), self.timeouts(), fetch_autopilot).await
    }

    /// Returns the state of the whole cluster, as any endpoint that responds sees it. If that one
    /// is cut off, returns what an endpoint that reaches a majority sees, if there is one. The load
    /// of the members is only known from the second call on.
    ///
    /// # Errors
    /// As [`Client::autopilot`].
    pub async fn cluster(&self) -> Result<Cluster, Error> {
        let (cluster, _copies) = self.cluster_with_copies().await?;
        Ok(cluster)
    }

    /// Like [`Client::cluster`], with the progress of its archive and of its replication as a
    /// standby (`Copies`).
    ///
    /// # Errors
    /// As [`Client::autopilot`].
    pub async fn cluster_with_copies(&self) -> Result<(Cluster, Copies), Error> {
        let report = cluster_report(self).await?;
        Ok((report.cluster, report.copies))
    }

    /// Makes a member the leader, through any endpoint. [`Client::move_leader`] needs the endpoint
    /// of the current leader, but works with etcd, too.
    ///
    /// # Errors
    /// [`Error::Rejected`] if it is not a voter that has caught up; [`Error::NoQuorum`],
    /// [`Error::OutcomeUnknown`].
    pub async fn make_leader(&self, member: u64) -> Result<(), Error> {
        let path = &format!("v1/cluster/leader/{member:x}");
        let call = async |channel: Channel| {
            request_text(channel, Method::POST, path, Bytes::new())
                .await
                .map(drop)
                .map_err(make_retryable_if_not_executed)
        };
        failover::write(self.pool(), self.timeouts(), call).await
    }
}

async fn fetch_autopilot(channel: Channel) -> Result<Autopilot, Status> {
    let json = get_text(channel, "v1/cluster/autopilot").await?;
    let report = decode_json::<Autopilot>(&json)?;
    Ok(Autopilot { json, ..report })
}

/// A response of `GET /v1/cluster`.
#[derive(Clone, Debug)]
pub struct ClusterReport {
    /// The cluster.
    pub cluster: Cluster,
    /// The status of the cluster's archive and standby.
    pub copies: Copies,
    /// The cluster's problems, with all their fields.
    pub findings: Vec<Finding>,
    /// The balancers that report to the cluster, and their problems.
    pub balancers: BalancerStatus,
    /// How far back the history reaches. Releases before 0.1.6 do not report it.
    pub kept_history: Option<KeptHistory>,
}

impl ClusterReport {
    /// The number of voters that have just responded to the reporting member.
    fn responding_voters(&self) -> usize {
        self.cluster
            .members
            .iter()
            .filter(|member| member.role != "learner")
            .filter(|member| member.age_ms.is_some_and(|ms| ms <= RESPONSE_AGE_MAX_MS))
            .count()
    }

    /// Orders reports: one that knows a leader is better, and then one that reaches more voters.
    fn quality_rank(&self) -> (bool, usize) {
        (self.cluster.leader.is_some(), self.responding_voters())
    }

    fn reaches_majority(&self) -> bool {
        self.cluster.leader.is_some() && self.responding_voters() > self.cluster.voters / 2
    }
}

/// The report of an endpoint that reaches a majority, or else the best one.
///
/// # Errors
/// As [`Client::autopilot`].
pub async fn cluster_report(client: &Client) -> Result<ClusterReport, Error> {
    let mut best = failover::read(client.pool(), client.timeouts(), fetch_cluster).await?;
    if best.reaches_majority() {
        return Ok(best);
    }

    // The member that answered may be cut off from the others, so ask all endpoints. The report of
    // a node that is still joining is useless, so the others then get the full timeout.
    let is_still_joining = best.cluster.voters == 0;
    let timeouts = if is_still_joining {
        client.timeouts()
    } else {
        client.timeouts_with_request_timeout(ALL_ENDPOINTS_TIMEOUT.min(client.timeouts().request))
    };
    let mut requests = FuturesUnordered::new();
    for connection in client.pool().connections() {
        requests.push(failover::read_from_endpoint(
            client.pool(),
            connection,
            timeouts,
            fetch_cluster,
        ));
    }

    while let Some(result) = requests.next().await {
        match result {
            Ok(report) if report.reaches_majority() => return Ok(report),
            Ok(report) if report.quality_rank() > best.quality_rank() => best = report,
            _ => {}
        }
    }

    Ok(best)
}

/// Fetches JSON from any endpoint that responds. `path` has no leading slash.
///
/// # Errors
/// As [`Client::autopilot`].
pub async fn fetch_document(client: &Client, path: &str) -> Result<serde_json::Value, Error> {
    let fetch = async |channel| decode_json(&get_text(channel, path).await?);
    failover::read(client.pool(), client.timeouts(), fetch).await
}

async fn fetch_cluster(channel: Channel) -> Result<ClusterReport, Status> {
    #[derive(Deserialize)]
    struct Diagnosis {
        #[serde(default)]
        problems: Vec<Finding>,
        /// The same findings with the names of prefixes and clients. Only root receives them.
        detailed_problems: Option<Vec<Finding>>,
        kept_history: Option<KeptHistory>,
    }

    let json = get_text(channel, "v1/cluster").await?;
    let diagnosis: Diagnosis = decode_json(&json)?;
    let findings = diagnosis.detailed_problems.unwrap_or(diagnosis.problems);

    let mut cluster: Cluster = decode_json(&json)?;
    cluster.problems = findings
        .iter()
        .map(|finding| finding.problem.clone())
        .collect();

    Ok(ClusterReport {
        cluster,
        copies: decode_json(&json)?,
        findings,
        balancers: decode_json(&json)?,
        kept_history: diagnosis.kept_history,
    })
}

pub(crate) fn decode_json<T: DeserializeOwned>(json: &str) -> Result<T, Status> {
    serde_json::from_str(json)
        .map_err(|error| Status::unimplemented(format!("cannot decode the response: {error}")))
}

async fn get_text(channel: Channel, path: &str) -> Result<String, Status> {
    request_text(channel, Method::GET, path, Bytes::new()).await
}

/// Sends an HTTP request, and returns the body of the response as text.
pub(crate) async fn request_text(
    channel: Channel,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<String, Status> {
    let body = request_bytes(channel, method, path, body).await?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Sends an HTTP request, and returns the body of the response.
pub(crate) async fn request_bytes(
    channel: Channel,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<Bytes, Status> {
    let response = send_request(channel, method, path, body).await?;
    read_body(response.into_body()).await
}

/// Sends a request, and returns as soon as a successful response begins.
pub(crate) async fn send_request(
    channel: Channel,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<http::Response<Body>, Status> {
    let uri = format!("{}{path}", channel.origin);
    let request = Request::builder()
        .method(method)
        .uri(uri)
        .body(Body::new(Full::new(body)))
        .map_err(|error| Status::invalid_argument(error.to_string()))?;

    let response = channel
        .send_http(request)
        .await
        .map_err(|error| match &error {
            // etcd resets the stream of a request that is not gRPC.
            SendError::ConnectionLost(cause) if is_rejected_as_non_grpc(cause) => {
                unsupported_call_error()
            }
            _ => Status::from_error(Box::new(error)),
        })?;

    let status = response.status();
    let response = response.map(Body::new);
    if status.is_success() {
        Ok(response)
    } else {
        let body = read_body(response.into_body()).await?;
        Err(parse_error_response(status, &body))
    }
}

pub(crate) async fn read_body(body: Body) -> Result<Bytes, Status> {
    let collected = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    collected
        .map(|chunks| chunks.to_bytes())
        .map_err(|error| Status::unavailable(format!("response lost: {error}")))
}

fn unsupported_call_error() -> Status {
    Status::unimplemented(
        "this server does not support this call: it runs etcd or an older release",
    )
}

/// The error in a response that is not a success.
fn parse_error_response(status: StatusCode, body: &[u8]) -> Status {
    #[derive(Deserialize)]
    struct ErrorBody {
        message: Option<String>,
        /// The name of the error. Responses without `message`, such as rejections by a connection
        /// or request limit, have their text here instead.
        error: Option<String>,
        outcome: Option<String>,
    }

    // An etcd with a newer grpc-go refuses everything but gRPC with 415; others reset the stream.
    if matches!(
        status,
        StatusCode::NOT_FOUND | StatusCode::UNSUPPORTED_MEDIA_TYPE
    ) {
        return unsupported_call_error();
    }

    let error_body = serde_json::from_slice::<ErrorBody>(body).ok();
    let is_not_executed = error_body
        .as_ref()
        .is_some_and(|parsed| parsed.outcome.as_deref() == Some("not executed"));
    let message = error_body.and_then(|parsed| parsed.message.or(parsed.error));
    let message = message.unwrap_or_else(|| {
        format!(
            "HTTP status {}: {}",
            status.as_u16(),
            String::from_utf8_lossy(body).trim_end()
        )
    });

    let code = match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::INSUFFICIENT_STORAGE => Code::ResourceExhausted,
        _ if status.is_server_error() => Code::Unavailable,
        _ => Code::FailedPrecondition,
    };
    let mut error = Status::new(code, message);
    if is_not_executed && status == StatusCode::SERVICE_UNAVAILABLE {
        error
            .metadata_mut()
            .insert(NOT_EXECUTED_MARKER, MetadataValue::from_static("1"));
    }
    error
}

/// Whether a server was unavailable, and has said that it did not execute the request.
fn is_marked_not_executed(status: &Status) -> bool {
    status.metadata().contains_key(NOT_EXECUTED_MARKER)
}

/// If an unavailable server has not executed a request, converts its error into one after which
/// the client tries the next endpoint.
pub(crate) fn make_retryable_if_not_executed(status: Status) -> Status {
    if !is_marked_not_executed(&status) {
        return status;
    }

    // "No leader" proves that a request was not executed, so the client retries even a write after
    // it. The message that the user sees is taken from the `quorate-reason` metadata.
    let mut retryable = Status::unavailable(messages::NO_LEADER);
    if let Ok(reason) = status.message().parse() {
        retryable.metadata_mut().insert("quorate-reason", reason);
    }
    retryable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_found_and_unsupported_media_type_mean_unimplemented() {
        for status in [StatusCode::NOT_FOUND, StatusCode::UNSUPPORTED_MEDIA_TYPE] {
            assert_eq!(
                parse_error_response(status, b"").code(),
                Code::Unimplemented,
                "{status}"
            );
        }
        assert_eq!(
            parse_error_response(StatusCode::CONFLICT, b"busy").code(),
            Code::FailedPrecondition
        );
    }
}
