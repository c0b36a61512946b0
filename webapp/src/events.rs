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
use crate::live::{Batch, Next};
use crate::pages;
use crate::problem::Problem;
use crate::urls::fields;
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
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How long a browser waits before it reconnects.
const RETRY: Duration = Duration::from_millis(500);

/// `GET /events`
pub(crate) async fn events(State(app): State<Arc<App>>, request: Request) -> Response {
    let after = match after(&request) {
        Ok(after) => after,
        Err(problem) => return app.answer_problem(request.uri(), &problem),
    };
    let Some(place) = app.names.listen() else {
        return app.answer_problem(request.uri(), &Problem::Busy);
    };
    let listening = Listening {
        changes: app.names.changes(),
        app,
        after,
        is_over: false,
        _place: place,
    };
    // Sent at once, so that the browser knows that it is connected.
    let hello = stream::iter([Ok(Event::default()
        .comment("new names follow")
        .retry(RETRY))]);
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let events = Sse::new(hello.chain(listening.events())).keep_alive(keep_alive);
    // Otherwise nginx holds events back until a buffer is full.
    ([("x-accel-buffering", "no")], events).into_response()
}

/// A client that listens for new names.
struct Listening {
    app: Arc<App>,
    changes: watch::Receiver<u64>,
    /// The last revision that it has received.
    after: i64,
    is_over: bool,
    _place: OwnedSemaphorePermit,
}

impl Listening {
    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> + Send {
        stream::unfold(self, |mut listening| async {
            let event = listening.next().await?;
            Some((Ok(event), listening))
        })
    }

    async fn next(&mut self) -> Option<Event> {
        while !self.is_over {
            // Before `next`, so that a later change is not missed.
            self.changes.borrow_and_update();
            match self.app.names.next(self.after) {
                Next::Batch(batch) => {
                    self.after = batch.revision;
                    return Some(self.names(&batch));
                }
                Next::Nothing => self.changes.changed().await.ok()?,
                Next::Missed => {
                    self.is_over = true;
                    // Browsers ignore an event without data.
                    return Some(Event::default().event("missed").data("reload"));
                }
                Next::End => return None,
            }
        }
        None
    }

    fn names(&self, batch: &Batch) -> Event {
        // A carriage return would end a line of the event. Names that this app registers contain
        // none.
        let rows = pages::rows(&self.app, &batch.entries).replace('\r', "&#13;");
        Event::default()
            .event("names")
            .id(batch.revision.to_string())
            .data(rows)
    }
}

fn after(request: &Request) -> Result<i64, Problem> {
    let last = request.headers().get("last-event-id");
    let last = last.and_then(|id| id.to_str().ok()).map(str::to_owned);
    let query = request.uri().query().unwrap_or_default().as_bytes();
    let [asked] = fields(query, ["after"]).map_err(Problem::BadQuery)?;
    // An invalid revision counts as 0: the client has missed everything.
    let after = last.filter(|id| !id.is_empty()).or(asked);
    Ok(after.and_then(|text| text.parse().ok()).unwrap_or(0))
}
