//! A watch that survives the loss of its server.
//!
//! A watch returns every event of its keys exactly once, in the order of revisions, with all events
//! of a revision together. When a connection breaks, it continues on another endpoint after the
//! last revision that it has returned. If that part of the history has been compacted, it reports
//! that and ends.
//!
//! Nothing runs in the background. If the application does not read the watch, the server queues
//! its events or waits.

use std::fmt;
use std::time::Duration;

use futures::channel::mpsc;
use futures::stream::{self, Stream};
use http::Uri;
use kv_proto::etcdserverpb::watch_client::WatchClient;
use kv_proto::etcdserverpb::watch_request::RequestUnion;
use kv_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kv_proto::mvccpb::Event;
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use crate::call::with_leader;
use crate::classify::{Failure, Kind};
use crate::connection::Channel;
use crate::cursor::{Cursor, TooLarge};
use crate::failover;
use crate::{Client, Error};

/// The pause before a watch is created again if the last attempt failed, or ended soon after it
/// began.
const PAUSE: Duration = Duration::from_millis(250);
/// How soon after its start an end counts as "soon".
const SOON: Duration = Duration::from_secs(1);
/// Progress requests that can wait to be sent. More are dropped, since one response is enough for
/// all of them.
const PROGRESS_REQUESTS_MAX: usize = 1;

/// An item of a watch.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchItem {
    /// All watched events of one or several revisions, in order.
    Events {
        /// The events, at least one.
        events: Vec<Event>,
        /// The revision of the store when the server sent the last of them.
        revision: i64,
    },
    /// There were no further events up to this revision.
    Progress {
        /// The revision.
        revision: i64,
    },
    /// The server was lost. The watch resumes as soon as an endpoint accepts it.
    Interrupted {
        /// Why.
        reason: String,
    },
    /// The watch has resumed, without missing an event.
    Resumed {
        /// The revision from which it was created again.
        revision: i64,
        /// `host:port` of the new server.
        endpoint: String,
    },
}

/// A watch on a key or a range. Dropping it also ends it on the server.
pub struct Watch {
    client: Client,
    create: WatchCreateRequest,
    cursor: Cursor,
    created_at: i64,
    /// Whether progress that was not requested is an item.
    shows_progress: bool,
    header: ResponseHeader,
    state: WatchState,
}

enum WatchState {
    Live(Box<Live>),
    /// The connection was lost. The next attempt follows at this time.
    Lost(Instant),
    Ended,
}

/// A watch on one server.
struct Live {
    answers: Streaming<WatchResponse>,
    /// Kept open, because the server ends the watch when its requests end.
    requests: mpsc::Sender<WatchRequest>,
    origin: Uri,
    since: Instant,
}

impl Client {
    /// Starts a watch. `watch_id` and `fragment` of the request are ignored. With a
    /// `start_revision` of 0, the watch returns the events after this call.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`]. If the history has been
    /// compacted, the first item reports it.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watch, Error> {
        let shows_progress = request.progress_notify;
        let create = WatchCreateRequest {
            watch_id: 0,
            // Progress moves the place to resume from. Otherwise, a watch on keys that rarely
            // change could not resume once the history since its last event has been compacted.
            progress_notify: true,
            fragment: true,
            ..request
        };
        let mut cursor = Cursor::new(create.start_revision);
        let (live, header) = open(self, &create).await?;
        cursor.created(header.revision);
        Ok(Watch {
            client: self.clone(),
            create,
            cursor,
            created_at: header.revision,
            shows_progress,
            header,
            state: WatchState::Live(Box::new(live)),
        })
    }
}

impl Watch {
    /// The revision of the store when the watch began.
    pub fn created_revision(&self) -> i64 {
        self.created_at
    }

    /// The revision from which the watch would resume. All events before it have been returned.
    pub fn next_revision(&self) -> i64 {
        self.cursor.next()
    }

    /// The header of the last response, which is the one that the last item came from.
    pub fn header(&self) -> ResponseHeader {
        self.header
    }

    /// The next item, or `None` after an error. Cancel-safe: no events are lost if the future is
    /// dropped.
    ///
    /// # Errors
    /// [`Error::Compacted`] if events may have been missed, [`Error::Rejected`] if the server
    /// rejects the watch. All other failures only interrupt it.
    pub async fn next(&mut self) -> Option<Result<WatchItem, Error>> {
        loop {
            let step = match &mut self.state {
                WatchState::Ended => return None,
                WatchState::Lost(until) => {
                    tokio::time::sleep_until(*until).await;
                    self.resume().await
                }
                WatchState::Live(live) => {
                    let answer = live.answers.message().await;
                    self.take(answer)
                }
            };
            match step {
                Ok(Some(item)) => return Some(Ok(item)),
                Ok(None) => {}
                Err(error) => {
                    self.state = WatchState::Ended;
                    return Some(Err(error));
                }
            }
        }
    }

    /// The items as a stream.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchItem, Error>> + Send {
        stream::unfold(self, |mut watch| async move {
            let item = watch.next().await?;
            Some((item, watch))
        })
    }

    /// Asks the server for its progress; the response is a [`WatchItem::Progress`]. Does nothing
    /// while the watch is interrupted.
    pub fn request_progress(&mut self) {
        if let WatchState::Live(live) = &mut self.state {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // If the queue is full, a request is already on its way. If it is closed, the stream
            // reports that.
            let _ = live.requests.try_send(WatchRequest {
                request_union: Some(request),
            });
        }
    }

    /// Handles a response, or the end of the stream.
    fn take(
        &mut self,
        answer: Result<Option<WatchResponse>, Status>,
    ) -> Result<Option<WatchItem>, Error> {
        if let Ok(Some(answer)) = &answer {
            self.header = answer.header.unwrap_or_default();
        }
        match answer {
            Ok(Some(answer)) if answer.canceled => self.canceled(&answer),
            Ok(Some(answer)) => self.received(answer),
            Ok(None) => self.lost(Failure::from(Status::unavailable(
                "the server ended the watch",
            ))),
            // The details of a broken connection are of no use to the caller, so they are only
            // logged.
            Err(status) if std::error::Error::source(&status).is_some() => {
                tracing::debug!(%status, "connection lost");
                self.lost(Failure::from(Status::unavailable("connection lost")))
            }
            Err(status) => self.lost(Failure::from(status)),
        }
    }

    fn received(&mut self, answer: WatchResponse) -> Result<Option<WatchItem>, Error> {
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        if answer.created {
            return Ok(None);
        }
        if answer.events.is_empty() && !answer.fragment {
            // Some versions of etcd respond to a progress request (without a watch ID) before they
            // have sent all older events. Only progress that they send unasked therefore advances
            // the cursor.
            if answer.watch_id >= 0 {
                self.cursor.progressed(revision);
                if !self.shows_progress {
                    return Ok(None);
                }
            }
            return Ok(Some(WatchItem::Progress { revision }));
        }
        let events = self
            .cursor
            .take(answer)
            .map_err(|TooLarge| Error::Rejected {
                code: Code::ResourceExhausted,
                message: "the events of one revision are larger than 1 GiB".to_owned(),
            })?;
        Ok((!events.is_empty()).then_some(WatchItem::Events { events, revision }))
    }

    fn canceled(&mut self, answer: &WatchResponse) -> Result<Option<WatchItem>, Error> {
        if answer.compact_revision > 0 {
            return Err(Error::Compacted {
                revision: answer.compact_revision,
            });
        }
        self.lost(Failure::from(refusal(&answer.cancel_reason)))
    }

    /// The connection was lost, or the server ended the watch.
    fn lost(&mut self, failure: Failure) -> Result<Option<WatchItem>, Error> {
        if failure.kind == Kind::Rejected && !self.client.pool().auth().is_outdated(&failure) {
            return Err(Error::Rejected {
                code: failure.code,
                message: failure.message,
            });
        }
        let mut until = Instant::now();
        let mut reason = failure.message;
        if let WatchState::Live(live) = &self.state {
            self.client.pool().broke(&live.origin);
            reason = format!("{}: {reason}", host(&live.origin));
            if live.since.elapsed() < SOON {
                until += PAUSE;
            }
        }
        self.state = WatchState::Lost(until);
        Ok(Some(WatchItem::Interrupted { reason }))
    }

    /// Tries once to resume the watch.
    async fn resume(&mut self) -> Result<Option<WatchItem>, Error> {
        let revision = self.cursor.next();
        let create = WatchCreateRequest {
            start_revision: revision,
            ..self.create.clone()
        };
        match open(&self.client, &create).await {
            Ok((live, header)) => {
                self.cursor.created(header.revision);
                self.header = header;
                let endpoint = host(&live.origin);
                self.state = WatchState::Live(Box::new(live));
                Ok(Some(WatchItem::Resumed { revision, endpoint }))
            }
            Err(Error::Rejected { code, message }) if is_final(code) => {
                Err(Error::Rejected { code, message })
            }
            Err(error) => {
                tracing::debug!(%error, "cannot resume the watch; retrying");
                self.state = WatchState::Lost(Instant::now() + PAUSE);
                Ok(None)
            }
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("create", &self.create)
            .field("cursor", &self.cursor)
            .finish_non_exhaustive()
    }
}

/// Whether the server rejected the watch itself. After other errors a retry may succeed, because
/// the watch was accepted before.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unauthenticated
    )
}

/// Creates a watch on the first endpoint that accepts it. Also returns the header of the response.
async fn open(
    client: &Client,
    create: &WatchCreateRequest,
) -> Result<(Live, ResponseHeader), Error> {
    let call = |channel: Channel| {
        let create = create.clone();
        async move { open_on(channel, create).await }
    };
    match failover::read(client.pool(), client.limits(), &call).await {
        // etcd responds in the same way to an outdated token.
        Err(Error::Rejected {
            code: Code::PermissionDenied,
            ..
        }) if client.pool().auth().give_up() => {
            failover::read(client.pool(), client.limits(), &call).await
        }
        opened => opened,
    }
}

async fn open_on(
    channel: Channel,
    create: WatchCreateRequest,
) -> Result<(Live, ResponseHeader), Status> {
    let origin = channel.origin.clone();
    let (mut requests, to_send) = mpsc::channel(PROGRESS_REQUESTS_MAX);
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    requests
        .try_send(request)
        .map_err(|_| Status::internal("an empty queue has room"))?;
    let mut service =
        WatchClient::with_origin(channel, origin.clone()).max_decoding_message_size(usize::MAX);
    // With this, a member that loses its leader ends the watch, instead of going silent.
    let mut answers = service
        .watch(with_leader(to_send, true))
        .await?
        .into_inner();
    let created = answers
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the server ended the watch"))?;
    if created.canceled {
        return Err(refusal(&created.cancel_reason));
    }
    let since = Instant::now();
    let live = Live {
        answers,
        requests,
        origin,
        since,
    };
    Ok((live, created.header.unwrap_or_default()))
}

/// Parses the reason for a cancellation. etcd puts the code and the text into one string.
fn refusal(reason: &str) -> Status {
    const CODES: [(&str, Code); 3] = [
        ("PermissionDenied", Code::PermissionDenied),
        ("Unauthenticated", Code::Unauthenticated),
        ("Unavailable", Code::Unavailable),
    ];
    let (name, text) = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|rest| rest.split_once(" desc = "))
        .unwrap_or(("", reason));
    let code = CODES.iter().find(|(known, _)| *known == name);
    let text = if text.is_empty() {
        "the server canceled the watch"
    } else {
        text
    };
    Status::new(code.map_or(Code::InvalidArgument, |(_, code)| *code), text)
}

/// `host:port` of an origin.
fn host(origin: &Uri) -> String {
    origin
        .authority()
        .map_or_else(String::new, |authority| authority.to_string())
}
