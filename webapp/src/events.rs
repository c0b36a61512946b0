//! `GET /events`: new names as server-sent events, for the page's script.
//!
//! | event | id | data |
//! | --- | --- | --- |
//! | `names` | the revision | the new names, as rows of the page's table |
//! | `missed` | none | `reload`; names were missed, changed, deleted or blocked, so the client must read the list again |
//!
//! The client sends the last revision that it has seen: in `Last-Event-ID` after a lost connection,
//! otherwise in `?after=`. An instance that has not reached this revision yet sends nothing until
//! it has. If the store itself has not reached it, as after a restore, the client gets `missed`.
//!
//! All clients share the rows, so their links lack the path prefix of a proxy. The script adds it.
//!
//! This module writes the format itself, because axum's `Sse` can neither share one event among
//! many clients nor send several events in one chunk.

use crate::app::App;
use crate::list::read_version;
use crate::live::{EventChunk, FeedConnection, FeedItem, NameBatch};
use crate::pages;
use crate::problem::Problem;
use crate::urls::parse_fields;
use crate::visit::Visit;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream, StreamExt};
use std::convert::Infallible;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};

/// Sent at once, so that the browser knows that it is connected. `retry` is the number of
/// milliseconds that it waits before it reconnects.
const GREETING: &str = ": new names follow\nretry: 500\n\n";
/// Browsers ignore an event without data.
const MISSED_EVENT: &str = "event: missed\ndata: reload\n\n";
const KEEP_ALIVE_COMMENT: &str = ":\n\n";
/// Interval between keep-alive comments on an idle stream. Without them, proxies close the
/// connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// No further event is added to a chunk of this size, which bounds the memory of a client that does
/// not read. The names of one wake-up usually fit, and so need one write here and in the balancer.
const CHUNK_BYTES: usize = 60 << 10;

const HEADERS: [(&str, &str); 3] = [
    ("content-type", "text/event-stream"),
    ("cache-control", "no-cache"),
    // Otherwise nginx holds events back until a buffer is full.
    ("x-accel-buffering", "no"),
];

/// `GET /events`
pub(crate) async fn stream_events(visit: Visit, request: Request) -> Response {
    let app = Arc::clone(&visit.app);
    let last_revision = match last_seen_revision(&request) {
        Ok(last_revision) => last_revision,
        Err(problem) => return visit.problem_response(request.uri(), &problem),
    };
    let Some(permit) = app.name_feed.try_reserve_listener() else {
        return visit.problem_response(request.uri(), &Problem::Busy);
    };

    let subscriber = EventSubscriber {
        feed_changes: app.name_feed.subscribe(),
        app,
        last_revision,
        checked_connection: None,
        is_finished: false,
        _permit: permit,
    };

    let chunks = stream::iter([Bytes::from(GREETING)]).chain(subscriber.into_stream());
    (HEADERS, Body::from_stream(chunks.map(Ok::<_, Infallible>))).into_response()
}

/// A client that listens for new names.
struct EventSubscriber {
    app: Arc<App>,
    /// Signals changes of the name feed.
    feed_changes: watch::Receiver<()>,
    /// The last revision that it has received.
    last_revision: i64,
    /// The feed's connection to the store when `last_revision` was last checked.
    checked_connection: Option<FeedConnection>,
    /// Whether the stream ends after the current chunk.
    is_finished: bool,
    _permit: OwnedSemaphorePermit,
}

impl EventSubscriber {
    fn into_stream(self) -> impl Stream<Item = Bytes> + Send {
        stream::unfold(self, |mut subscriber| async {
            let chunk = subscriber.next_chunk().await?;
            Some((chunk, subscriber))
        })
    }

    /// Waits for events, or for the time of a keep-alive comment. `None` at the end of the stream.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.is_finished {
            return None;
        }

        let keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            // Mark the current state as seen before reading the feed, so that any later change
            // ends the wait below.
            self.feed_changes.mark_unchanged();
            if self.is_revision_lost().await {
                self.is_finished = true;
                return Some(MISSED_EVENT.into());
            }

            match self.app.name_feed.next_due_item_after(self.last_revision) {
                FeedItem::Batch(batch) => {
                    let chunk = shared_chunk(&self.app, batch);
                    self.last_revision = chunk.last_revision;
                    return Some(chunk.events);
                }
                FeedItem::Pending => {}
                FeedItem::Missed => {
                    self.is_finished = true;
                    return Some(MISSED_EVENT.into());
                }
                FeedItem::Closed => return None,
            }

            match timeout_at(keep_alive_at, self.feed_changes.changed()).await {
                Ok(changed) => changed.ok()?,
                Err(_) => return Some(KEEP_ALIVE_COMMENT.into()),
            }
        }
    }

    /// Whether a restore has made the client's revision meaningless. This reads the store once for
    /// each connection of the feed.
    async fn is_revision_lost(&mut self) -> bool {
        let app = &self.app;
        let connection = app.name_feed.connection();
        match self.checked_connection.replace(connection) {
            Some(checked) if checked == connection => return false,
            Some(checked) if connection.has_replaced_watch_of(checked) => return true,
            _ => {}
        }

        // An outage also interrupts the feed's watch, so a failed read is repeated after it.
        let version = app.store_version.get(|_| read_version(&app.registry)).await;
        version.is_ok_and(|version| version.revision() < self.last_revision)
    }
}

/// The events from this batch on. Clients that have kept up ask for the same chunk one after
/// another, so only the first one assembles it.
fn shared_chunk(app: &App, first_batch: Arc<NameBatch>) -> EventChunk {
    let last_chunk = app.name_feed.last_chunk.lock();
    let mut last_chunk = last_chunk.unwrap_or_else(PoisonError::into_inner);
    last_chunk.take_if(|chunk| !Arc::ptr_eq(&chunk.first_batch, &first_batch));
    last_chunk
        .get_or_insert_with(|| assemble_chunk(app, first_batch))
        .clone()
}

fn assemble_chunk(app: &App, first_batch: Arc<NameBatch>) -> EventChunk {
    let mut events = String::new();
    let mut batch = Arc::clone(&first_batch);
    loop {
        events.push_str(batch.event.get_or_init(|| names_event(app, &batch)));
        match app.name_feed.next_due_item_after(batch.revision) {
            FeedItem::Batch(next) if events.len() < CHUNK_BYTES => batch = next,
            _ => break,
        }
    }

    EventChunk {
        first_batch,
        last_revision: batch.revision,
        events: events.into(),
    }
}

/// Renders the event of a batch. Its ages are outdated when a client gets it later, but the page's
/// script computes them from the times anyway.
fn names_event(app: &App, batch: &NameBatch) -> String {
    // A carriage return would end a line of the event. Names that this app registers contain none.
    let data = pages::render_rows(app, &batch.entries)
        .replace('\r', "&#13;")
        .replace('\n', "\ndata: ");
    format!("event: names\nid: {}\ndata: {data}\n\n", batch.revision)
}

fn last_seen_revision(request: &Request) -> Result<i64, Problem> {
    let last_event_id = request.headers().get("last-event-id");
    let last_event_id = last_event_id
        .and_then(|id| id.to_str().ok())
        .map(str::to_owned);
    let query = request.uri().query().unwrap_or_default().as_bytes();
    let [query_revision] = parse_fields(query, ["after"]).map_err(Problem::BadQuery)?;

    // A missing or invalid revision counts as 0: the client has missed everything.
    let revision_text = last_event_id.filter(|id| !id.is_empty()).or(query_revision);
    Ok(revision_text
        .and_then(|text| text.parse().ok())
        .unwrap_or(0))
}
