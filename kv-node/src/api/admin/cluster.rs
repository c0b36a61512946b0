//! The state of the whole cluster, for people and scripts. Available to every user, like the list
//! of members.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /v1/cluster` | the state as JSON, see [`kv_proto::cluster::Cluster`] |
//! | `GET /v1/cluster/events` | the same as server-sent events, once a second and whenever the leader or the members change |
//! | `GET /v1/cluster/evidence` | what the members have seen of their links and machines, for a bug report |
//! | `GET /v1/cluster/load` | the requests per second in the last hour |
//! | `GET /v1/cluster/revisions` | how old revisions are, as far as this node knows since its start, see [`kv_proto::cluster::Age`] |
//! | `GET /v1/cluster/usage` | who loads the store, see [`kv_proto::usage::Usage`]; requires the role root |
//! | `POST /v1/cluster/leader/{id}` | makes a member the leader, through any member; requires the role root |
//! | `POST /v1/cluster/priority/{id}/{priority}` | changes a member's `--leader-priority` until its next start, through any member; requires the role root |
//! | `POST /v1/cluster/trace` | writes a new key below `quorate/trace/`, deletes it again, and returns when the write reached each stage on each member |

use std::{convert::Infallible, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{Path, State, rejection::PathRejection},
    response::{
        IntoResponse, Response,
        sse::{Event, KeepAlive, Sse},
    },
    routing::{get, post},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderValue, Request, StatusCode, header};
use kv_core::{Command, DeleteRange, Put, Request as Asked};
use tokio::{task::JoinHandle, time::Instant};
use tonic::Code;

use crate::{
    api::{
        errors::{ApiError, Executed},
        request::{calls::Api, session::Session},
        web::{event_source::UNBUFFERED, problem::Problem},
    },
    consensus::write::forward::track_forwarding,
    format::types::ProposeError,
    overview::{Overview, ReportJson, Write},
    watch::Interest,
};

/// How long a client waits before it reconnects.
const RETRY: Duration = Duration::from_millis(250);
/// Interval of comments between the reports, so that clients soon notice a node that hangs.
const KEEP_ALIVE: Duration = Duration::from_millis(250);
/// Timeout for the first report.
const REPORT_WITHIN: Duration = Duration::from_secs(4);
/// Timeout for the event of a traced write.
const EVENT_WITHIN: Duration = Duration::from_secs(1);
/// The prefix of the keys of traced writes.
const TRACE_PREFIX: &str = "quorate/trace/";
/// The action in the audit log, as for gRPC.
const MOVE_LEADER: &str = "MoveLeader";
const SET_PRIORITY: &str = "SetLeaderPriority";

/// The state shared by the `/v1/cluster` handlers.
#[derive(Clone)]
struct Cluster {
    api: Api,
    overview: Overview,
}

/// The routes.
pub(in crate::api) fn router(api: Api, overview: Overview) -> Router {
    Router::new()
        .route("/v1/cluster", get(report))
        .route("/v1/cluster/events", get(events))
        .route("/v1/cluster/evidence", get(evidence))
        .route("/v1/cluster/load", get(load))
        .route("/v1/cluster/revisions", get(revisions))
        .route("/v1/cluster/usage", get(usage))
        .route("/v1/cluster/trace", post(trace))
        .route("/v1/cluster/leader/{id}", post(lead))
        .route("/v1/cluster/priority/{id}/{priority}", post(set_priority))
        .with_state(Cluster { api, overview })
}

/// Callers that may list the members may also see the cluster.
async fn allowed(session: Session) -> Result<Session, Response> {
    match session.allow_diagnosis("request").await {
        Ok(()) => Ok(session),
        Err(refused) => Err(Problem::from(refused).into_response()),
    }
}

/// The part of a report that the caller may see: names of keys are for administrators.
async fn shown(session: &Session) -> fn(ReportJson) -> Bytes {
    if session.diagnosis_token().is_some() {
        return |report| report.public;
    }

    // A member that has just joined gets reports of the others before it knows that authentication
    // is enabled.
    if session.node().is_current() && session.check(Asked::Admin).await.is_ok() {
        |report| report.whole
    } else {
        |report| report.public
    }
}

async fn lead(
    State(cluster): State<Cluster>,
    id: Result<Path<String>, PathRejection>,
    request: Request<Body>,
) -> Response {
    let session = cluster
        .api
        .session_of(request.headers(), request.extensions());
    if let Err(refused) = session.allow_admin(MOVE_LEADER).await {
        return Problem::from(refused).into_response();
    }
    let Some(member) = id.ok().and_then(|id| kv_process::numbers::id(&id)) else {
        return Problem::bad_request("bad_id", "expected a member ID in hexadecimal")
            .into_response();
    };
    session.account().log(MOVE_LEADER, None, |line| {
        line.outcome = "allowed";
        line.detail = Some(format!("member {member:x}"));
    });
    if cluster.overview.lead(member).await {
        StatusCode::NO_CONTENT.into_response()
    } else {
        Problem::new(
            StatusCode::CONFLICT,
            "not_transferred",
            "the member is not the leader yet: only a voter that has caught up can take over, which may take a few seconds",
        )
        .into_response()
    }
}

async fn set_priority(
    State(cluster): State<Cluster>,
    path: Result<Path<(String, String)>, PathRejection>,
    request: Request<Body>,
) -> Response {
    let session = cluster
        .api
        .session_of(request.headers(), request.extensions());
    if let Err(refused) = session.allow_admin(SET_PRIORITY).await {
        return Problem::from(refused).into_response();
    }
    let (id, priority) = path.map(|Path(path)| path).unwrap_or_default();
    let Some(member) = kv_process::numbers::id(&id) else {
        return Problem::bad_request("bad_id", "expected a member ID in hexadecimal")
            .into_response();
    };
    let Ok(priority) = priority.trim().parse() else {
        return Problem::bad_request("bad_priority", "expected a priority from 0 to 255")
            .into_response();
    };
    session.account().log(SET_PRIORITY, None, |line| {
        line.outcome = "allowed";
        line.detail = Some(format!("member {member:x}, priority {priority}"));
    });
    let changed = session
        .node()
        .inner
        .leader_transfer
        .set_priority(member, priority)
        .await;
    let problem = match changed.map_err(|status| status.code()) {
        Ok(()) => return StatusCode::NO_CONTENT.into_response(),
        Err(Code::NotFound) => Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_member",
            "there is no member with this ID",
        ),
        Err(Code::Unimplemented) => Problem::new(
            StatusCode::CONFLICT,
            "no_priorities",
            "the member runs a release without priorities: upgrade it first",
        ),
        // The member may have received the request, so the outcome is unknown.
        Err(_) => ApiError::from(ProposeError::TimedOut).into(),
    };
    problem.into_response()
}

async fn report(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    let session = match allowed(
        cluster
            .api
            .session_of(request.headers(), request.extensions()),
    )
    .await
    {
        Ok(session) => session,
        Err(refused) => return refused,
    };
    latest(&cluster.overview, shown(&session).await).await
}

async fn evidence(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    match allowed(
        cluster
            .api
            .session_of(request.headers(), request.extensions()),
    )
    .await
    {
        Ok(_) => latest(&cluster.overview, |report| report.evidence).await,
        Err(refused) => refused,
    }
}

async fn load(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    match allowed(
        cluster
            .api
            .session_of(request.headers(), request.extensions()),
    )
    .await
    {
        Ok(_) => Json(cluster.overview.load().await).into_response(),
        Err(refused) => refused,
    }
}

/// Responds with a part of the latest report.
async fn latest(overview: &Overview, shown: fn(ReportJson) -> Bytes) -> Response {
    let mut reports = overview.watch();
    let first = reports.wait_for(Option::is_some);
    let report = match tokio::time::timeout(REPORT_WITHIN, first).await {
        Ok(Ok(report)) => shown(report.clone().unwrap_or_default()),
        _ => return no_report(),
    };
    let json = HeaderValue::from_static("application/json");
    ([(header::CONTENT_TYPE, json)], report).into_response()
}

fn no_report() -> Response {
    Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "no_report",
        "the node is stopping, or too busy to make a report",
    )
    .into_response()
}

async fn usage(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    let session = cluster
        .api
        .session_of(request.headers(), request.extensions());
    if let Err(refused) = session.allow_admin("usage").await {
        return Problem::from(refused).into_response();
    }
    let mut reports = cluster.overview.watch();
    let counted = async {
        loop {
            let latest = reports.borrow_and_update().clone();
            match latest.and_then(|report| report.usage) {
                Some(usage) => return Some(usage),
                None => reports.changed().await.ok()?,
            }
        }
    };
    let counted = tokio::time::timeout(REPORT_WITHIN, counted);
    let (Ok(Some(counted)), largest) = tokio::join!(counted, cluster.overview.largest()) else {
        return no_report();
    };
    let mut usage = (*counted).clone();
    usage.largest = largest;
    Json(usage).into_response()
}

async fn events(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    let session = match allowed(
        cluster
            .api
            .session_of(request.headers(), request.extensions()),
    )
    .await
    {
        Ok(session) => session,
        Err(refused) => return refused,
    };
    let mut reports = cluster.overview.watch();
    reports.mark_changed();
    let stopping = cluster.api.node().stopping();
    let events = stream::unfold((session, reports), |(session, mut reports)| async move {
        loop {
            reports.changed().await.ok()?;
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report {
                // The user may have lost a role since the last event.
                session.check_diagnosis().await.ok()?;
                let text = String::from_utf8_lossy(&shown(&session).await(report)).into_owned();
                let event = Event::default().retry(RETRY).data(text);
                return Some((Ok::<_, Infallible>(event), (session, reports)));
            }
        }
    });
    let events = Sse::new(events.take_until(stopping.cancelled_owned()))
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE));
    (UNBUFFERED, events).into_response()
}

async fn revisions(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    match allowed(
        cluster
            .api
            .session_of(request.headers(), request.extensions()),
    )
    .await
    {
        Ok(_) => Json(cluster.api.node().instruments().ages().at(Instant::now())).into_response(),
        Err(refused) => refused,
    }
}

async fn trace(State(cluster): State<Cluster>, request: Request<Body>) -> Response {
    let session = cluster
        .api
        .session_of(request.headers(), request.extensions());
    if let Err(refused) = session.allow(Asked::User).await {
        return Problem::from(refused).into_response();
    }
    let key = format!("{TRACE_PREFIX}{:016x}", rand::random::<u64>());
    // Write in a separate task, so that the key is deleted even if the client disconnects.
    let writing = {
        let cluster = cluster.clone();
        let key = key.clone();
        tokio::spawn(async move { cluster.write(&session, &key).await })
    };
    let written = writing
        .await
        .unwrap_or(Err(ApiError::Propose(ProposeError::TimedOut)));
    match written {
        Ok(write) => Json(cluster.overview.trace(key, write).await).into_response(),
        Err(error) => Problem::from(error).into_response(),
    }
}

impl Cluster {
    /// Writes a key that does not exist yet, and deletes it again.
    async fn write(&self, session: &Session, key: &str) -> Result<Write, ApiError> {
        // Wait for the first report, after which all members record timings. They stop a few
        // seconds after the last report.
        let mut reports = self.overview.watch();
        let first = reports.wait_for(Option::is_some);
        let _ = tokio::time::timeout(REPORT_WITHIN, first).await;
        let key = Bytes::copy_from_slice(key.as_bytes());
        let watched = self.event_of(key.clone());
        let received = Instant::now();
        let put = Command::Put(Put {
            key: key.clone(),
            value: Bytes::from_static(b"Follow this write"),
            ..Put::default()
        });
        // In a box, because the future is large.
        let (written, forwarded) = track_forwarding(Box::pin(session.propose(put))).await;
        let written = match written {
            Err(error) if error.row().executed == Executed::No => return Err(error),
            // After any other error, the key may exist all the same.
            written => written,
        };
        let answered = Instant::now();
        let watched = match &written {
            Ok(_) => watched.await.ok().flatten(),
            Err(_) => None,
        };
        let delete = Command::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        });
        let deleted = match session.propose(delete.clone()).await {
            Err(_) => session.propose(delete).await,
            deleted => deleted,
        };
        let (revision, _) = written?;
        deleted?;
        Ok(Write {
            received,
            forwarded,
            watched,
            answered,
            revision,
        })
    }

    /// Watches a key, and returns when its first event arrives.
    fn event_of(&self, key: Bytes) -> JoinHandle<Option<Instant>> {
        let interest = Interest {
            key,
            range_end: Bytes::new(),
        };
        let watch = self.api.node().hub().subscribe(interest, 0);
        tokio::spawn(async move {
            let mut watch = watch.ok()?;
            let event = tokio::time::timeout(EVENT_WITHIN, watch.next()).await;
            event.ok()?.ok().map(|_| Instant::now())
        })
    }
}
