//! The name-registration web app: users register names and see all names with their times.
//!
//! If a name is registered twice, exactly one registration wins, and the other one learns when the
//! name was taken. Confirmed names are stored by a majority, and if the store's response is lost,
//! the app finds out whether the name was stored. Everything works without JavaScript, and all text
//! is escaped. Not part of this app: storage and consensus (the store, reached through
//! `kv_client`), distribution over several instances (the balancer), TLS, and authentication.
//!
//! # Addresses
//!
//! | method and path | response |
//! | --- | --- |
//! | `GET /` | form and newest names; `?cursor=` selects another page; `?registered=NAME` confirms NAME if it exists |
//! | `POST /names` (form field `name`) | 303 to `/?registered=NAME&node=ID`, or a page with the reason for the failure |
//! | `GET /names?name=NAME` | 303 to the page of that name |
//! | `GET /names/NAME` | the entry of that name (404 if there is none), and names that begin with it, ignoring accents |
//! | `POST /api/names` `{"name": NAME}` | 201 and the entry, with a `Location` header |
//! | `GET /api/names?limit=&cursor=` | 200 `{"names": [entry…], "next": cursor or null}`; limit 1 to 100, default 20 |
//! | `GET /api/names/NAME` | 200 and the entry |
//! | `GET /events?after=REVISION` | the names registered after that revision, as server-sent events |
//! | `GET /livez`, `GET /readyz` | health, see `health.rs` |
//! | `GET /metrics` | request counts in Prometheus' text format; on a public site, not through a proxy |
//!
//! An entry is `{"name", "registered_at", "host"}`; `registered_at` is RFC 3339 in UTC with
//! milliseconds. In the redirect after a registration, `node` is the storage node that confirmed
//! it.
//!
//! # Failures
//!
//! The API responds with `{"error": code, "message": text}`. Pages show the same information as
//! text.
//!
//! | status | code | when |
//! | --- | --- | --- |
//! | 400 | `bad_json`, `bad_fields` | not JSON; an unknown, missing, repeated or mistyped field |
//! | 400 | `bad_form`, `bad_query`, `bad_path` | invalid escapes, not UTF-8, unknown or repeated fields |
//! | 400 | `bad_limit`, `bad_cursor` | not a number from 1 to 100; not a cursor of this list |
//! | 400 | `body_broken` | the body is incomplete |
//! | 403 | `cross_site` | sent by a page of another site (by `Sec-Fetch-Site`, otherwise by `Origin` and `Host`) |
//! | 403 | `blocked`, `closed` | an operator has blocked the name; the number of names has reached its limit |
//! | 404 | `not_registered`, `no_such_page` | the name is free; no such path |
//! | 405 | `method_not_allowed` | the `Allow` header lists the methods |
//! | 408 | `body_too_slow` | the body took longer than 10 s |
//! | 409 | `taken` | the earlier entry is in `entry` |
//! | 413 | `body_too_large` | more than 16 KiB |
//! | 415 | `unsupported_media_type` | not `application/json` (API) or `application/x-www-form-urlencoded` (page) |
//! | 422 | `invalid_name` | see `crates/names` |
//! | 500 | `corrupt_entry` | another program wrote to the app's keys |
//! | 503 | `no_quorum`, `store_refused`, `busy` | nothing was stored |
//! | 504 | `timeout` | a read took too long; nothing has changed |
//! | 504 | `outcome_unknown` | the store failed during the write, and did not recover in time: send the name again |

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod api;
mod app;
mod assets;
mod body;
mod capacity;
mod cli;
mod clock;
mod cursor;
mod events;
mod first_page;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod health;
mod list;
mod live;
mod middleware;
mod pages;
mod problem;
mod registry;
mod request_metrics;
mod routes;
mod search;
mod server;
mod shared_read;
mod submission;
mod urls;
mod visit;

pub use app::App;
pub use body::BODY_BYTES_MAX;
pub use cli::{Args, RunError, run};
pub use clock::Clock;
pub use registry::Registry;
pub use request_metrics::METRICS;
pub use server::{BindError, Server};

/// Prefix of the keys that hold one entry per name.
pub const BY_NAME: &str = kv_names::BY_NAME;
