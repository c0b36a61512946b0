//! `GET /openapi.json`: the OpenAPI document of the client port.
//!
//! `node.yaml` describes Quorate's own routes, and [`gateway`] adds those of etcd's JSON gateway.
//! `tests/system/surface/openapi` checks the document against a running node, and generates
//! `docs/reference/http-api.md` from it.

mod gateway;

use std::sync::LazyLock;

use axum::{Router, response::IntoResponse, routing::get};
use http::header;
use serde_json::Value;

use crate::runtime::blocking::block_in_place;

/// Built on the first request, because most nodes are never asked for it.
static DOCUMENT: LazyLock<String> = LazyLock::new(|| build_document().to_string());

/// The route. It needs no token, because the document is the same on every node of a release.
pub(super) fn router() -> Router {
    Router::new().route("/openapi.json", get(serve))
}

async fn serve() -> impl IntoResponse {
    let text = block_in_place(|| DOCUMENT.as_str());
    ([(header::CONTENT_TYPE, "application/json")], text)
}

fn build_document() -> Value {
    let mut document = parse_yaml(include_str!("node.yaml"));
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    gateway::add_paths(&mut document, &parse_yaml(include_str!("gateway.yaml")));
    document
}

fn parse_yaml(yaml: &str) -> Value {
    serde_saphyr::from_str(yaml).expect("the built-in files are valid YAML")
}
