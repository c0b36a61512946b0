//! gRPC's standard health service, which Kubernetes and gRPC clients ask. As in etcd, a node is
//! also healthy without a quorum: a probe must not restart the remaining members.

use std::time::Duration;

use futures::{StreamExt, stream, stream::BoxStream};
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

use super::probes;
use crate::api::errors::transport;
use crate::api::request::calls::Api;

/// How often a watched state is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The gRPC health service. Like `/livez`, it needs no authentication.
pub(in crate::api) fn service(api: &Api) -> HealthServer<HealthService> {
    HealthServer::new(HealthService { api: api.clone() })
}

pub(in crate::api) struct HealthService {
    api: Api,
}

/// As in etcd, only the empty service name is known. It stands for the whole server.
async fn serving_status(api: &Api, service: &str) -> ServingStatus {
    if !service.is_empty() {
        return ServingStatus::ServiceUnknown;
    }

    let checks = probes::liveness_checks(api).await;
    if checks.iter().all(|check| check.failure.is_none()) {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match serving_status(&self.api, &request.get_ref().service).await {
            ServingStatus::ServiceUnknown => Err(transport::UNKNOWN_SERVICE.into()),
            status => Ok(Response::new(health_response(status))),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Sends the state now, and each time it changes.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let shutdown = self.api.node().shutdown_token();

        let last_status = None;
        let statuses = stream::unfold(
            (self.api.clone(), service, last_status),
            |(api, service, last_status)| async move {
                loop {
                    let status = serving_status(&api, &service).await;
                    if last_status != Some(status) {
                        return Some((Ok(health_response(status)), (api, service, Some(status))));
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            },
        );

        Ok(Response::new(
            statuses.take_until(shutdown.cancelled_owned()).boxed(),
        ))
    }
}
