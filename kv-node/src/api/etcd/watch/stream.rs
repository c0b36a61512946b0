//! One gRPC stream of watches.
//!
//! Further requests are read only after the responses to earlier ones have been sent. A client that
//! does not read its responses is therefore not served either, and only events in its inbox can
//! queue up.
//!
//! The `Feed` is that inbox: it receives the notifications for all watches of the stream. It
//! identifies a watch by a `WatchKey`, a handle that is unrelated to the watched keys (the
//! `Interest`). `Feed::published` is the latest revision that the node has passed to watches.

use std::{
    collections::{BTreeMap, VecDeque},
    future::pending,
    pin::Pin,
    time::Instant,
};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture};
use kv_core::{AuthError, Error, KeyRange};
use kv_proto::{
    Method,
    etcdserverpb::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion,
    },
    internals::messages,
};
use kv_store::StoreFault;
use tokio::time::{Interval, MissedTickBehavior, interval_at};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Code, Status};

use super::{
    body::ResponseBatch,
    encoding::EncodingProfile,
    from_now,
    responses::{PendingResponse, ResponseSplitter},
};
use crate::{
    api::{
        errors::ApiError,
        metrics::{StreamCall, code_name},
        request::{
            session::Session,
            watch_permit::{AuthChanges, WatchPermit, reject_watch},
        },
    },
    consensus::read_index::ReadBarrierError,
    telemetry::durations::WATCHES as WATCH_DURATIONS,
    watch::{Feed, Filter, Interest, Notification, WatchKey, WatchSpec},
};

/// The watch ID in responses that do not belong to a watch.
const NO_WATCH_ID: i64 = -1;
/// Maximum number of requests that are answered together, if they have arrived together.
const REQUEST_BATCH_MAX: usize = 256;

/// Why a watch is rejected, in etcd's words.
#[derive(Debug, thiserror::Error)]
enum CreateWatchError {
    #[error("{}", format_like_grpc_go(.0))]
    NotAllowed(#[from] ApiError),
    #[error("{}", messages::COMPACTED)]
    NegativeRevision,
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    #[error("{}", messages::TOO_MANY_REQUESTS)]
    TooMany,
}

/// The format of errors inside etcd's responses. Clients compare the whole text.
fn format_like_grpc_go(error: &ApiError) -> String {
    let info = error.info();
    format!(
        "rpc error: code = {} desc = {}",
        code_name(info.code),
        info.message
    )
}

/// A watch as its client knows it.
struct ActiveWatch {
    feed_key: WatchKey,
    permit: WatchPermit,
    /// The first revision that the client has asked for; 0 if it only wants new events.
    start_revision: i64,
    /// The revision in the response that confirmed the watch.
    created_revision: i64,
    splitter: ResponseSplitter,
    progress_notify: bool,
    /// No event has been sent since the last progress report was due.
    is_idle: bool,
    /// The revision of the last event or progress notification that was sent; 0 before the first.
    last_sent_revision: i64,
}

impl ActiveWatch {
    /// Whether the watch may be told that it has all events up to this revision. A client resumes
    /// after the reported revision, so an earlier one, for example from a member that is behind,
    /// would bring it events from before its start.
    fn accepts_progress(&self, revision: i64) -> bool {
        self.start_revision <= revision + 1
    }

    /// The revision at which etcd's client would resume the watch.
    fn resume_revision(&self) -> i64 {
        let first = match self.start_revision {
            0 => self.created_revision,
            start => start,
        };
        first.max(self.last_sent_revision + 1)
    }
}

/// A stream's state.
pub(super) struct WatchStream<R> {
    session: Session,
    requests: R,
    requests_ended: bool,
    feed: Feed,
    /// By watch ID, which is also the `tag` of the notifications in the feed.
    watches: BTreeMap<i64, ActiveWatch>,
    next_watch_id: i64,
    responses: VecDeque<PendingResponse>,
    is_progress_requested: bool,
    /// Ticks when progress reports are due; `None` if no watch wants them.
    progress_ticker: Option<Interval>,
    node_shutdown: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Resolves when the stream has to end because it would miss changes. Without a leader, that
    /// applies only if the client requires one.
    termination: BoxFuture<'static, ApiError>,
    /// Whether the node had already fallen behind when the stream was opened.
    was_node_behind_at_open: bool,
    was_auth_enabled_at_open: bool,
    auth_changes: AuthChanges,
    /// Counts the stream in the gRPC metrics.
    call: StreamCall,
    has_ended: bool,
    /// Why the stream has ended, until that is returned.
    end_status: Option<Status>,
}

/// What a stream waits for.
enum StreamEvent {
    Request(Option<Result<WatchRequest, Status>>),
    Notifications(Result<Vec<Notification>, StoreFault>),
    ProgressDue,
    AuthChanged,
    Terminated(ApiError),
}

impl<R: Stream<Item = Result<WatchRequest, Status>> + Unpin> WatchStream<R> {
    pub(super) fn new(session: Session, requests: R, feed: Feed) -> WatchStream<R> {
        let was_node_behind_at_open = *session
            .node()
            .inner
            .leadership
            .serving()
            .left_behind
            .borrow();

        WatchStream {
            requests,
            requests_ended: false,
            feed,
            watches: BTreeMap::new(),
            next_watch_id: 0,
            responses: VecDeque::new(),
            is_progress_requested: false,
            progress_ticker: None,
            node_shutdown: Box::pin(session.node().shutdown_token().cancelled_owned()),
            termination: session.watch_termination(),
            was_node_behind_at_open,
            was_auth_enabled_at_open: session.node().store().auth(|auth| auth.is_enabled()),
            auth_changes: AuthChanges::new(&session),
            call: StreamCall::new(&session, Method::Watch),
            session,
            has_ended: false,
            end_status: None,
        }
    }

    /// The next responses; `None` after the end.
    pub(super) async fn next(&mut self) -> Option<Result<ResponseBatch, Status>> {
        // Whether these watches were behind the writes. New writes then yield to their delivery.
        let mut is_lagging = false;
        while self.responses.is_empty() && !self.has_ended {
            let event = self.wait_for_event().await;
            let started_at = Instant::now();
            match event {
                StreamEvent::Request(request) => {
                    self.handle_requests(request).await;
                    WATCH_DURATIONS.control.record(started_at.elapsed());
                }
                StreamEvent::Notifications(Ok(notifications)) => {
                    self.recheck_permissions_and_queue(notifications).await;
                    is_lagging = self.feed.is_late();
                    self.answer_progress_request();
                    let event_counts = self.responses.iter().map(|response| response.events.len());
                    WATCH_DURATIONS.record_batch(started_at, event_counts.sum());
                }
                StreamEvent::ProgressDue => {
                    self.report_progress();
                    WATCH_DURATIONS.progress.record(started_at.elapsed());
                }
                StreamEvent::Notifications(Err(fault)) => {
                    self.report_final_progress(|_| true);
                    self.end(ApiError::from(fault).into());
                }
                StreamEvent::AuthChanged => {
                    self.recheck_permissions_and_queue(Vec::new()).await;
                    self.answer_progress_request();
                }
                StreamEvent::Terminated(reason) => self.close(reason).await,
            }
        }

        if self.responses.is_empty() {
            return self.end_status.take().map(Err);
        }
        let responses = std::mem::take(&mut self.responses);
        Some(Ok(ResponseBatch {
            responses,
            is_lagging,
        }))
    }

    /// Ends the stream after its remaining events and progress notifications.
    ///
    /// Programs do not expect notifications that they have not requested: Kubernetes, for example,
    /// passes them on as bookmarks. So a watch gets one only if it would otherwise resume at a
    /// compacted revision.
    ///
    /// A member that has fallen behind may not know the latest compaction, so it notifies all
    /// watches. It does not do so on streams that were opened after it fell behind, because a
    /// client with a single endpoint keeps reconnecting, and would be notified each time.
    async fn close(&mut self, reason: ApiError) {
        // A notification from after the skip would hide that the client has seen lost writes.
        if matches!(reason, ApiError::SkippingRevisions) {
            return self.end(reason.into());
        }

        // `CatchingUp` means that this member has fallen behind its leader.
        let fell_behind = matches!(reason, ApiError::CatchingUp) && !self.was_node_behind_at_open;
        let compacted = self.session.node().store().compacted();

        let notifications = self.take_waiting_notifications();
        self.recheck_permissions_and_queue(notifications).await;
        if self.has_ended {
            return;
        }

        self.report_final_progress(|watch| {
            watch.progress_notify || fell_behind || watch.resume_revision() < compacted
        });
        self.end(reason.into());
    }

    /// Ends the stream with a temporary error, because only a new stream can carry a new token.
    /// etcd's Go client and Quorate's then log in and resume, which they would not do after a
    /// canceled watch. Without credentials, they get a final error when they recreate the watch.
    ///
    /// As in `close`, watches learn where to resume. `withheld` has the events that must not be
    /// sent without a login, so a watch with such events is told to resume at the first of them.
    fn close_for_login(&mut self, mut withheld: Vec<Notification>) {
        let compacted = self.session.node().store().compacted();
        let needs_progress =
            |watch: &ActiveWatch| watch.progress_notify || watch.resume_revision() < compacted;

        withheld.extend(self.take_waiting_notifications());
        for notification in withheld {
            if let Notification::Events { tag, events, .. } = notification
                && let Some(watch) = self.watches.remove(&tag)
                && let Some(first) = events.first()
                && needs_progress(&watch)
                && watch.resume_revision() < first.at.main
            {
                let progress = self.empty_response(tag, first.at.main - 1);
                self.responses.push_back(progress.into());
            }
        }

        self.is_progress_requested = false;
        self.report_final_progress(needs_progress);
        self.end(ApiError::LoginRequired.into());
    }

    fn end(&mut self, status: Status) {
        self.call.end(status.code());
        self.has_ended = true;
        self.end_status = Some(status);
    }

    /// Answers a request for progress, if there is one and the watches have received all their
    /// events.
    fn answer_progress_request(&mut self) {
        let all_watches = None;
        if self.is_progress_requested
            && let Some(revision) = self.feed.progress(all_watches)
        {
            self.is_progress_requested = false;
            // Clients apply the response to all watches of the stream. So, as in etcd, the request
            // gets no response unless every watch accepts this revision as progress.
            if self
                .watches
                .values()
                .all(|watch| watch.accepts_progress(revision))
            {
                self.responses
                    .push_back(self.empty_response(NO_WATCH_ID, revision).into());
                for watch in self.watches.values_mut() {
                    watch.last_sent_revision = revision;
                }
            }
        }
    }

    async fn wait_for_event(&mut self) -> StreamEvent {
        let progress_tick = async {
            match &mut self.progress_ticker {
                Some(ticker) => ticker.tick().await,
                None => pending().await,
            }
        };

        tokio::select! {
            request = self.requests.next(), if !self.requests_ended => StreamEvent::Request(request),
            notification = self.feed.next() => StreamEvent::Notifications(notification),
            _ = progress_tick => StreamEvent::ProgressDue,
            () = self.auth_changes.wait() => StreamEvent::AuthChanged,
            reason = &mut self.termination => StreamEvent::Terminated(reason),
            () = &mut self.node_shutdown => StreamEvent::Terminated(ReadBarrierError::Stopped.into()),
        }
    }

    /// A response without events.
    fn empty_response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(self.session.header(revision)),
            watch_id,
            ..Default::default()
        }
    }

    /// Serves a request and those that have arrived with it, so that their responses share a frame.
    async fn handle_requests(&mut self, first: Option<Result<WatchRequest, Status>>) {
        // The outer `None` means that no request is ready, the inner one that they have ended.
        let mut batch = vec![first];
        while batch.len() < REQUEST_BATCH_MAX
            && matches!(batch.last(), Some(Some(Ok(_))))
            && let Some(next) = self.requests.next().now_or_never()
        {
            batch.push(next);
        }

        if batch.iter().flatten().flatten().any(from_now::is_requested) {
            from_now::wait_for_acknowledged_writes(&self.session).await;
        }

        for request in batch {
            match request {
                Some(Ok(request)) => self.handle_request(request).await,
                Some(Err(status)) => return self.end(status),
                None => self.requests_ended = true,
            }
            if self.has_ended {
                return;
            }
            self.answer_progress_request();

            // Buffered requests are always ready, so a flood would keep other tasks from running.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create_watch(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let no_reason = String::new();
                self.cancel_watch(cancel.watch_id, no_reason)
            }
            Some(RequestUnion::ProgressRequest(_)) => self.is_progress_requested = true,
            // As in etcd, unknown requests are ignored.
            None => {}
        }
    }

    async fn create_watch(&mut self, create: WatchCreateRequest) {
        let response = match self.try_create_watch(create).await {
            Ok((id, revision)) => self.empty_response(id, revision),
            // The token cannot be checked now. Clients retry a stream, but not a canceled watch.
            Err(CreateWatchError::NotAllowed(
                error @ (ApiError::Read(_) | ApiError::NoConnection),
            )) => {
                return self.end(error.into());
            }
            // Authentication was enabled after the stream was opened, so the client has had no
            // chance to send a valid token.
            Err(CreateWatchError::NotAllowed(ApiError::Refused(Error::Auth(
                AuthError::UserEmpty | AuthError::InvalidToken,
            )))) if !self.was_auth_enabled_at_open => return self.close_for_login(Vec::new()),
            Err(error) => WatchResponse {
                canceled: true,
                cancel_reason: error.to_string(),
                ..self.empty_response(NO_WATCH_ID, self.feed.published())
            },
        };

        self.responses
            .push_back(PendingResponse::from(WatchResponse {
                created: true,
                ..response
            }));
    }

    /// Returns the ID of the new watch, and the revision for the response that confirms it.
    async fn try_create_watch(
        &mut self,
        create: WatchCreateRequest,
    ) -> Result<(i64, i64), CreateWatchError> {
        if create.start_revision < 0 {
            return Err(CreateWatchError::NegativeRevision);
        }

        let interest = watched_keys(&create);
        let permit = WatchPermit::authorize(&self.session, &interest).await?;
        if interest.range() == KeyRange::Nothing {
            return Err(CreateWatchError::EmptyRange);
        }
        // The ID 0 asks the server to choose one.
        if self.watches.contains_key(&create.watch_id) && create.watch_id != 0 {
            return Err(CreateWatchError::DuplicateId);
        }

        let id = match create.watch_id {
            0 => self.allocate_watch_id(),
            id => id,
        };
        let spec = WatchSpec {
            interest,
            start_revision: create.start_revision,
            filter: event_filter(&create),
            previous: create.prev_kv,
            tag: id,
        };
        // Watches with the same profile can share their encoded events.
        let profile = EncodingProfile::from_spec(&spec);
        let Ok((feed_key, revision)) = self.feed.add_for_client(spec, self.session.client_id())
        else {
            // Only records the rejection. The response needs this module's error instead.
            reject_watch(&self.session);
            return Err(CreateWatchError::TooMany);
        };

        let fragment_bytes = create.fragment.then(|| self.session.message_bytes_max());
        let watch = ActiveWatch {
            feed_key,
            permit,
            start_revision: create.start_revision,
            created_revision: revision,
            splitter: ResponseSplitter {
                profile,
                fragment_bytes,
            },
            progress_notify: create.progress_notify,
            is_idle: true,
            last_sent_revision: 0,
        };

        if watch.progress_notify && self.progress_ticker.is_none() {
            let period = self.session.node().watch_progress_interval();
            let mut ticker = interval_at(tokio::time::Instant::now() + period, period);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            self.progress_ticker = Some(ticker);
        }

        self.watches.insert(id, watch);
        Ok((id, revision))
    }

    /// As in etcd, IDs count up and skip those that the client has chosen.
    fn allocate_watch_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }

    fn cancel_watch(&mut self, id: i64, cancel_reason: String) {
        // As in etcd, there is no response if the watch does not exist.
        if let Some(watch) = self.watches.remove(&id) {
            self.feed.remove(watch.feed_key);
            self.responses
                .push_back(PendingResponse::from(WatchResponse {
                    canceled: true,
                    cancel_reason,
                    ..self.empty_response(id, self.feed.published())
                }));
        }
    }

    /// Cancels the watches that have lost their permission, and queues the others' notifications.
    async fn recheck_permissions_and_queue(&mut self, notifications: Vec<Notification>) {
        let revision = notifications
            .iter()
            .filter_map(Notification::last_revision)
            .max();
        // Whether users or roles may have changed since the last check, at least up to `revision`.
        if self.auth_changes.changed_before(revision).await {
            let mut denied = Vec::new();
            for (id, watch) in &mut self.watches {
                // A stream can have very many watches.
                tokio::task::coop::consume_budget().await;
                match watch.permit.recheck(&self.session).await {
                    Ok(()) => {}
                    Err(ApiError::LoginRequired) => return self.close_for_login(notifications),
                    Err(error) => denied.push((*id, format_like_grpc_go(&error))),
                }
            }
            for (id, reason) in denied {
                self.cancel_watch(id, reason);
            }
        }

        for notification in notifications {
            self.queue_notification(notification);
        }
    }

    fn queue_notification(&mut self, notification: Notification) {
        match notification {
            Notification::Events {
                tag: id,
                events,
                through: through_revision,
                ..
            } => {
                let Some(watch) = self.watches.get_mut(&id) else {
                    return;
                };
                watch.is_idle = false;
                if let Some(event) = events.last() {
                    watch.last_sent_revision = event.at.main;
                }

                let splitter = &self.watches[&id].splitter;
                let responses = splitter.split_events(events, through_revision, |revision| {
                    self.empty_response(id, revision)
                });
                self.responses.extend(responses);
            }
            Notification::Compacted {
                tag: id, compacted, ..
            } => {
                if self.watches.remove(&id).is_none() {
                    return;
                }
                self.responses
                    .push_back(PendingResponse::from(WatchResponse {
                        canceled: true,
                        compact_revision: compacted,
                        // As in etcd: no revision and no reason. Clients look at
                        // `compact_revision`.
                        ..self.empty_response(id, 0)
                    }));
            }
        }
    }

    /// Takes the notifications that wait in the feed. The feed reports no progress for a watch
    /// until its events have been taken.
    fn take_waiting_notifications(&mut self) -> Vec<Notification> {
        let waiting = self.feed.next().now_or_never();
        waiting.and_then(Result::ok).unwrap_or_default()
    }

    /// Reports progress to the watches that need it before the server ends the stream. etcd's
    /// client resumes at the last revision that it was told, so an idle watch would otherwise
    /// resume at one that may be compacted.
    fn report_final_progress(&mut self, needs_progress: impl Fn(&ActiveWatch) -> bool) {
        for (id, watch) in self
            .watches
            .iter()
            .filter(|(_, watch)| needs_progress(watch))
        {
            // Only progress that advances the resume revision is of any use.
            if let Some(revision) = self.feed.progress(Some(watch.feed_key))
                && watch.resume_revision() <= revision
            {
                self.responses
                    .push_back(self.empty_response(*id, revision).into());
            }
        }
    }

    /// Reports progress to the watches that want it and have had no event for an interval. All
    /// earlier responses have already been sent.
    fn report_progress(&mut self) {
        let mut due = Vec::new();
        for (id, watch) in self
            .watches
            .iter_mut()
            .filter(|(_, watch)| watch.progress_notify)
        {
            let was_idle = std::mem::replace(&mut watch.is_idle, true);
            if was_idle
                && let Some(revision) = self.feed.progress(Some(watch.feed_key))
                && watch.accepts_progress(revision)
            {
                watch.last_sent_revision = revision;
                due.push((*id, revision));
            }
        }

        let responses: Vec<_> = due
            .into_iter()
            .map(|(id, revision)| PendingResponse::from(self.empty_response(id, revision)))
            .collect();
        self.responses.extend(responses);
    }
}

impl<R> Drop for WatchStream<R> {
    fn drop(&mut self) {
        // Count the stream as cancelled by the client, unless the server has ended it.
        if !self.has_ended {
            self.call.end(Code::Cancelled);
        }
    }
}

/// The keys of a watch. As in etcd, an empty key means the smallest key.
fn watched_keys(create: &WatchCreateRequest) -> Interest {
    let key = if create.key.is_empty() {
        bytes::Bytes::from_static(&[0])
    } else {
        create.key.clone()
    };
    Interest {
        key,
        range_end: create.range_end.clone(),
    }
}

/// As in etcd, unknown filters have no effect.
fn event_filter(create: &WatchCreateRequest) -> Filter {
    Filter {
        no_put: create.filters.contains(&FilterType::Noput.into()),
        no_delete: create.filters.contains(&FilterType::Nodelete.into()),
    }
}
