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
const INTERVAL: Duration = Duration::from_secs(1);

/// The gRPC health service. Like `/livez`, it needs no authentication.
pub(in crate::api) fn service(api: &Api) -> HealthServer<HealthService> {
    HealthServer::new(HealthService(api.clone()))
}

pub(in crate::api) struct HealthService(Api);

/// etcd only knows the state of the whole server, which has no name.
async fn state(api: &Api, service: &str) -> ServingStatus {
    if !service.is_empty() {
        return ServingStatus::ServiceUnknown;
    }
    let checks = probes::live(api).await;
    if checks.iter().all(|check| check.failure.is_none()) {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

fn response(state: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: state.into(),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match state(&self.0, &request.get_ref().service).await {
            ServingStatus::ServiceUnknown => Err(transport::UNKNOWN_SERVICE.into()),
            state => Ok(Response::new(response(state))),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Sends the state now, and each time it changes.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let stopping = self.0.node().stopping();
        let states = stream::unfold(
            (self.0.clone(), service, None),
            |(api, service, last)| async move {
                loop {
                    let now = state(&api, &service).await;
                    if last != Some(now) {
                        return Some((Ok(response(now)), (api, service, Some(now))));
                    }
                    tokio::time::sleep(INTERVAL).await;
                }
            },
        );
        Ok(Response::new(
            states.take_until(stopping.cancelled_owned()).boxed(),
        ))
    }
}
