//! The client port of a node: etcd's gRPC services, their JSON gateway, a REST API, and endpoints for operators.
//!
//! May import `overview` and the layers below it.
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
//! | `session`, `calls` | the only path from a service to the data: authenticates the caller, checks the request, makes reads linearizable |
//! | `client`, `leader_wait` | the kinds of clients, and how long each waits at a member that cannot serve |
//! | `accounting` | tells the audit log and the counts of busy clients about requests |
//! | `guard`, `browsers` | who may call which method, and from which web pages |
//! | `limiting` | refuses writes with a condition that their route would ignore |
//! | `large_responses` | fairness between clients that request large responses |
//! | `cluster`, `console` | the state of the whole cluster, and the web page that shows it |
//! | `openapi` | `/openapi.json`, which describes the HTTP routes |
//! | `standby` | how a cluster copies another one |
//! | `health` | gRPC's standard health service |
//! | `probes`, `metrics`, `autopilot` | `/health`, `/livez`, `/readyz`, `/version`, `/metrics`, `/v1/cluster/autopilot` |
//! | `admission`, `starting` | which requests are answered before the node has caught up, and how the others are turned away |

use crate::{node::Node, overview::Overview};

mod accounting;
mod admission;
mod autopilot;
mod body;
mod browsers;
mod calls;
mod client;
mod cluster;
mod console;
pub(crate) mod errors;
pub(crate) mod etcd;
mod event_source;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod gateway;
mod guard;
mod health;
mod history;
mod large_responses;
mod leader_wait;
mod limiting;
mod metrics;
mod openapi;
#[cfg(feature = "planted")]
mod planted;
mod probes;
mod problem;
mod rest;
mod rewrite;
pub(crate) mod server;
mod session;
mod standby;
mod starting;
mod version;

pub(crate) use admission::Admission;
pub use browsers::Browsers;
pub(crate) use browsers::{OriginError, is_probe};
use server::switch::Front;
pub(crate) use version::{EtcdProfile, EtcdVersion, version_route};

/// The service of a client port.
pub type ClientPort = Front<etcd::KvEndpoint>;

/// Everything that a node serves on its client port. Must be called inside a tokio runtime, once per node. `is_demo`
/// allows the console to call the control port of `quorate demo`.
///
/// Unknown gRPC methods get UNIMPLEMENTED, unknown paths a 404 that lists the existing ones.
pub(crate) fn client_port(node: Node, overview: Overview, profile: EtcdProfile, is_demo: bool) -> ClientPort {
    crate::telemetry::metrics::install();
    let api = calls::Api::new(node, profile);
    let http = probes::router()
        .merge(rest::router())
        .merge(autopilot::router())
        .merge(standby::router())
        .with_state(api.clone())
        .merge(cluster::router(api.clone(), overview))
        .route_layer(axum::middleware::from_fn(limiting::guard))
        .merge(openapi::router())
        .merge(console::router(is_demo))
        .method_not_allowed_fallback(problem::wrong_method);
    let others = etcd::router(&api);
    let gateway = gateway::router(
        api.clone(),
        others
            .clone()
            .route_service(&format!("{}{{method}}", etcd::KV_PATH), etcd::kv(&api))
            .fallback(probes::not_found),
        api.message_bytes_max(),
    );
    Front {
        path: etcd::KV_PATH,
        grpc: etcd::kv_endpoint(&api),
        rest: others.merge(gateway).merge(http).fallback(probes::not_found),
    }
}
