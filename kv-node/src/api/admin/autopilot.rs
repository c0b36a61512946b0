//! `GET /v1/cluster/autopilot`: the leader's view of the members, and the changes that it plans, as
//! JSON. Available to every user, like the list of members. See
//! [`AutopilotReport`](crate::cluster::membership::report::AutopilotReport) for the fields.

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
    routing::get,
};
use http::Request;
use kv_core::AccessRequest;

use crate::{
    api::{errors::ApiError, request::calls::Api, web::problem::Problem},
    cluster::membership::{changes::ChangeError, report::ReportError},
};

/// The route.
pub(in crate::api) fn router() -> Router<Api> {
    Router::new().route("/v1/cluster/autopilot", get(get_report))
}

async fn get_report(State(api): State<Api>, request: Request<Body>) -> Response {
    let session = api.session_from_parts(request.headers(), request.extensions());
    let response = match session.authorize(AccessRequest::User).await {
        Ok(()) => report_response(&api).await,
        Err(error) => Problem::from(error).into_response(),
    };

    api.metrics().count_rest_response(response.status());
    response
}

async fn report_response(api: &Api) -> Response {
    // Without a leader, fail before the client times out.
    let deadline = api.deadline().min(api.node().election_deadline());
    let report = api.node().membership().ask_for_report(deadline).await;

    match report {
        // Clients see a member's `is_stalled` flag as a value of its health.
        Ok(report) => Json(report.mark_stalled_members()).into_response(),
        Err(ReportError::NoLeader) => {
            Problem::from(ApiError::from(ChangeError::NoLeader)).into_response()
        }
        Err(error @ ReportError::Unavailable(_)) => {
            Problem::leader_does_not_tell(error.to_string()).into_response()
        }
    }
}
