//! Who may send which request. This is the only place that checks it, for all services.
//!
//! Anybody may read. While the login is on, every other request needs the librarians' password, in
//! the header `Authorization: Bearer PASSWORD`. Its hash is in the store and is read for each such
//! request, so all instances agree, and an old password stops working at once.
//!
//! The routes that only a service may call need another password, which is kept in the store too.

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Json, Router, routing::get};
use example_service::{Problem, new_secret};
use http::{HeaderMap, StatusCode, header::AUTHORIZATION};
use kv_client::{Client, DocumentError, Documents, Error};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::prefixes::{LOGIN, SECRETS};

/// The response to `GET /login`, which tells the page what to offer.
#[derive(Serialize)]
struct Login {
    /// Whether the login is on.
    required: bool,
    /// Whether the sender of the request may change the library.
    may_change: bool,
}

/// Joins the routes for people and those for other services, each behind its check.
pub(crate) fn protect(store: &Client, public: Router, internal: Router) -> Router {
    let internal = internal.layer(from_fn_with_state(store.clone(), require_service));
    let public = public.layer(from_fn_with_state(store.clone(), require_librarian));
    // The second router answers unknown paths.
    internal.merge(public)
}

pub(crate) fn login_router(store: &Client) -> Router {
    let show_login = async |State(store): State<Client>, headers: HeaderMap| {
        check_login(&store, &headers).await.map(Json)
    };
    Router::new()
        .route("/login", get(show_login))
        .with_state(store.clone())
}

/// Turns the login on, and returns a new password, which replaces any earlier one.
pub(crate) async fn turn_login_on(store: &Client) -> Result<String, Error> {
    let password = new_secret();
    store.keys().put(login_key(), hash(&password)).await?;
    Ok(password)
}

pub(crate) async fn turn_login_off(store: &Client) -> Result<(), Error> {
    store.keys().delete(login_key()).await.map(drop)
}

/// The password that the services share. The first call creates it.
pub(crate) async fn service_password(store: &Client) -> Result<String, DocumentError> {
    let secrets: Documents<String> = Documents::new(store, SECRETS);
    loop {
        if let Some(password) = secrets.get("password").await? {
            return Ok(password.value);
        }
        match secrets.create("password", new_secret()).await {
            // Another service was faster, so read its value.
            Err(DocumentError::Exists(_)) => {}
            created => return Ok(created?.value),
        }
    }
}

async fn require_librarian(
    State(store): State<Client>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let is_read = request.method().is_safe();
    if !is_read && !check_login(&store, request.headers()).await?.may_change {
        let message = "only a librarian may do this: log in first";
        return Err(Problem::new(StatusCode::UNAUTHORIZED, message));
    }
    Ok(next.run(request).await)
}

async fn require_service(
    State(store): State<Client>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let expected = hash(&service_password(&store).await?);
    if hash(sent_password(request.headers())) != expected {
        let message = "only the service for loans may do this: use /loans";
        return Err(Problem::new(StatusCode::FORBIDDEN, message));
    }
    Ok(next.run(request).await)
}

async fn check_login(store: &Client, headers: &HeaderMap) -> Result<Login, Problem> {
    let expected = store.keys().get(login_key()).await?;
    Ok(Login {
        required: expected.is_some(),
        may_change: expected.is_none_or(|entry| entry.value == hash(sent_password(headers))),
    })
}

fn login_key() -> String {
    format!("{LOGIN}password-hash")
}

/// The password in the header `Authorization`, or an empty text.
fn sent_password(headers: &HeaderMap) -> &str {
    let header = headers.get(AUTHORIZATION);
    let text = header.and_then(|value| value.to_str().ok());
    match text.and_then(|text| text.split_once(' ')) {
        Some((scheme, password)) if scheme.eq_ignore_ascii_case("bearer") => password,
        _ => "",
    }
}

/// A fast hash is enough, because nobody can guess a password of 128 random bits. Comparing hashes
/// also keeps the duration of the comparison from revealing a password.
fn hash(password: &str) -> String {
    let digest = Sha256::digest(password);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
