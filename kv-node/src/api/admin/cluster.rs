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
//! | `GET /v1/cluster/usage` | which clients cause the load, see [`kv_proto::usage::Usage`]; requires the role root |
//! | `POST /v1/cluster/leader/{id}` | makes a member the leader, through any member; requires the role root |
//! | `POST /v1/cluster/priority/{id}/{priority}` | changes a member's `--leader-priority` until its next start, through any member; requires the role root |
//! | `POST /v1/cluster/trace` | writes a new key below `quorate/trace/`, deletes it again, and returns when the write reached each stage on each member |
//!
//! `Overview` polls all members and merges their responses into reports. Diagnosis access is the
//! right to read those reports, and a diagnosis token grants nothing else.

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
use kv_core::{AccessRequest, Command, DeleteRange, Put};
use tokio::{task::JoinHandle, time::Instant};
use tonic::Code;

use crate::{
    api::{
        errors::{ApiError, ExecutionStatus},
        request::{calls::Api, session::Session},
        web::{event_source::NO_BUFFERING_HEADERS, problem::Problem},
    },
    consensus::write::forward::track_forwarding,
    format::types::ProposeError,
    overview::{Overview, ReportJson, WriteTimes},
    watch::Interest,
};

/// How long a client waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Interval of comments between the reports, so that clients soon notice a node that hangs.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the first report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the event of a traced write.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The prefix of the keys of traced writes.
const TRACE_PREFIX: &str = "quorate/trace/";
/// The action in the audit log when a caller may not view the cluster.
const VIEW_ACTION: &str = "request";
/// The action in the audit log, as for gRPC.
const MOVE_LEADER_ACTION: &str = "MoveLeader";
const SET_PRIORITY_ACTION: &str = "SetLeaderPriority";

/// The state shared by the `/v1/cluster` handlers.
#[derive(Clone)]
struct HandlerState {
    api: Api,
    overview: Overview,
}

/// The routes.
pub(in crate::api) fn router(api: Api, overview: Overview) -> Router {
    Router::new()
        .route("/v1/cluster", get(get_report))
        .route("/v1/cluster/events", get(stream_reports))
        .route("/v1/cluster/evidence", get(get_evidence))
        .route("/v1/cluster/load", get(get_load))
        .route("/v1/cluster/revisions", get(get_revision_ages))
        .route("/v1/cluster/usage", get(get_usage))
        .route("/v1/cluster/trace", post(trace_write))
        .route("/v1/cluster/leader/{id}", post(transfer_leader))
        .route("/v1/cluster/priority/{id}/{priority}", post(set_priority))
        .with_state(HandlerState { api, overview })
}

/// Callers that may list the members may also see the cluster.
async fn authorize_viewer(session: Session) -> Result<Session, Response> {
    match session.authorize_diagnosis_access(VIEW_ACTION).await {
        Ok(()) => Ok(session),
        Err(rejection) => Err(Problem::from(rejection).into_response()),
    }
}

/// Returns a function that selects the part of a report that the caller may see. Names of keys are
/// for administrators.
async fn report_selector(session: &Session) -> fn(ReportJson) -> Bytes {
    // A diagnosis token does not grant the role root, even if its user has that role.
    if session.diagnosis_token().is_some() {
        return |report| report.public;
    }

    // A member that has just joined gets reports of the others before it knows that authentication
    // is enabled.
    if session.node().has_passed_startup_barrier()
        && session.check_permission(AccessRequest::Admin).await.is_ok()
    {
        |report| report.full
    } else {
        |report| report.public
    }
}

async fn transfer_leader(
    State(state): State<HandlerState>,
    id: Result<Path<String>, PathRejection>,
    request: Request<Body>,
) -> Response {
    let session = state.session(&request);
    if let Err(rejection) = session.authorize_admin(MOVE_LEADER_ACTION).await {
        return Problem::from(rejection).into_response();
    }

    let Some(member_id) = id.ok().and_then(|id| kv_process::numbers::parse_id(&id)) else {
        return Problem::bad_id("expected a member ID in hexadecimal").into_response();
    };

    let error = None;
    session
        .audit_context()
        .log(MOVE_LEADER_ACTION, error, |line| {
            line.outcome = "allowed";
            line.detail = Some(format!("member {member_id:x}"));
        });

    if state.overview.transfer_leadership(member_id).await {
        StatusCode::NO_CONTENT.into_response()
    } else {
        Problem::not_transferred("the member is not the leader yet: only a voter that has caught up can take over, which may take a few seconds",
        )
        .into_response()
    }
}

async fn set_priority(
    State(state): State<HandlerState>,
    path: Result<Path<(String, String)>, PathRejection>,
    request: Request<Body>,
) -> Response {
    let session = state.session(&request);
    if let Err(rejection) = session.authorize_admin(SET_PRIORITY_ACTION).await {
        return Problem::from(rejection).into_response();
    }

    let (id, priority) = path.map(|Path(path)| path).unwrap_or_default();
    let Some(member_id) = kv_process::numbers::parse_id(&id) else {
        return Problem::bad_id("expected a member ID in hexadecimal").into_response();
    };
    let Ok(priority) = priority.trim().parse() else {
        return Problem::bad_priority("expected a priority from 0 to 255").into_response();
    };

    let error = None;
    session
        .audit_context()
        .log(SET_PRIORITY_ACTION, error, |line| {
            line.outcome = "allowed";
            line.detail = Some(format!("member {member_id:x}, priority {priority}"));
        });

    let result = session
        .node()
        .inner
        .leader_transfer
        .set_priority(member_id, priority)
        .await;
    let problem = match result.map_err(|status| status.code()) {
        Ok(()) => return StatusCode::NO_CONTENT.into_response(),
        Err(Code::NotFound) => Problem::no_such_member("there is no member with this ID"),
        Err(Code::Unimplemented) => {
            Problem::no_priorities("the member runs a release without priorities: upgrade it first")
        }
        // The member may have received the request, so the outcome is unknown.
        Err(_) => ApiError::from(ProposeError::TimedOut).into(),
    };
    problem.into_response()
}

async fn get_report(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    let session = match authorize_viewer(session).await {
        Ok(session) => session,
        Err(rejection) => return rejection,
    };

    respond_with_latest_report(&state.overview, report_selector(&session).await).await
}

async fn get_evidence(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    match authorize_viewer(session).await {
        Ok(_) => respond_with_latest_report(&state.overview, |report| report.evidence).await,
        Err(rejection) => rejection,
    }
}

async fn get_load(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    match authorize_viewer(session).await {
        Ok(_) => Json(state.overview.load_history().await).into_response(),
        Err(rejection) => rejection,
    }
}

/// Responds with a part of the latest report.
async fn respond_with_latest_report(
    overview: &Overview,
    select_part: fn(ReportJson) -> Bytes,
) -> Response {
    let mut reports = overview.subscribe();
    let first_report = reports.wait_for(Option::is_some);
    let report = match tokio::time::timeout(REPORT_TIMEOUT, first_report).await {
        Ok(Ok(report)) => select_part(report.clone().unwrap_or_default()),
        _ => return no_report_response(),
    };

    let json = HeaderValue::from_static("application/json");
    ([(header::CONTENT_TYPE, json)], report).into_response()
}

fn no_report_response() -> Response {
    Problem::no_report("the node is stopping, or too busy to make a report").into_response()
}

async fn get_usage(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    if let Err(rejection) = session.authorize_admin("usage").await {
        return Problem::from(rejection).into_response();
    }

    let mut reports = state.overview.subscribe();
    // The first report has no usage, because the members have only begun to count.
    let first_usage = async {
        loop {
            let latest = reports.borrow_and_update().clone();
            match latest.and_then(|report| report.usage) {
                Some(usage) => return Some(usage),
                None => reports.changed().await.ok()?,
            }
        }
    };
    let first_usage = tokio::time::timeout(REPORT_TIMEOUT, first_usage);
    let (Ok(Some(usage)), largest_prefixes) =
        tokio::join!(first_usage, state.overview.largest_prefixes())
    else {
        return no_report_response();
    };

    let mut usage = (*usage).clone();
    usage.largest = largest_prefixes;
    Json(usage).into_response()
}

async fn stream_reports(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    let session = match authorize_viewer(session).await {
        Ok(session) => session,
        Err(rejection) => return rejection,
    };

    let mut reports = state.overview.subscribe();
    // Send the current report at once, if there is one.
    reports.mark_changed();
    let shutdown = state.api.node().shutdown_token();
    let events = stream::unfold((session, reports), |(session, mut reports)| async move {
        loop {
            reports.changed().await.ok()?;
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report {
                // The user may have lost a role since the last event. Unlike
                // `authorize_diagnosis_access`, this check writes no refusal to the audit log.
                session.check_diagnosis_access().await.ok()?;

                let select_part = report_selector(&session).await;
                let text = String::from_utf8_lossy(&select_part(report)).into_owned();
                let event = Event::default().retry(RECONNECT_DELAY).data(text);
                return Some((Ok::<_, Infallible>(event), (session, reports)));
            }
        }
    });

    let events = Sse::new(events.take_until(shutdown.cancelled_owned()))
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL));
    (NO_BUFFERING_HEADERS, events).into_response()
}

async fn get_revision_ages(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    match authorize_viewer(session).await {
        Ok(_) => Json(
            state
                .api
                .node()
                .instruments()
                .revision_ages()
                .ages_at(Instant::now()),
        )
        .into_response(),
        Err(rejection) => rejection,
    }
}

async fn trace_write(State(state): State<HandlerState>, request: Request<Body>) -> Response {
    let session = state.session(&request);
    // Every authenticated user passes this check.
    if let Err(rejection) = session.authorize(AccessRequest::User).await {
        return Problem::from(rejection).into_response();
    }

    let key = format!("{TRACE_PREFIX}{:016x}", rand::random::<u64>());
    // Write in a separate task, so that the key is deleted even if the client disconnects.
    let write_task = {
        let state = state.clone();
        let key = key.clone();
        tokio::spawn(async move { state.put_and_delete(&session, &key).await })
    };

    // If the task has failed, the outcome is unknown, which is reported as a timeout.
    let result = write_task
        .await
        .unwrap_or(Err(ApiError::Propose(ProposeError::TimedOut)));
    match result {
        Ok(write_times) => Json(state.overview.trace_write(key, write_times).await).into_response(),
        Err(error) => Problem::from(error).into_response(),
    }
}

impl HandlerState {
    fn session(&self, request: &Request<Body>) -> Session {
        self.api
            .session_from_parts(request.headers(), request.extensions())
    }

    /// Writes a key that does not exist yet, and deletes it again.
    async fn put_and_delete(&self, session: &Session, key: &str) -> Result<WriteTimes, ApiError> {
        // Wait for the first report, after which all members record timings. They stop a few
        // seconds after the last report.
        let mut reports = self.overview.subscribe();
        let first_report = reports.wait_for(Option::is_some);
        let _ = tokio::time::timeout(REPORT_TIMEOUT, first_report).await;

        let key = Bytes::copy_from_slice(key.as_bytes());
        let event_task = self.spawn_event_watcher(key.clone());

        let received_at = Instant::now();
        let put = Command::Put(Put {
            key: key.clone(),
            value: Bytes::from_static(b"Follow this write"),
            ..Put::default()
        });
        // The future is boxed because it is large.
        let (put_result, forwarded_at) = track_forwarding(Box::pin(session.propose(put))).await;
        let put_result = match put_result {
            Err(error) if error.info().executed == ExecutionStatus::NotExecuted => {
                return Err(error);
            }
            // After any other error, the key may have been written, so it must be deleted.
            put_result => put_result,
        };
        let responded_at = Instant::now();

        let watch_notified_at = match &put_result {
            Ok(_) => event_task.await.ok().flatten(),
            Err(_) => None,
        };

        let delete = Command::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        });
        // Retry once, so that the key is not left behind. Deleting it twice does no harm.
        let delete_result = match session.propose(delete.clone()).await {
            Err(_) => session.propose(delete).await,
            delete_result => delete_result,
        };

        let (revision, _) = put_result?;
        delete_result?;
        Ok(WriteTimes {
            received_at,
            forwarded_at,
            watch_notified_at,
            responded_at,
            revision,
        })
    }

    /// Watches a key. The task returns the time at which its first event arrives, or `None` if the
    /// watch fails or times out.
    fn spawn_event_watcher(&self, key: Bytes) -> JoinHandle<Option<Instant>> {
        let interest = Interest {
            key,
            range_end: Bytes::new(),
        };
        let from_now = 0;
        let watch = self.api.node().hub().subscribe(interest, from_now);

        tokio::spawn(async move {
            let mut watch = watch.ok()?;
            let event = tokio::time::timeout(EVENT_TIMEOUT, watch.next()).await;
            event.ok()?.ok().map(|_| Instant::now())
        })
    }
}
