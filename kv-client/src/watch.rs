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

use futures_channel::mpsc;
use futures_util::stream::{self, Stream};
use http::Uri;
use kv_proto::etcdserverpb::watch_client::WatchClient;
use kv_proto::etcdserverpb::watch_request::RequestUnion;
use kv_proto::etcdserverpb::{
    RangeRequest, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use kv_proto::mvccpb::Event;
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use crate::call::request_with_leader_check;
use crate::classify::{Failure, FailureKind};
use crate::connection::Channel;
use crate::cursor::{Cursor, RevisionTooLarge};
use crate::failover;
use crate::keys::revision_of;
use crate::{Client, Error};

/// The pause before a watch is created again if the last attempt failed, or ended soon after it
/// began.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A stream that ends sooner than this is not reopened at once.
const STREAM_LIFETIME_MIN: Duration = Duration::from_secs(1);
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
        /// The endpoint and its error.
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
///
/// As in etcd, a watch does not notice a restore that takes the store back to an earlier revision:
/// it waits for the revision at which it was. [`Client::follow`] and
/// [`LiveCopy`](crate::LiveCopy) read the keys again.
pub struct Watch {
    client: Client,
    create_request: WatchCreateRequest,
    /// Tracks the revision to resume from, and joins the fragments of a response.
    cursor: Cursor,
    created_revision: i64,
    /// Whether the server's periodic progress notifications are returned to the application.
    wants_periodic_progress: bool,
    header: ResponseHeader,
    /// Whether the watch has resumed on a server that lacked revisions which it had returned.
    may_be_ahead: bool,
    state: WatchState,
}

enum WatchState {
    Connected(Box<WatchStream>),
    /// The connection was lost.
    Disconnected {
        retry_at: Instant,
    },
    Ended,
}

/// A watch on one server.
struct WatchStream {
    responses: Streaming<WatchResponse>,
    /// Kept open, because the server ends the watch when its requests end.
    requests: mpsc::Sender<WatchRequest>,
    origin: Uri,
    opened_at: Instant,
}

impl Client {
    /// Starts a watch. `watch_id` and `fragment` of the request are ignored. With a
    /// `start_revision` of 0, the watch returns the events after this call.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`]. If the history has been
    /// compacted, the first item reports it.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watch, Error> {
        let wants_periodic_progress = request.progress_notify;
        let create_request = WatchCreateRequest {
            watch_id: 0,
            // Progress moves the place to resume from. Otherwise, a watch on keys that rarely
            // change could not resume once the history since its last event has been compacted.
            progress_notify: true,
            fragment: true,
            ..request
        };

        let mut cursor = Cursor::new(create_request.start_revision);
        let (stream, header) = open_stream(self, &create_request).await?;
        cursor.on_created(header.revision);

        Ok(Watch {
            client: self.clone(),
            create_request,
            cursor,
            created_revision: header.revision,
            wants_periodic_progress,
            header,
            may_be_ahead: false,
            state: WatchState::Connected(Box::new(stream)),
        })
    }
}

impl Watch {
    /// The revision of the store when the watch began.
    pub fn created_revision(&self) -> i64 {
        self.created_revision
    }

    /// The revision from which the watch would resume. All events before it have been returned.
    pub fn next_revision(&self) -> i64 {
        self.cursor.next_revision()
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
            let result = match &mut self.state {
                WatchState::Ended => return None,
                WatchState::Disconnected { retry_at } => {
                    tokio::time::sleep_until(*retry_at).await;
                    self.resume().await
                }
                WatchState::Connected(stream) => {
                    let response = stream.responses.message().await;
                    self.handle_stream_result(response)
                }
            };

            match result {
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
        if let WatchState::Connected(stream) = &mut self.state {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // If the queue is full, a request is already on its way. If it is closed, the stream
            // reports that.
            let _ = stream.requests.try_send(WatchRequest {
                request_union: Some(request),
            });
        }
    }

    /// Whether the store lacks revisions that this watch has returned, as after a restore that did
    /// not skip revisions. Sends a request only after the watch has resumed on a server that lacked
    /// them, which may just have been behind its leader. Cancel-safe.
    pub(crate) async fn is_ahead_of_store(&mut self) -> Result<bool, Error> {
        if !self.may_be_ahead {
            return Ok(false);
        }

        let request = RangeRequest {
            key: self.create_request.key.clone(),
            count_only: true,
            ..Default::default()
        };
        let revision = revision_of(self.client.range(request).await?.header);
        self.may_be_ahead = revision + 1 < self.next_revision();
        Ok(self.may_be_ahead)
    }

    /// Handles a response, or the end of the stream. Returns `None` if there is nothing to report
    /// to the application yet.
    fn handle_stream_result(
        &mut self,
        response: Result<Option<WatchResponse>, Status>,
    ) -> Result<Option<WatchItem>, Error> {
        if let Ok(Some(response)) = &response {
            self.header = response.header.unwrap_or_default();
        }

        match response {
            Ok(Some(response)) if response.canceled => self.handle_cancellation(&response),
            Ok(Some(response)) => self.handle_response(response),
            Ok(None) => self.handle_failure(Failure::from(Status::unavailable(
                "the server ended the watch",
            ))),
            // Only a local error, such as a broken connection, has a source. Its details are of no
            // use to the caller, so they are only logged.
            Err(status) if std::error::Error::source(&status).is_some() => {
                tracing::debug!(%status, "connection lost");
                self.handle_failure(Failure::from(Status::unavailable("connection lost")))
            }
            Err(status) => self.handle_failure(Failure::from(status)),
        }
    }

    fn handle_response(&mut self, response: WatchResponse) -> Result<Option<WatchItem>, Error> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            return Ok(None);
        }

        let is_progress = response.events.is_empty() && !response.fragment;
        if is_progress {
            // Some versions of etcd respond to a progress request (with watch ID -1) before they
            // have sent all older events. Only periodic progress notifications therefore advance
            // the cursor.
            let is_periodic = response.watch_id >= 0;
            if is_periodic {
                self.cursor.on_progress(revision);
                if !self.wants_periodic_progress {
                    return Ok(None);
                }
            }
            return Ok(Some(WatchItem::Progress { revision }));
        }

        let events = self
            .cursor
            .on_response(response)
            .map_err(|RevisionTooLarge| Error::Rejected {
                code: Code::ResourceExhausted,
                message: "the events of one revision are larger than 1 GiB".to_owned(),
            })?;
        if events.is_empty() {
            return Ok(None);
        }
        Ok(Some(WatchItem::Events { events, revision }))
    }

    fn handle_cancellation(
        &mut self,
        response: &WatchResponse,
    ) -> Result<Option<WatchItem>, Error> {
        if response.compact_revision > 0 {
            return Err(Error::Compacted {
                revision: response.compact_revision,
            });
        }
        self.handle_failure(Failure::from(parse_cancel_reason(&response.cancel_reason)))
    }

    /// The connection was lost, or the server ended the watch.
    fn handle_failure(&mut self, failure: Failure) -> Result<Option<WatchItem>, Error> {
        // A rejection ends the watch, unless a new token may help.
        if failure.kind == FailureKind::Rejected
            && !self.client.pool().auth().discard_rejected_token(&failure)
        {
            return Err(Error::Rejected {
                code: failure.code,
                message: failure.message,
            });
        }

        let mut retry_at = Instant::now();
        let mut reason = failure.message;
        if let WatchState::Connected(stream) = &self.state {
            self.client.pool().mark_stream_broken(&stream.origin);
            reason = format!("{}: {reason}", host_and_port(&stream.origin));
            if stream.opened_at.elapsed() < STREAM_LIFETIME_MIN {
                retry_at += RETRY_DELAY;
            }
        }

        self.state = WatchState::Disconnected { retry_at };
        Ok(Some(WatchItem::Interrupted { reason }))
    }

    /// Tries once to resume the watch. Returns `None` if it has to be tried again.
    async fn resume(&mut self) -> Result<Option<WatchItem>, Error> {
        let revision = self.cursor.next_revision();
        let create_request = WatchCreateRequest {
            start_revision: revision,
            ..self.create_request.clone()
        };

        match open_stream(&self.client, &create_request).await {
            Ok((stream, header)) => {
                self.cursor.on_created(header.revision);
                self.header = header;
                self.may_be_ahead |= header.revision + 1 < revision;
                let endpoint = host_and_port(&stream.origin);
                self.state = WatchState::Connected(Box::new(stream));
                Ok(Some(WatchItem::Resumed { revision, endpoint }))
            }
            Err(Error::Rejected { code, message }) if is_permanent_rejection(code) => {
                Err(Error::Rejected { code, message })
            }
            Err(error) => {
                tracing::debug!(%error, "cannot resume the watch; retrying");
                self.state = WatchState::Disconnected {
                    retry_at: Instant::now() + RETRY_DELAY,
                };
                Ok(None)
            }
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("create", &self.create_request)
            .field("cursor", &self.cursor)
            .finish_non_exhaustive()
    }
}

/// Whether the server rejected the watch itself. After other errors a retry may succeed, because
/// the watch was accepted before.
fn is_permanent_rejection(code: Code) -> bool {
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
async fn open_stream(
    client: &Client,
    create_request: &WatchCreateRequest,
) -> Result<(WatchStream, ResponseHeader), Error> {
    let call = |channel: Channel| {
        let create_request = create_request.clone();
        async move { open_stream_on_channel(channel, create_request).await }
    };

    // Creating a watch changes nothing, so it can be retried on other endpoints like a read.
    match failover::read(client.pool(), client.timeouts(), &call).await {
        // etcd also denies permission if the token is outdated, so try once more with a new one.
        // `discard_token` returns whether the client can fetch another.
        Err(Error::Rejected {
            code: Code::PermissionDenied,
            ..
        }) if client.pool().auth().discard_token() => {
            failover::read(client.pool(), client.timeouts(), &call).await
        }
        result => result,
    }
}

async fn open_stream_on_channel(
    channel: Channel,
    create_request: WatchCreateRequest,
) -> Result<(WatchStream, ResponseHeader), Status> {
    let origin = channel.origin.clone();
    let (mut requests, outgoing) = mpsc::channel(PROGRESS_REQUESTS_MAX);
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create_request)),
    };
    requests
        .try_send(request)
        .map_err(|_| Status::internal("an empty queue has room"))?;

    let mut service =
        WatchClient::with_origin(channel, origin.clone()).max_decoding_message_size(usize::MAX);
    // With this, a member that loses its leader ends the watch, instead of going silent.
    let needs_leader = true;
    let mut responses = service
        .watch(request_with_leader_check(outgoing, needs_leader))
        .await?
        .into_inner();

    let created = responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the server ended the watch"))?;
    if created.canceled {
        return Err(parse_cancel_reason(&created.cancel_reason));
    }

    let opened_at = Instant::now();
    let stream = WatchStream {
        responses,
        requests,
        origin,
        opened_at,
    };
    Ok((stream, created.header.unwrap_or_default()))
}

/// Parses the reason for a cancellation. etcd puts the code and the text into one string.
fn parse_cancel_reason(reason: &str) -> Status {
    let (code_name, text) = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|rest| rest.split_once(" desc = "))
        .unwrap_or(("", reason));

    let code = match code_name {
        "PermissionDenied" => Code::PermissionDenied,
        "Unauthenticated" => Code::Unauthenticated,
        "Unavailable" => Code::Unavailable,
        // Any other reason counts as a rejection of the request.
        _ => Code::InvalidArgument,
    };
    let text = if text.is_empty() {
        "the server canceled the watch"
    } else {
        text
    };
    Status::new(code, text)
}

/// `host:port` of an origin.
fn host_and_port(origin: &Uri) -> String {
    origin
        .authority()
        .map_or_else(String::new, |authority| authority.to_string())
}
