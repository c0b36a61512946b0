//! The OpenAPI documents, as real servers serve them: they list the same routes as
//! [`super::routes`], the servers behave as they say, and the manual shows them. After a change,
//! generate the manual's page again:
//!
//! ```sh
//! UPDATE_GENERATED=1 cargo test --workspace --test system surface::openapi::the_manual
//! ```

use std::{collections::BTreeSet, env, fs, process::Command};

use kv_proto::Method;
use quorate_harness::{Execute, peers};
use regex::Regex;

use super::routes;
use super::servers::{Node, Server};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/surface/openapi");
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/http-api.md");
/// The rest of the page is generated.
const MARK: &str = "<!-- The rest is generated from the OpenAPI documents: see tests/system/surface/openapi/mod.rs. -->\n\n";

/// What is not part of an API: pages with their files and events, and the path that shows what a
/// 404 looks like.
const NOT_API: &str = "^/($|console|assets/|names|events$|missing$)";

/// Runs one of the scripts here, and returns its output. `None` if the test is skipped.
fn python(script: &str, arguments: &[&str]) -> Option<String> {
    let mut python = Command::new(peers()?.join("python"));
    let output = python
        .arg("-B")
        .arg(script)
        .args(arguments)
        .current_dir(HERE)
        .run();
    Some(output.assert_success())
}

/// The operations in a server's document, such as `GET /v1/kv/{key}`.
async fn documented(server: &Server) -> BTreeSet<String> {
    let document = server.json("/openapi.json").await.unwrap();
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

/// The method and path of a row of [`routes`], if it calls an API.
fn route_of(request: &str) -> Option<String> {
    let mut words = request.split([' ', '?', '\n']);
    let method = words.next()?.replace("HEAD", "GET");
    let path = words.next()?;
    let is_api = !Regex::new(NOT_API).unwrap().is_match(path);
    is_api.then(|| format!("{method} {}", path.trim_end_matches('/')))
}

fn assert_same(operations: &BTreeSet<String>, routes: &BTreeSet<String>) {
    // A parameter is always the end of the path.
    let fits = |operation: &str, route: &str| match operation.split_once('{') {
        Some((start, _)) => route.starts_with(start),
        None => route == operation,
    };
    let mut undocumented = routes.clone();
    undocumented.retain(|route| !operations.iter().any(|operation| fits(operation, route)));
    assert!(
        undocumented.is_empty(),
        "missing from the document: {undocumented:?}"
    );
    let mut unlisted = operations.clone();
    unlisted.retain(|operation| !routes.iter().any(|route| fits(operation, route)));
    assert!(unlisted.is_empty(), "missing from routes.rs: {unlisted:?}");
}

#[tokio::test]
async fn the_documents_list_exactly_the_routes() {
    let node = Node::start("").await;
    let requests = [
        routes::REST,
        routes::GATEWAY,
        routes::PROBES,
        routes::CONSOLE,
    ]
    .concat();
    let gateway = Method::ALL.iter().flat_map(|method| method.gateway_paths());
    let mut of_node: BTreeSet<_> = requests.into_iter().filter_map(route_of).collect();
    of_node.extend(gateway.map(|path| format!("POST /v3/{path}")));
    assert_same(&documented(&node.server).await, &of_node);

    let (web, _balancer) = node.web_and_balancer().await;
    let of_web = routes::WEB.iter().copied().filter_map(route_of).collect();
    assert_same(&documented(&web).await, &of_web);
}

#[tokio::test]
async fn the_manual_shows_the_documents() {
    let node = Node::start("").await;
    let (web, _balancer) = node.web_and_balancer().await;
    let Some(generated) = python("page.py", &[&node.server.url(""), &web.url("")]) else {
        return;
    };
    let page = fs::read_to_string(PAGE).unwrap();
    let (introduction, kept) = page.split_once(MARK).unwrap();
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(PAGE, [introduction, MARK, &generated].concat()).unwrap();
    } else {
        assert!(
            kept == generated,
            "{PAGE} is out of date: see the top of {}",
            file!()
        );
    }
}

#[tokio::test]
async fn each_route_admits_the_callers_that_its_document_names() {
    let node = Node::start("--bcrypt-cost 4 --auth-token-ttl 3600").await;
    python("examples.py", &[&node.server.url("")]);
}

#[tokio::test]
async fn schemathesis_finds_no_fault_in_a_node() {
    let node = Node::start("--bcrypt-cost 4").await;
    python("fuzz.py", &["node.toml", &node.server.url("")]);
}

#[tokio::test]
async fn schemathesis_finds_no_fault_in_the_web_app() {
    let node = Node::start("").await;
    let (web, _balancer) = node.web_and_balancer().await;
    python("fuzz.py", &["web.toml", &web.url("")]);
}
