//! Both ends of the gRPC call from `orders` to `payments`, as payments.proto describes it.
//!
//! One method is short enough to write without a code generator, so the build needs no `protoc`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::{FromRef, Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::post};
use example_service::{Problem, RequestId};
use http::header::AUTHORIZATION;
use http::uri::PathAndQuery;
use http::{HeaderMap, StatusCode};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::Payments;
use crate::provider::Verdict;
use crate::token::{User, Verifier};

/// The balancer routes gRPC calls like other requests, by their path.
pub(crate) const SERVICE_PATH: &str = "/shop.Payments";
const PAY_PATH: &str = "/shop.Payments/Pay";
/// The balancer sets no deadline for gRPC calls, so both ends do.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, prost::Message)]
struct PayRequest {
    #[prost(string, tag = "1")]
    order_id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PayResponse {
    #[prost(bool, tag = "1")]
    is_approved: bool,
}

/// Calls `payments` through the balancer. Clones share one connection.
#[derive(Clone, Debug)]
pub(crate) struct PaymentsClient(Channel);

impl PaymentsClient {
    /// Connects at the first call, and again after a lost connection.
    pub(crate) fn new(balancer: &str) -> anyhow::Result<PaymentsClient> {
        let endpoint = Endpoint::from_shared(balancer.to_owned()).context("--balancer")?;
        let endpoint = endpoint.connect_timeout(CALL_TIMEOUT);
        Ok(PaymentsClient(endpoint.connect_lazy()))
    }

    /// Has an order paid in the background. `headers` are those of the request that placed it.
    /// A call without an answer is not repeated, because the order's task stays in the queue.
    pub(crate) fn start_payment(&self, order_id: &str, headers: &HeaderMap) {
        let order_id = order_id.to_owned();
        let mut request = tonic::Request::new(PayRequest { order_id });
        *request.metadata_mut() = metadata_from(headers);
        request.set_timeout(CALL_TIMEOUT);

        let client = self.clone();
        tokio::spawn(RequestId::scope(RequestId::current(), async move {
            match client.pay(request).await {
                Ok(response) if response.is_approved => tracing::info!("payment approved"),
                Ok(_) => tracing::info!("payment declined"),
                Err(error) => tracing::warn!(%error, "payment left to the queue"),
            }
        }));
    }

    async fn pay(self, request: tonic::Request<PayRequest>) -> Result<PayResponse, Status> {
        let mut grpc = tonic::client::Grpc::new(self.0);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static(PAY_PATH);
        let response = grpc.unary(request, path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }
}

/// The customer's access token, and the ID and the trace context of the current request.
fn metadata_from(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = HeaderMap::new();
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.insert(AUTHORIZATION, token.clone());
    }
    if let Some(Ok(id)) = RequestId::current().map(|id| id.to_string().parse()) {
        metadata.insert(quorate_trace::REQUEST_ID, id);
    }
    if let Some(trace) = quorate_trace::current() {
        trace.write(&mut metadata);
    }
    MetadataMap::from_headers(metadata)
}

impl FromRef<Arc<Payments>> for Verifier {
    fn from_ref(payments: &Arc<Payments>) -> Verifier {
        payments.verifier.clone()
    }
}

pub(super) fn router(payments: Arc<Payments>) -> Router {
    let router = Router::new().route(PAY_PATH, post(serve_pay));
    router.with_state(payments)
}

async fn serve_pay(
    State(payments): State<Arc<Payments>>,
    user: Result<User, Problem>,
    request: Request,
) -> Response {
    let method = tower::service_fn(move |call: tonic::Request<PayRequest>| {
        answer(Arc::clone(&payments), user.clone(), call.into_inner())
    });
    let codec = ProstCodec::<PayResponse, PayRequest>::default();
    let mut grpc = tonic::server::Grpc::new(codec).max_decoding_message_size(MESSAGE_BYTES_MAX);
    grpc.unary(method, request).await.into_response()
}

async fn answer(
    payments: Arc<Payments>,
    user: Result<User, Problem>,
    request: PayRequest,
) -> Result<tonic::Response<PayResponse>, Status> {
    // Anyone can reach this path through the balancer, so the token decides whose order is meant.
    let order = format!("{}/{}", user.map_err(to_status)?.id, request.order_id);
    let verdict = tokio::time::timeout(CALL_TIMEOUT, payments.pay(&order)).await;
    let message = "there is no verdict yet, and the order may still be charged";
    let verdict = verdict.map_err(|_| Status::deadline_exceeded(message))?;
    let is_approved = verdict.map_err(to_status)? == Verdict::Approved;
    Ok(tonic::Response::new(PayResponse { is_approved }))
}

fn to_status(problem: Problem) -> Status {
    match problem.status {
        StatusCode::UNAUTHORIZED => Status::unauthenticated(problem.message),
        StatusCode::NOT_FOUND => Status::not_found(problem.message),
        StatusCode::INTERNAL_SERVER_ERROR => Status::internal(problem.message),
        _ => Status::unavailable(problem.message),
    }
}
