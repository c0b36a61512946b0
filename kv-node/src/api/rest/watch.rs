//! Watches as server-sent events, for `curl -N` and a browser's `EventSource`.
//!
//! The ID of an event is the client's position: `12` after all events of revision 12, and `12.3`
//! within that revision. A client that sends it back as `Last-Event-ID` continues exactly there, on
//! any node. An idle watch gets IDs without data, so that its position is not compacted by the time
//! it reconnects. It also gets one just before the server ends the stream.
//!
//! The node's hub distributes events to feeds. A `Feed` has the watches of one stream, here only
//! one, and an `Interest` is the watched key range. A cluster is retired if another cluster has
//! taken over from it and it does not follow that one, so that a watch would stay silent.

use std::{convert::Infallible, iter, sync::Arc, time::Duration};

use axum::response::{
    IntoResponse, Response,
    sse::{Event as Message, Sse},
};
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream};
use http::{HeaderMap, request::Parts};
use kv_core::{Error, Record, Revision, prefix_end};
use serde_json::json;

use super::{
    query::Query,
    text::{KeyJson, KeyValueJson},
};
use crate::{
    api::{
        errors::ApiError,
        request::{
            calls::Consistency,
            session::Session,
            watch_permit::{AuthChanges, WatchPermit, reject_watch},
        },
        web::{event_source::NO_BUFFERING_HEADERS, problem::Problem},
    },
    watch::{Event, Feed, Filter, Interest, Notification, WatchSpec},
};

/// How long a client waits before it reconnects.
const RECONNECT_AFTER: Duration = Duration::from_millis(250);
/// How often an idle watch is sent its current position. This also keeps proxies from closing it.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

type Messages = Box<dyn Iterator<Item = Message> + Send>;

/// Watches a key or, if that is empty, a prefix.
pub(super) async fn get(session: &Session, key: Bytes, head: &Parts) -> Result<Response, Problem> {
    let query = if key.is_empty() {
        Query::parse(
            &head.uri,
            &["watch", "prefix", "rev", "prev", "consistency"],
        )?
    } else {
        Query::parse(&head.uri, &["watch", "rev", "prev", "consistency"])?
    };
    let interest = key_or_prefix_range(key, query.prefix.clone().unwrap_or_default());

    // A browser reconnects with its first URL, so the header takes precedence.
    let resume_from = parse_resume_position(&head.headers)?;
    let start = match resume_from {
        None => query
            .watch_start_revision(session)
            .await?
            .map(|main| Revision { main, sub: 0 }),
        position => position,
    };

    let consistency = query.consistency(&head.headers)?;
    session.wait_until_readable(consistency).await?;
    session.require_cluster_not_retired()?;
    let auth_changes = AuthChanges::new(session);
    let permit = WatchPermit::authorize(session, &interest).await?;

    // An event ID must not be in the future. The exception is a watch that asks for a future
    // revision with `rev`: its first ID is the one just before that revision.
    if let Some(position) = resume_from
        && Some(position.main) != query.rev
    {
        reject_future_event_id(session, position).await?;
    }
    if start.is_some_and(|start| start.main < session.node().store().compacted()) {
        return Err(ApiError::from(Error::Compacted).into());
    }

    let too_many_watches = || reject_watch(session);
    let mut feed = session.node().hub().feed().ok_or_else(too_many_watches)?;
    let spec = WatchSpec {
        interest,
        start_revision: start.map_or(0, |start| start.main),
        filter: Filter::default(),
        previous: query.with_prev,
        // Tags tell the watches of a feed apart, and this feed has only one.
        tag: 0,
    };
    let (_, added_at_revision) = feed
        .add_for_client(spec, session.client_id())
        .map_err(|_| too_many_watches())?;
    let start = start.unwrap_or(Revision {
        main: added_at_revision + 1,
        sub: 0,
    });

    let grace_period = Duration::ZERO;
    let watch = WatchStream {
        session: session.clone(),
        feed,
        permit,
        auth_changes,
        start,
        with_prev: query.with_prev,
        disconnect_signal: match consistency {
            // A linearizable watch also ends if this node has no leader, or no longer stores what
            // its leader commits.
            Consistency::Linearizable => session.wait_until_missing_changes(grace_period),
            Consistency::Serializable => session.wait_until_retired(),
        },
        has_ended: false,
    };

    let opening_message = Message::default()
        .retry(RECONNECT_AFTER)
        .id(event_id_before(start));
    let batches = stream::unfold(Box::new(watch), |mut watch| async move {
        Some((stream::iter(watch.next().await?), watch))
    });
    let messages = stream::iter([opening_message])
        .chain(batches.flatten())
        .map(Ok::<_, Infallible>);
    Ok((NO_BUFFERING_HEADERS, Sse::new(messages)).into_response())
}

/// Rejects the ID of an event that has not happened in this cluster. Such an ID may date from
/// before a restore, and the watch would be silent until the revisions have caught up. `next` is
/// the position of the first write that the client has not seen.
async fn reject_future_event_id(session: &Session, next: Revision) -> Result<(), Problem> {
    // The revision of the last event that the client has seen.
    let last = if next.sub == 0 {
        next.main - 1
    } else {
        next.main
    };
    if last > session.node().store().revision() {
        // This node may just be lagging, so catch up before the final check.
        session.read_barrier().await?;
    }

    match session.node().store().revision() {
        current if last > current => Err(Problem::future_event_id(format!(
            "Last-Event-ID is of revision {last}, but the store is at {current}: it may have been restored. Read the keys again"
        ))),
        _ => Ok(()),
    }
}

/// A key or, if that is empty, a prefix.
pub(super) fn key_or_prefix_range(key: Bytes, prefix: Bytes) -> Interest {
    if !key.is_empty() {
        return Interest {
            key,
            range_end: Bytes::new(),
        };
    }

    let range_end = prefix_end(&prefix);
    let key = if prefix.is_empty() {
        Bytes::from_static(&[0])
    } else {
        prefix
    };
    Interest { key, range_end }
}

/// The event ID of a client that has everything before the write `next`. `main` is the revision of
/// a write, and `sub` its position within that revision.
fn event_id_before(next: Revision) -> String {
    match next.sub {
        0 => (next.main - 1).to_string(),
        sub => format!("{}.{}", next.main, sub - 1),
    }
}

/// The first write after the header `Last-Event-ID`. Reverses [`event_id_before`].
fn parse_resume_position(headers: &HeaderMap) -> Result<Option<Revision>, Problem> {
    let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok(None);
    };

    let parse_number = |text: &str| {
        text.parse::<i64>()
            .ok()
            .filter(|number| (0..i64::MAX).contains(number))
    };
    let next = id.to_str().ok().and_then(|id| match id.split_once('.') {
        Some((main, sub)) => Some(Revision {
            main: parse_number(main).filter(|main| *main > 0)?,
            sub: parse_number(sub)? + 1,
        }),
        None => Some(Revision {
            main: parse_number(id)? + 1,
            sub: 0,
        }),
    });

    match next {
        Some(next) => Ok(Some(next)),
        None => Err(Problem::bad_event_id(
            "Last-Event-ID must be the ID of an event, such as 12 or 12.3",
        )),
    }
}

struct WatchStream {
    session: Session,
    feed: Feed,
    permit: WatchPermit,
    auth_changes: AuthChanges,
    /// The first write that the client wants.
    start: Revision,
    with_prev: bool,
    /// Ends the stream if this node may miss writes, so that the client can find another one.
    disconnect_signal: BoxFuture<'static, ApiError>,
    has_ended: bool,
}

impl WatchStream {
    /// The next messages; `None` at the end of the stream. If an error has ended it, the client
    /// receives that error when it reconnects.
    async fn next(&mut self) -> Option<Messages> {
        if self.has_ended {
            return None;
        }

        let shutdown = self.session.node().shutdown_token();
        let wait_for_end = async {
            tokio::select! {
                _ = &mut self.disconnect_signal => {}
                () = shutdown.cancelled() => {}
            }
            self.has_ended = true;
        };
        // Without a notification, the client is sent its position. The feed has only one watch, so
        // it returns at most one notification.
        let notification = tokio::select! {
            biased;
            () = wait_for_end => None,
            notifications = self.feed.next() => notifications.ok()?.pop(),
            () = self.auth_changes.wait() => None,
            () = tokio::time::sleep(IDLE_INTERVAL) => None,
        };

        let revision = notification.as_ref().and_then(Notification::last_revision);
        // If users or roles may have changed before these events, check the permission again.
        if self.auth_changes.changed_before(revision).await {
            self.permit.recheck(&self.session).await.ok()?;
        }
        // Identifying the caller extends its token, which the client needs when it reconnects.
        self.session.caller().await.ok()?;

        let all_watches = None;
        let message = match notification {
            Some(Notification::Events { events, .. }) => {
                let sizes = events
                    .iter()
                    .map(|event| value_bytes(event, self.with_prev));
                let largest = sizes.max().unwrap_or(0);
                let turns = self.session.node().hub().encoding_turns();
                turns.wait(largest).await;
                return Some(self.encode_events(events));
            }
            Some(Notification::Compacted { compacted, .. }) => {
                self.has_ended = true;
                Message::default()
                    .event("compacted")
                    .data(json!({ "oldest": compacted }).to_string())
            }
            None => match self.feed.progress(all_watches) {
                // An earlier ID would make the client resume before the first write that it wants.
                Some(revision) if revision >= self.start.main => {
                    Message::default().id(revision.to_string())
                }
                _ => Message::default().comment("waiting"),
            },
        };
        Some(Box::new(iter::once(message)))
    }

    /// Encodes events one at a time, because a revision can have very many.
    fn encode_events(&self, events: Vec<Arc<Event>>) -> Messages {
        let start = self.start;
        let with_prev = self.with_prev;
        let mut events = events
            .into_iter()
            .filter(move |event| event.at >= start)
            .peekable();

        Box::new(iter::from_fn(move || {
            let event = events.next()?;
            let Revision { main, sub } = event.at;

            // A revision is never split across notifications. So if no further event of this
            // revision follows in `events`, the next write belongs to a later revision.
            let next = match events.peek() {
                Some(next) if next.at.main == main => Revision { main, sub: sub + 1 },
                _ => Revision {
                    main: main + 1,
                    sub: 0,
                },
            };
            Some(
                Message::default()
                    .id(event_id_before(next))
                    .data(event_json(&event, with_prev)),
            )
        }))
    }
}

/// The size of the values that a client receives with an event.
fn value_bytes(event: &Event, with_prev: bool) -> usize {
    let current = match &event.record {
        Record::Put(kv) => Some(kv),
        Record::Delete { .. } => None,
    };
    let previous = with_prev.then(|| event.previous()).flatten();
    let kvs = current.into_iter().chain(previous);
    kvs.map(|kv| kv.value.len()).sum()
}

fn event_json(event: &Event, with_prev: bool) -> String {
    let (kind, mut data) = match &event.record {
        Record::Put(kv) => ("put", json!(KeyValueJson::new(kv))),
        Record::Delete { key } => ("delete", json!(KeyJson::new(key))),
    };
    data["type"] = kind.into();
    data["mod_revision"] = event.at.main.into();
    if with_prev {
        data["prev"] = json!(event.previous().map(KeyValueJson::new));
    }
    data.to_string()
}
