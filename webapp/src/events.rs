//! `GET /events`: new names as server-sent events, for the page's script.
//!
//! | event | id | data |
//! | --- | --- | --- |
//! | `names` | the revision | the new names, as rows of the page's table |
//! | `missed` | none | `reload`; names were missed, changed or deleted, so the client must read the list again |
//!
//! The client sends the last revision that it has seen: in `Last-Event-ID` after a lost connection,
//! otherwise in `?after=`. An instance that has not reached this revision yet sends nothing until
//! it has.

use crate::app::App;
use crate::live::{FeedItem, NameBatch};
use crate::pages;
use crate::problem::Problem;
use crate::urls::parse_fields;
use axum::extract::{Request, State};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream, StreamExt};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Interval between keep-alive comments on an idle stream. Without them, proxies close the
/// connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a browser waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// `GET /events`
pub(crate) async fn stream_events(State(app): State<Arc<App>>, request: Request) -> Response {
    let last_revision = match last_seen_revision(&request) {
        Ok(last_revision) => last_revision,
        Err(problem) => return app.problem_response(request.uri(), &problem),
    };
    let Some(permit) = app.name_feed.try_reserve_listener() else {
        return app.problem_response(request.uri(), &Problem::Busy);
    };

    let subscriber = EventSubscriber {
        feed_changes: app.name_feed.subscribe(),
        app,
        last_revision,
        is_finished: false,
        _permit: permit,
    };

    // Sent at once, so that the browser knows that it is connected.
    let greeting = stream::iter([Ok(Event::default()
        .comment("new names follow")
        .retry(RECONNECT_DELAY))]);
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE_INTERVAL);
    let events = Sse::new(greeting.chain(subscriber.into_stream())).keep_alive(keep_alive);

    // Otherwise nginx holds events back until a buffer is full.
    ([("x-accel-buffering", "no")], events).into_response()
}

/// A client that listens for new names.
struct EventSubscriber {
    app: Arc<App>,
    /// Signals each change of the name feed. The value is not used.
    feed_changes: watch::Receiver<u64>,
    /// The last revision that it has received.
    last_revision: i64,
    /// Whether it has been sent `missed`, which is the last event of a stream.
    is_finished: bool,
    _permit: OwnedSemaphorePermit,
}

impl EventSubscriber {
    fn into_stream(self) -> impl Stream<Item = Result<Event, Infallible>> + Send {
        stream::unfold(self, |mut subscriber| async {
            let event = subscriber.next_event().await?;
            Some((Ok(event), subscriber))
        })
    }

    async fn next_event(&mut self) -> Option<Event> {
        while !self.is_finished {
            // Mark the current state as seen before reading the feed, so that any later change
            // ends the wait below.
            self.feed_changes.borrow_and_update();
            match self.app.name_feed.next_item_after(self.last_revision) {
                FeedItem::Batch(batch) => {
                    self.last_revision = batch.revision;
                    return Some(self.names_event(&batch));
                }
                FeedItem::Pending => self.feed_changes.changed().await.ok()?,
                FeedItem::Missed => {
                    self.is_finished = true;
                    // Browsers ignore an event without data.
                    return Some(Event::default().event("missed").data("reload"));
                }
                FeedItem::Closed => return None,
            }
        }
        None
    }

    fn names_event(&self, batch: &NameBatch) -> Event {
        // A carriage return would end a line of the event. Names that this app registers contain
        // none.
        let rows = pages::render_rows(&self.app, &batch.entries).replace('\r', "&#13;");
        Event::default()
            .event("names")
            .id(batch.revision.to_string())
            .data(rows)
    }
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
