//! The client port of a node: etcd's gRPC services, their JSON gateway, a REST API, and endpoints
//! for operators.
//!
//! May import `overview`, which builds the cluster status for operators, and the layers below it.
//!
//! - Every error has its gRPC code, HTTP status and text in the table in [`errors`].
//! - A request whose outcome is unknown is never reported as failed.
//! - Every request is limited in size and time.
//!
//! | module | contents |
//! | --- | --- |
//! | `server` | the ports, and limits on what clients can use |
//! | `etcd` | etcd's gRPC services |
//! | `gateway` | the same services as JSON under `/v3/…` |
//! | `rest` | `/v1/kv/…` for curl and browsers |
//! | `history` | who changed which keys, and the revision of a time |
//! | `rewrite` | undo, revert and import |
//! | `request` | the only path from a service to the data: authentication, permissions, read barriers and auditing |
//! | `web` | HTTP handling that several APIs share: bodies, error responses and browser checks |
//! | `large_responses` | fairness between clients that request large responses |
//! | `admin` | probes, cluster status, the console and standbys |
//! | `metrics` | the contents of `/metrics` |
//! | `openapi` | `/openapi.json`, which describes the HTTP routes |
//! | `admission` | which requests are answered before the node has caught up, and how the others are rejected |

use crate::{node::Node, overview::Overview};

mod admin;
mod admission;
pub(crate) mod errors;
pub(crate) mod etcd;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod gateway;
mod history;
mod large_responses;
mod metrics;
mod openapi;
mod request;
mod rest;
mod rewrite;
pub(crate) mod server;
mod web;

// `EtcdProfile` is the etcd version and the feature gates that a node reports.
pub(crate) use admin::version::{EtcdProfile, EtcdVersion, version_route};
pub(crate) use admission::StartupAdmission;
use server::switch::Front;
// The origins and host names that are allowed in requests from browsers.
pub(crate) use web::browsers::{OriginError, is_probe};
pub use web::{browsers::Browsers, problem::REST_ERRORS};

/// The service of a client port. `Front` passes requests below its `path` directly to its `grpc`
/// service. Its field `rest` is the router for all remaining requests, not only for the REST API.
pub type ClientPort = Front<etcd::KvEndpoint>;

/// Everything that a node serves on its client port. Must be called inside a tokio runtime, once
/// per node. `is_demo` allows the console to call the control port of `quorate demo`.
///
/// Unknown gRPC methods get UNIMPLEMENTED, unknown paths a 404 that lists the existing ones.
pub(crate) fn client_port(
    node: Node,
    overview: Overview,
    profile: EtcdProfile,
    is_demo: bool,
) -> ClientPort {
    crate::telemetry::metrics::install();
    let api = request::calls::Api::new(node, profile);

    let http_routes = admin::probes::router()
        .merge(rest::router())
        .merge(admin::autopilot::router())
        .merge(admin::lease_prune::router())
        .merge(admin::standby::router())
        .with_state(api.clone())
        .merge(admin::cluster::router(api.clone(), overview))
        .merge(openapi::router())
        .merge(admin::console::router(is_demo))
        // Layers guard only the routes that were added before them.
        .route_layer(axum::middleware::from_fn_with_state(
            api.clone(),
            request::guard::authorize_route,
        ))
        .route_layer(axum::middleware::from_fn(
            web::write_guard::reject_unsupported,
        ))
        .method_not_allowed_fallback(web::problem::wrong_method);

    let other_grpc_services = etcd::router(&api);
    // The gateway converts JSON to gRPC calls, so it needs a router that also has the KV service.
    let gateway = gateway::router(
        api.clone(),
        other_grpc_services
            .clone()
            .route_service(
                &format!("{}{{method}}", etcd::KV_PATH),
                etcd::kv_service(&api),
            )
            .fallback(admin::probes::not_found),
        api.message_bytes_max(),
    );

    Front {
        path: etcd::KV_PATH,
        grpc: etcd::kv_endpoint(&api),
        rest: other_grpc_services
            .merge(gateway)
            .merge(http_routes)
            .fallback(admin::probes::not_found),
    }
}
