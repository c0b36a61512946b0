//! Checks the OpenAPI documents that real servers serve: the documents list the same routes as
//! [`super::routes`], the servers behave as documented, and the manual's page on the HTTP API is up
//! to date. After a change, regenerate that page:
//!
//! ```sh
//! UPDATE_GENERATED=1 cargo test --workspace --test system surface::openapi::the_manual
//! ```

use std::{collections::BTreeSet, env, fs, process::Command};

use kv_proto::Method;
use quorate_harness::{Execute, python_venv_bin};
use regex::Regex;

use super::routes;
use super::servers::{Node, Server};

const NO_FLAGS: &str = "";
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/surface/openapi");
const MANUAL_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/http-api.md");
/// Separates the introduction of the manual's page from its generated part.
const GENERATED_MARKER: &str = "<!-- The rest is generated from the OpenAPI documents: see tests/system/surface/openapi/mod.rs. -->\n\n";

/// Paths that are not part of an API: HTML pages, their assets and event streams, and `/missing`,
/// which the tests request to get a 404.
const NON_API_PATTERN: &str = "^/($|console|assets/|names|events$|missing$)";

/// Runs a script in [`SCRIPTS_DIR`], and returns its output. Returns `None`, which skips the test,
/// if the Python packages are not available.
fn run_python(script: &str, arguments: &[&str]) -> Option<String> {
    let mut python = Command::new(python_venv_bin()?.join("python"));
    let output = python
        .arg("-B")
        .arg(script)
        .args(arguments)
        .current_dir(SCRIPTS_DIR)
        .run();
    Some(output.assert_success())
}

/// The operations in a server's document, such as `GET /v1/kv/{key}`.
async fn documented_operations(server: &Server) -> BTreeSet<String> {
    let document = server.get_json("/openapi.json").await.unwrap();
    let mut operations = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item
            .as_object()
            .unwrap()
            .keys()
            .filter(|key| *key != "parameters");
        operations.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    operations
}

/// Returns `METHOD PATH` for a request from the tables in [`routes`], which starts like
/// `GET /v1/kv/a?watch`. Returns `None` if the path is not part of an API.
fn parse_api_route(request: &str) -> Option<String> {
    let mut words = request.split([' ', '?', '\n']);
    // The documents do not list HEAD separately.
    let method = words.next()?.replace("HEAD", "GET");
    let path = words.next()?;
    let is_api = !Regex::new(NON_API_PATTERN).unwrap().is_match(path);
    is_api.then(|| format!("{method} {}", path.trim_end_matches('/')))
}

fn assert_operations_match_routes(operations: &BTreeSet<String>, routes: &BTreeSet<String>) {
    // Parameters such as `{key}` always come last in a path, so comparing the prefix is enough.
    let is_match = |operation: &str, route: &str| match operation.split_once('{') {
        Some((prefix, _)) => route.starts_with(prefix),
        None => route == operation,
    };

    let mut undocumented = routes.clone();
    undocumented.retain(|route| {
        !operations
            .iter()
            .any(|operation| is_match(operation, route))
    });
    assert!(
        undocumented.is_empty(),
        "missing from the document: {undocumented:?}"
    );

    let mut unlisted = operations.clone();
    unlisted.retain(|operation| !routes.iter().any(|route| is_match(operation, route)));
    assert!(unlisted.is_empty(), "missing from routes.rs: {unlisted:?}");
}

#[tokio::test]
async fn the_documents_list_exactly_the_routes() {
    let node = Node::start(NO_FLAGS).await;
    let requests = [
        routes::REST,
        routes::GATEWAY,
        routes::PROBES,
        routes::CONSOLE,
    ]
    .concat();
    let gateway_paths = Method::ALL.iter().flat_map(|method| method.gateway_paths());
    let mut node_routes: BTreeSet<_> = requests.into_iter().filter_map(parse_api_route).collect();
    node_routes.extend(gateway_paths.map(|path| format!("POST /v3/{path}")));
    assert_operations_match_routes(&documented_operations(&node.server).await, &node_routes);

    let (web, _balancer) = node.start_web_and_balancer().await;
    let web_routes = routes::WEB
        .iter()
        .copied()
        .filter_map(parse_api_route)
        .collect();
    assert_operations_match_routes(&documented_operations(&web).await, &web_routes);
}

#[tokio::test]
async fn the_manual_shows_the_documents() {
    let node = Node::start(NO_FLAGS).await;
    let (web, _balancer) = node.start_web_and_balancer().await;
    let Some(generated) = run_python("page.py", &[&node.server.url(""), &web.url("")]) else {
        return;
    };

    let page = fs::read_to_string(MANUAL_PAGE).unwrap();
    let (introduction, checked_in) = page.split_once(GENERATED_MARKER).unwrap();
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(
            MANUAL_PAGE,
            [introduction, GENERATED_MARKER, &generated].concat(),
        )
        .unwrap();
    } else {
        assert!(
            checked_in == generated,
            "{MANUAL_PAGE} is out of date: see the top of {}",
            file!()
        );
    }
}

#[tokio::test]
async fn each_route_admits_the_callers_that_its_document_names() {
    let node = Node::start("--bcrypt-cost 4 --auth-token-ttl 3600").await;
    run_python("examples.py", &[&node.server.url("")]);
}

#[tokio::test]
async fn schemathesis_finds_no_fault_in_a_node() {
    let node = Node::start("--bcrypt-cost 4").await;
    run_python("fuzz.py", &["node.toml", &node.server.url("")]);
}

#[tokio::test]
async fn schemathesis_finds_no_fault_in_the_web_app() {
    let node = Node::start(NO_FLAGS).await;
    let (web, _balancer) = node.start_web_and_balancer().await;
    run_python("fuzz.py", &["web.toml", &web.url("")]);
}
