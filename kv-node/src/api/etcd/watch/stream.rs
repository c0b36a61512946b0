//! One gRPC stream of watches.
//!
//! Further requests are read only after the responses to earlier ones have been sent. A client that
//! does not read its responses is therefore not served either, and only events in its inbox can
//! queue up.

use std::{
    collections::{BTreeMap, VecDeque},
    future::pending,
    pin::Pin,
    time::Instant,
};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture};
use kv_core::KeyRange;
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
    body::Batch,
    encoding::View,
    responses::{Answer, Answering},
};
use crate::{
    api::{
        errors::ApiError,
        metrics::{StreamCall, code_name},
        request::session::Session,
    },
    consensus::read_index::ReadBarrierError,
    telemetry::durations::WATCHES,
    watch::{Feed, Filter, Interest, Notification, WatchKey, WatchSpec},
};

/// The watch ID in responses that do not belong to a watch.
const NO_WATCH: i64 = -1;
/// Maximum number of requests that are answered together, if they have arrived together.
const REQUESTS_AT_ONCE: usize = 256;

/// Why a watch is rejected, in etcd's words.
#[derive(Debug, thiserror::Error)]
enum CreateWatchError {
    #[error("{}", in_gos_words(.0))]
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
fn in_gos_words(error: &ApiError) -> String {
    let row = error.row();
    format!(
        "rpc error: code = {} desc = {}",
        code_name(row.code),
        row.message
    )
}

/// A watch as its client knows it.
struct Served {
    key: WatchKey,
    start_revision: i64,
    /// The revision in the response that confirmed the watch.
    created_revision: i64,
    answering: Answering,
    progress_notify: bool,
    /// No event has been sent since the last progress report was due.
    is_quiet: bool,
    /// The revision of the last event or progress notification that was sent; 0 before the first.
    last_sent: i64,
}

impl Served {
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
        first.max(self.last_sent + 1)
    }
}

/// A stream's state.
pub(super) struct WatchStream<R> {
    session: Session,
    requests: R,
    requests_ended: bool,
    feed: Feed,
    watches: BTreeMap<i64, Served>,
    next_id: i64,
    answers: VecDeque<Answer>,
    progress_asked: bool,
    /// Ticks when progress reports are due; `None` if no watch wants them.
    reports: Option<Interval>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Resolves when the stream has to end because it would miss changes. Without a leader, that
    /// applies only if the client requires one.
    cut_off: BoxFuture<'static, ApiError>,
    /// Whether the node had already fallen behind when the stream was opened.
    opened_behind: bool,
    call: StreamCall,
    ended: bool,
    /// Why the stream has ended, until that is returned.
    end: Option<Status>,
}

/// What a stream waits for.
enum Happened {
    Request(Option<Result<WatchRequest, Status>>),
    Notified(Result<Vec<Notification>, StoreFault>),
    ReportDue,
    Ending(ApiError),
}

impl<R: Stream<Item = Result<WatchRequest, Status>> + Unpin> WatchStream<R> {
    pub(super) fn new(session: Session, requests: R, feed: Feed) -> WatchStream<R> {
        let opened_behind = *session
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
            next_id: 0,
            answers: VecDeque::new(),
            progress_asked: false,
            reports: None,
            stop: Box::pin(session.node().stopping().cancelled_owned()),
            cut_off: session.watch_end(),
            opened_behind,
            call: StreamCall::new(&session, Method::Watch),
            session,
            ended: false,
            end: None,
        }
    }

    /// The next responses; `None` after the end.
    pub(super) async fn next(&mut self) -> Option<Result<Batch, Status>> {
        let mut is_late = false;
        while self.answers.is_empty() && !self.ended {
            let happened = self.wait().await;
            let began = Instant::now();
            match happened {
                Happened::Request(request) => {
                    self.take_requests(request).await;
                    WATCHES.control.record(began.elapsed());
                }
                Happened::Notified(Ok(notifications)) => {
                    for notification in notifications {
                        self.queue_notification(notification);
                    }
                    is_late = self.feed.is_late();
                    self.answer_progress_request();
                    let events = self.answers.iter().map(|answer| answer.events.len());
                    WATCHES.delivered(began, events.sum());
                }
                Happened::ReportDue => {
                    self.report_progress();
                    WATCHES.progress.record(began.elapsed());
                }
                Happened::Notified(Err(fault)) => {
                    self.report_final_progress(|_| true);
                    self.end(ApiError::from(fault).into());
                }
                Happened::Ending(why) => self.close(why),
            }
        }
        if self.answers.is_empty() {
            return self.end.take().map(Err);
        }
        let answers = std::mem::take(&mut self.answers);
        Some(Ok(Batch { answers, is_late }))
    }

    /// Ends the stream after its remaining events and progress notifications.
    ///
    /// Programs do not expect notifications that they have not requested: Kubernetes, for example,
    /// passes them on as bookmarks. So a watch gets one only if it could not be resumed otherwise.
    /// A member that has fallen behind may not know the latest compaction. Such a member notifies
    /// only its existing streams, because a client with a single endpoint reconnects again and
    /// again.
    fn close(&mut self, why: ApiError) {
        let fell_behind = matches!(why, ApiError::CatchingUp) && !self.opened_behind;
        let compacted = self.session.node().store().compacted();
        self.queue_waiting_notifications();
        self.report_final_progress(|served| {
            served.progress_notify || fell_behind || served.resume_revision() < compacted
        });
        self.end(why.into());
    }

    fn end(&mut self, status: Status) {
        self.call.end(status.code());
        self.ended = true;
        self.end = Some(status);
    }

    /// Answers a request for progress, if there is one and the watches have received all their
    /// events.
    fn answer_progress_request(&mut self) {
        if self.progress_asked
            && let Some(revision) = self.feed.progress(None)
        {
            self.progress_asked = false;
            // As in etcd, the request is dropped otherwise: clients apply the response to all
            // watches of the stream.
            if self
                .watches
                .values()
                .all(|served| served.accepts_progress(revision))
            {
                self.answers
                    .push_back(self.blank(NO_WATCH, revision).into());
                for served in self.watches.values_mut() {
                    served.last_sent = revision;
                }
            }
        }
    }

    async fn wait(&mut self) -> Happened {
        let report = async {
            match &mut self.reports {
                Some(reports) => reports.tick().await,
                None => pending().await,
            }
        };
        tokio::select! {
            request = self.requests.next(), if !self.requests_ended => Happened::Request(request),
            notification = self.feed.next() => Happened::Notified(notification),
            _ = report => Happened::ReportDue,
            why = &mut self.cut_off => Happened::Ending(why),
            () = &mut self.stop => Happened::Ending(ReadBarrierError::Stopped.into()),
        }
    }

    /// A response without events.
    fn blank(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(self.session.header(revision)),
            watch_id,
            ..Default::default()
        }
    }

    /// Serves a request and those that have arrived with it, so that their responses share a frame.
    async fn take_requests(&mut self, first: Option<Result<WatchRequest, Status>>) {
        let mut first = Some(first);
        for _ in 0..REQUESTS_AT_ONCE {
            match first.take().or_else(|| self.requests.next().now_or_never()) {
                Some(Some(Ok(request))) => self.take_request(request).await,
                Some(Some(Err(broken))) => return self.end(broken),
                Some(None) => {
                    self.requests_ended = true;
                    return;
                }
                None => return,
            }
            self.answer_progress_request();
        }
    }

    async fn take_request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.progress_asked = true,
            // As in etcd, unknown requests are ignored.
            None => {}
        }
    }

    async fn create(&mut self, create: WatchCreateRequest) {
        let answer = match self.try_create(create).await {
            Ok((id, revision)) => self.blank(id, revision),
            // The token cannot be checked now. Clients retry a stream, but not a canceled watch.
            Err(CreateWatchError::NotAllowed(
                error @ (ApiError::Read(_) | ApiError::NoConnection),
            )) => {
                return self.end(error.into());
            }
            Err(refusal) => WatchResponse {
                canceled: true,
                cancel_reason: refusal.to_string(),
                ..self.blank(NO_WATCH, self.feed.published())
            },
        };
        self.answers.push_back(Answer::from(WatchResponse {
            created: true,
            ..answer
        }));
    }

    async fn try_create(
        &mut self,
        create: WatchCreateRequest,
    ) -> Result<(i64, i64), CreateWatchError> {
        if create.start_revision < 0 {
            return Err(CreateWatchError::NegativeRevision);
        }
        let interest = interest(&create);
        self.session
            .allow(kv_core::Request::Read(interest.range()))
            .await?;
        if interest.range() == KeyRange::Nothing {
            return Err(CreateWatchError::EmptyRange);
        }
        if self.watches.contains_key(&create.watch_id) && create.watch_id != 0 {
            return Err(CreateWatchError::DuplicateId);
        }
        let id = match create.watch_id {
            0 => self.free_id(),
            id => id,
        };
        let spec = WatchSpec {
            interest,
            start_revision: create.start_revision,
            filter: filter(&create),
            previous: create.prev_kv,
            tag: id,
        };
        let view = View::of(&spec);
        let (key, revision) = self.feed.add(spec).map_err(|_| CreateWatchError::TooMany)?;
        let fragment_bytes = create.fragment.then(|| self.session.message_bytes_max());
        let served = Served {
            key,
            start_revision: create.start_revision,
            created_revision: revision,
            answering: Answering {
                view,
                fragment_bytes,
            },
            progress_notify: create.progress_notify,
            is_quiet: true,
            last_sent: 0,
        };
        if served.progress_notify && self.reports.is_none() {
            let period = self.session.node().watch_progress_interval();
            let mut reports = interval_at(tokio::time::Instant::now() + period, period);
            reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
            self.reports = Some(reports);
        }
        self.watches.insert(id, served);
        Ok((id, revision))
    }

    /// As in etcd, IDs count up and skip those that the client has chosen.
    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn cancel(&mut self, id: i64) {
        // As in etcd, there is no response if the watch does not exist.
        if let Some(served) = self.watches.remove(&id) {
            self.feed.remove(served.key);
            self.answers.push_back(Answer::from(WatchResponse {
                canceled: true,
                ..self.blank(id, self.feed.published())
            }));
        }
    }

    fn queue_notification(&mut self, notification: Notification) {
        match notification {
            Notification::Events {
                tag: id,
                events,
                through,
                ..
            } => {
                let Some(served) = self.watches.get_mut(&id) else {
                    return;
                };
                served.is_quiet = false;
                served.last_sent = events
                    .last()
                    .map_or(served.last_sent, |event| event.at.main);
                let answering = &self.watches[&id].answering;
                let answers =
                    answering.answers(events, through, |revision| self.blank(id, revision));
                self.answers.extend(answers);
            }
            Notification::Compacted {
                tag: id, compacted, ..
            } => {
                self.watches.remove(&id);
                self.answers.push_back(Answer::from(WatchResponse {
                    canceled: true,
                    compact_revision: compacted,
                    // As in etcd: no revision and no reason. Clients look at `compact_revision`.
                    ..self.blank(id, 0)
                }));
            }
        }
    }

    /// Takes the events that wait in the feed, because no watch has progress to report until then.
    fn queue_waiting_notifications(&mut self) {
        if let Some(Ok(notifications)) = self.feed.next().now_or_never() {
            for notification in notifications {
                self.queue_notification(notification);
            }
        }
    }

    /// Reports progress to the watches that need it before the server ends the stream. etcd's
    /// client resumes at the last revision that it was told, so an idle watch would otherwise
    /// resume at one that may be compacted.
    fn report_final_progress(&mut self, needs_it: impl Fn(&Served) -> bool) {
        for (id, served) in self.watches.iter().filter(|(_, served)| needs_it(served)) {
            // Only progress that advances the resume revision is of any use.
            if let Some(revision) = self.feed.progress(Some(served.key))
                && served.resume_revision() <= revision
            {
                self.answers.push_back(self.blank(*id, revision).into());
            }
        }
    }

    /// Reports progress to the watches that want it and have had no event for an interval. All
    /// earlier responses have already been sent.
    fn report_progress(&mut self) {
        let mut due = Vec::new();
        for (id, served) in self
            .watches
            .iter_mut()
            .filter(|(_, served)| served.progress_notify)
        {
            if std::mem::replace(&mut served.is_quiet, true)
                && let Some(revision) = self.feed.progress(Some(served.key))
                && served.accepts_progress(revision)
            {
                served.last_sent = revision;
                due.push((*id, revision));
            }
        }
        let answers: Vec<_> = due
            .into_iter()
            .map(|(id, revision)| Answer::from(self.blank(id, revision)))
            .collect();
        self.answers.extend(answers);
    }
}

impl<R> Drop for WatchStream<R> {
    fn drop(&mut self) {
        // Count the stream as cancelled by the client, unless the server has ended it.
        if !self.ended {
            self.call.end(Code::Cancelled);
        }
    }
}

/// The keys of a watch. As in etcd, an empty key means the smallest key.
fn interest(create: &WatchCreateRequest) -> Interest {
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
fn filter(create: &WatchCreateRequest) -> Filter {
    Filter {
        no_put: create.filters.contains(&FilterType::Noput.into()),
        no_delete: create.filters.contains(&FilterType::Nodelete.into()),
    }
}
