//! Parses the body of a request into one or more messages.

use axum::body::{Body, BodyDataStream};
use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tokio::sync::oneshot;
use tonic::Status;

use super::{
    answer::too_large,
    json::{self, Splitter},
};

/// The messages. They end with the body, or at the first error in it.
pub(super) type Requests = BoxStream<'static, DynamicMessage>;

/// Resolves to an error if the body is invalid; otherwise it never resolves.
pub(super) type BodyFailure = BoxFuture<'static, Status>;

/// Wraps a single message as a request stream.
pub(super) fn one(message: DynamicMessage) -> (Requests, BodyFailure) {
    (
        stream::once(std::future::ready(message)).boxed(),
        std::future::pending().boxed(),
    )
}

/// Size limits for a body that is parsed while it arrives.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// Maximum size of a JSON message.
    pub(super) json_bytes: usize,
    /// Maximum size of an incomplete message that is buffered until more of the body arrives.
    pub(super) incomplete_bytes: usize,
}

/// The first message of a body that need not end after it.
pub(super) async fn first(
    body: Body,
    desc: MessageDescriptor,
    limits: Limits,
) -> Result<DynamicMessage, Status> {
    let message = BodyReader::new(body, desc, limits).next().await?;
    message.ok_or_else(|| Status::cancelled("the request body is incomplete"))
}

/// Parses a body into messages as it arrives.
pub(super) fn stream(
    body: Body,
    desc: MessageDescriptor,
    limits: Limits,
) -> (Requests, BodyFailure) {
    let (report, reported) = oneshot::channel();
    let body_failure = async move {
        match reported.await {
            Ok(status) => status,
            Err(_) => std::future::pending().await,
        }
    };
    let source = BodyReader::new(body, desc, limits);
    (source.messages(report).boxed(), body_failure.boxed())
}

struct BodyReader {
    body: BodyDataStream,
    splitter: Splitter,
    desc: MessageDescriptor,
    limits: Limits,
}

impl BodyReader {
    fn new(body: Body, desc: MessageDescriptor, limits: Limits) -> BodyReader {
        BodyReader {
            body: body.into_data_stream(),
            splitter: Splitter::default(),
            desc,
            limits,
        }
    }

    fn messages(self, report: oneshot::Sender<Status>) -> impl Stream<Item = DynamicMessage> {
        stream::unfold(Some((self, report)), |state| async {
            let (mut source, report) = state?;
            match source.next().await {
                Ok(message) => message.map(|message| (message, Some((source, report)))),
                Err(status) => {
                    // The receiver is gone if the call has ended.
                    let _ = report.send(status);
                    None
                }
            }
        })
    }

    async fn next(&mut self) -> Result<Option<DynamicMessage>, Status> {
        loop {
            if let Some(text) = self.splitter.next() {
                return json::read(self.desc.clone(), &text).map(Some);
            }
            if self.splitter.pending_bytes() > self.limits.incomplete_bytes {
                return Err(too_large());
            }
            match self.body.next().await {
                Some(Ok(bytes)) => self.splitter.push(&bytes),
                Some(Err(_)) => return Err(Status::cancelled("the request body is incomplete")),
                None => {
                    let rest = std::mem::take(&mut self.splitter).rest();
                    return rest
                        .map(|text| json::read(self.desc.clone(), &text))
                        .transpose();
                }
            }
            if self.splitter.pending_bytes() > self.limits.json_bytes {
                return Err(too_large());
            }
        }
    }
}
