//! The server side of control calls: dispatches each call to the handler that is registered under
//! its name.
//!
//! Control calls are the requests between nodes outside Raft.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Router,
    extract::{Path, State},
    http::{Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::get,
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use kv_proto::peer::{
    ControlRequest, ControlResponse,
    control_server::{Control as ControlService, ControlServer},
};
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Code, Request, Status};

use super::messages::RequestWithLogSummary;
use crate::consensus::raft::term_history::TermHistory;

/// Handles a call. Requests and responses are JSON.
type Handler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

/// The calls that a node answers, by name.
#[derive(Clone)]
pub(crate) struct CallRegistry {
    handlers: BTreeMap<&'static str, Handler>,
    /// The error for all other calls.
    unknown_call_error: Status,
}

impl CallRegistry {
    /// The calls of a node that is starting. It answers other calls with a temporary error, because
    /// it may support them once it is up.
    pub(crate) fn for_starting_node() -> CallRegistry {
        CallRegistry::new(node_starting_error())
    }

    /// The calls of a node that is up.
    pub(crate) fn for_running_node() -> CallRegistry {
        CallRegistry::new(Status::unimplemented(
            "this release does not support the call",
        ))
    }

    fn new(unknown_call_error: Status) -> CallRegistry {
        CallRegistry {
            handlers: BTreeMap::new(),
            unknown_call_error,
        }
    }

    /// Adds a call, with the state that its handler needs.
    pub(crate) fn with_handler<S, Req, Resp, Fut>(
        mut self,
        name: &'static str,
        state: &S,
        handle: impl Fn(S, Req) -> Fut + Send + Sync + 'static,
    ) -> CallRegistry
    where
        S: Clone + Send + Sync + 'static,
        Req: DeserializeOwned,
        Resp: Serialize,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let state = state.clone();
        let handler = move |json: Bytes| {
            let request = serde_json::from_slice(&json);
            let handling = request.map(|request| handle(state.clone(), request));
            let encoded = async move {
                let response =
                    handling.map_err(|error| Status::invalid_argument(error.to_string()))?;
                let json = serde_json::to_vec(&response.await?);
                json.map(Bytes::from)
                    .map_err(|error| Status::internal(error.to_string()))
            };
            encoded.boxed()
        };

        self.handlers.insert(name, Arc::new(handler));
        self
    }

    /// Like [`CallRegistry::with_handler`], but refuses a caller whose log has forked from this
    /// node's. The caller describes its log in a [`RequestWithLogSummary`].
    pub(crate) fn with_history_check<S, Req, Resp, Fut>(
        self,
        name: &'static str,
        history: &TermHistory,
        state: &S,
        handle: impl Fn(S, Req) -> Fut + Send + Sync + 'static,
    ) -> CallRegistry
    where
        S: Clone + Send + Sync + 'static,
        Req: DeserializeOwned,
        Resp: Serialize,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let history = history.clone();
        self.with_handler(
            name,
            state,
            move |state, call: RequestWithLogSummary<Req>| {
                let checked = match call.log {
                    Some(log) => history.check_for_fork(&log),
                    // A caller that runs an earlier release, or has not opened its log yet, sends
                    // no summary.
                    None => Ok(()),
                };
                let response = checked.map(|()| handle(state, call.request));
                async move { response?.await }
            },
        )
    }

    /// Adds a call that echoes its request, which need not be JSON. A request that does not begin
    /// with `prefix` is meant for another member, and fails.
    pub(crate) fn with_echo_handler(mut self, name: &'static str, prefix: Vec<u8>) -> CallRegistry {
        let handler = move |request: Bytes| {
            let echo = if request.starts_with(&prefix) {
                Ok(request)
            } else {
                Err(wrong_member_error())
            };
            std::future::ready(echo).boxed()
        };

        self.handlers.insert(name, Arc::new(handler));
        self
    }

    /// The routes on the peer port.
    pub(crate) fn into_router(self) -> Router {
        Router::new()
            .route(
                "/quorate/{name}",
                get(handle_legacy_http).post(handle_legacy_http),
            )
            .with_state(self.clone())
            .route_service(
                "/quorate.peer.v1.Control/{method}",
                ControlServer::new(self),
            )
    }

    async fn dispatch(&self, name: &str, json: Bytes) -> Result<Bytes, Status> {
        let handler = self
            .handlers
            .get(name)
            .ok_or_else(|| self.unknown_call_error.clone())?;
        handler(json).await
    }
}

/// The error for calls that a node only answers once it is up.
pub(crate) fn node_starting_error() -> Status {
    Status::failed_precondition("the node is starting")
}

/// The error for calls that name another cluster or member, whose address this node may have now.
pub(crate) fn wrong_member_error() -> Status {
    Status::failed_precondition("the call is for another member")
}

#[tonic::async_trait]
impl ControlService for CallRegistry {
    async fn call(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<tonic::Response<ControlResponse>, Status> {
        let ControlRequest { name, json } = request.into_inner();
        let json = self.dispatch(&name, json).await?;
        Ok(tonic::Response::new(ControlResponse { json }))
    }
}

/// Answers release 0.1.0, which sends calls as JSON over HTTP.
async fn handle_legacy_http(
    State(calls): State<CallRegistry>,
    method: Method,
    Path(name): Path<String>,
    json: Bytes,
) -> Response {
    // A GET request may come from a link on any web page, so it is limited to the calls that change
    // nothing.
    if method == Method::GET && !matches!(&*name, "hello" | "autopilot") {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }

    // `hello`, for example, has no body.
    let json = if json.is_empty() {
        Bytes::from_static(b"null")
    } else {
        json
    };

    match calls.dispatch(&name, json).await {
        Ok(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => {
            let status = match error.code() {
                Code::Unimplemented => StatusCode::NOT_FOUND,
                Code::InvalidArgument => StatusCode::BAD_REQUEST,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            (status, error.message().to_owned()).into_response()
        }
    }
}
