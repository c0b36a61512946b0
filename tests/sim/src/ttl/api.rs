//! The requests of the clients with TTL keys, over REST and gRPC.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Method, Request};
use http_body_util::{BodyExt, Full};
use kv_core::{implicit_lease_id, ttl_request};
use kv_node::{Transport, was_never_accepted};
use kv_proto::{
    etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient},
    internals::messages::TOO_MANY_LEASES,
    mvccpb::KeyValue,
};
use quorate_checkers::{history::Keys, wire};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::{Status, body::Body};
use tower::{ServiceExt, util::BoxCloneSyncService};

use super::observations::{Case, Observations};
use crate::{
    clients::{CLIENT_TIMEOUT, Client},
    net::{FIRST_CLIENT_HOST, Host},
    random::Random,
};

/// The address that all applications share with the program that leaks leases.
const SHARED_ADDRESS: &str = "10.1.0.1";
/// How many nodes a request tries, as long as none accepts its connection.
const CONNECT_ATTEMPTS_MAX: usize = 8;
/// Pause before a client repeats what has failed.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A request has failed, and may or may not have been executed. The trace has the reason.
#[derive(Debug)]
pub(super) struct Failed;

/// A client that sends each request to a random node.
#[derive(Clone)]
pub(super) struct Api {
    pub client: Client,
    pub observations: Arc<Observations>,
    /// The nodes take the client's address from `X-Forwarded-For`.
    pub address: &'static str,
    /// Whether the client leaks so many leases that it may be rejected at their limit.
    pub may_reach_lease_limit: bool,
    /// The node that was sent the latest request.
    node: Host,
}

impl Api {
    pub(super) fn new(client: Client, observations: Arc<Observations>) -> Api {
        Api {
            client,
            observations,
            address: SHARED_ADDRESS,
            may_reach_lease_limit: false,
            node: 0,
        }
    }

    /// A copy with its own random choices, for requests that run concurrently.
    pub(super) fn fork(&mut self) -> Api {
        let mut fork = self.clone();
        fork.client.random = Random::new(self.client.random.next());
        fork
    }

    /// Writes a key with a TTL, and returns the revision. It uses either `?ttl=`, or the two gRPC
    /// calls of the client library of release 0.1.6.
    pub(super) async fn put_with_ttl(
        &mut self,
        key: &str,
        value: &str,
        ttl_s: i64,
    ) -> Result<i64, Failed> {
        let revision = if self.client.random.chance_percent(50) {
            let target = format!("/v1/kv/{key}?ttl={ttl_s}s");
            let response = self.rest(Method::PUT, &target, value).await?;
            response["revision"].as_i64().expect("a put has a revision")
        } else {
            let nonce = self.client.random.in_range(1..1 << 31) as i32;
            let lease = implicit_lease_id(key.as_bytes(), nonce);
            self.grant(lease, ttl_s).await?;
            self.put(key, value, Some(lease)).await?
        };

        self.observations.add(Case::TtlWrite, 1);
        Ok(revision)
    }

    /// Writes keys with their TTLs in one transaction. Fails while a member runs an earlier
    /// release.
    pub(super) async fn put_all_with_ttls(&mut self, keys: &[(String, i64)]) -> Result<(), Failed> {
        let puts = keys.iter().map(|(key, ttl_s)| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(wire::put(
                key,
                "alive",
                ttl_request(*ttl_s),
            ))),
        });
        let request = pb::TxnRequest {
            success: puts.collect(),
            ..pb::TxnRequest::default()
        };

        let response = self.grpc(request, |transport, request| async {
            KvClient::new(transport).txn(request).await
        });
        response.await.map(drop)
    }

    /// Returns the revision.
    pub(super) async fn put(
        &mut self,
        key: &str,
        value: &str,
        lease: Option<i64>,
    ) -> Result<i64, Failed> {
        let request = wire::put(key, value, lease);
        let response = self.grpc(request, |transport, request| async {
            KvClient::new(transport).put(request).await
        });
        Ok(revision_of(response.await?.header))
    }

    /// Returns the revision.
    pub(super) async fn delete(&mut self, keys: &Keys) -> Result<i64, Failed> {
        let response = self.grpc(wire::delete(keys), |transport, request| async {
            KvClient::new(transport).delete_range(request).await
        });
        Ok(revision_of(response.await?.header))
    }

    /// A random node that has just answered a read, and so has not been removed.
    pub(super) async fn find_serving_node(&mut self) -> Result<Host, Failed> {
        self.get("t").await?;
        Ok(self.node)
    }

    /// A linearizable read.
    pub(super) async fn get(&mut self, key: &str) -> Result<Option<KeyValue>, Failed> {
        let (serializable, latest_revision) = (false, 0);
        let request = wire::range(&Keys::Key(key.to_owned()), serializable, latest_revision);
        let response = self.grpc(request, |transport, request| async {
            KvClient::new(transport).range(request).await
        });
        Ok(response.await?.kvs.pop())
    }

    pub(super) async fn grant(&mut self, id: i64, ttl_s: i64) -> Result<(), Failed> {
        let request = pb::LeaseGrantRequest { id, ttl: ttl_s };
        let response = self.grpc(request, |transport, request| async move {
            LeaseClient::new(transport).lease_grant(request).await
        });
        response.await.map(drop)
    }

    /// Returns the revision.
    pub(super) async fn revoke(&mut self, id: i64) -> Result<i64, Failed> {
        let request = pb::LeaseRevokeRequest { id };
        let response = self.grpc(request, |transport, request| async move {
            LeaseClient::new(transport).lease_revoke(request).await
        });
        Ok(revision_of(response.await?.header))
    }

    /// Returns whether the lease still exists.
    pub(super) async fn renew(&mut self, id: i64) -> Result<bool, Failed> {
        let request = pb::LeaseKeepAliveRequest { id };
        let response = self.grpc(request, |transport, request| async move {
            let requests = futures::stream::iter([request]);
            let responses = LeaseClient::new(transport)
                .lease_keep_alive(requests)
                .await?;
            let response = responses.into_inner().message().await?;
            let ended = || Status::unavailable("the stream ended without a response");
            response.map(tonic::Response::new).ok_or_else(ended)
        });
        Ok(response.await?.ttl > 0)
    }

    /// The IDs of all leases. A read barrier at the same node makes the list current.
    pub(super) async fn leases(&mut self) -> Result<Vec<i64>, Failed> {
        let (serializable, latest_revision) = (false, 0);
        let barrier = wire::range(&Keys::Key("t".to_owned()), serializable, latest_revision);
        let response = self.grpc(barrier, |transport, barrier| async {
            KvClient::new(transport.clone()).range(barrier).await?;
            let request = pb::LeaseLeasesRequest {};
            LeaseClient::new(transport).lease_leases(request).await
        });
        Ok(response
            .await?
            .leases
            .iter()
            .map(|lease| lease.id)
            .collect())
    }

    /// Returns the JSON of a successful response.
    pub(super) async fn rest(
        &mut self,
        method: Method,
        target: &str,
        body: &str,
    ) -> Result<Value, Failed> {
        let request = (method, target.to_owned(), body.to_owned());
        self.call(request, |transport, (method, target, body)| async move {
            let request = Request::builder()
                .method(method)
                .uri(target)
                .body(Body::new(Full::new(Bytes::from(body))))
                .expect("the request is valid");
            let response = transport.oneshot(request).await;
            let response = response.map_err(|error| Status::from_error(error.into()))?;

            let is_success = response.status().is_success();
            let body = response.into_body().collect().await;
            let body = body.map_err(|error| Status::unknown(error.to_string()))?;
            let json: Value = serde_json::from_slice(&body.to_bytes())
                .map_err(|error| Status::unknown(error.to_string()))?;
            if is_success {
                Ok(json)
            } else {
                Err(Status::unknown(
                    json["message"].as_str().unwrap_or_default(),
                ))
            }
        })
        .await
    }

    async fn grpc<Q, R, F>(&mut self, request: Q, send: fn(Transport, Q) -> F) -> Result<R, Failed>
    where
        Q: Clone + std::fmt::Debug,
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        Ok(self.call(request, send).await?.into_inner())
    }

    /// Sends a request to random nodes until one accepts it, and logs the outcome.
    async fn call<Q, R, F>(&mut self, request: Q, send: fn(Transport, Q) -> F) -> Result<R, Failed>
    where
        Q: Clone + std::fmt::Debug,
        F: Future<Output = Result<R, Status>>,
    {
        for _ in 0..CONNECT_ATTEMPTS_MAX {
            let response = Box::pin(send(self.connect(), request.clone()));
            let result = timeout(CLIENT_TIMEOUT, response).await;
            let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));

            let outcome = result.as_ref().map_or_else(Status::message, |_| "ok");
            let (number, node) = (self.client.number, self.node);
            self.client.trace.log(format_args!(
                "client {number} sent to node {node} {request:?}: {outcome}"
            ));

            match result {
                Ok(response) => return Ok(response),
                Err(status) if was_never_accepted(&status) => {}
                Err(status) => {
                    self.record_rejection(status.message());
                    break;
                }
            }
        }

        sleep(RETRY_INTERVAL).await;
        Err(Failed)
    }

    fn record_rejection(&self, message: &str) {
        if message.contains(TOO_MANY_LEASES) && !self.may_reach_lease_limit {
            let violation = format!(
                "client {} is rejected at the lease limit",
                self.client.number
            );
            self.observations.add_violation(violation);
        } else if message.contains("prefix quota exceeded") {
            self.observations.add(Case::RejectedByQuota, 1);
        }
    }

    fn connect(&mut self) -> Transport {
        self.node = self.client.random_node();
        let host = FIRST_CLIENT_HOST + self.client.number as usize;
        let transport = self.client.net.client(host, self.node);

        let address = HeaderValue::from_static(self.address);
        BoxCloneSyncService::new(transport.map_request(move |mut request: Request<Body>| {
            request
                .headers_mut()
                .insert("x-forwarded-for", address.clone());
            request
        }))
    }
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}
