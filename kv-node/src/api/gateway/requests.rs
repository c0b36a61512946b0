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
    json::{self, ObjectSplitter},
    responses::message_too_large,
};

/// The messages. They end with the body, or at the first error in it.
pub(super) type RequestStream = BoxStream<'static, DynamicMessage>;

/// Resolves to an error if the body is invalid; otherwise it never resolves.
pub(super) type BodyFailure = BoxFuture<'static, Status>;

/// Wraps a single message as a request stream.
pub(super) fn from_message(message: DynamicMessage) -> (RequestStream, BodyFailure) {
    (
        stream::once(std::future::ready(message)).boxed(),
        std::future::pending().boxed(),
    )
}

/// Size limits for a body that is parsed while it arrives.
#[derive(Clone, Copy)]
pub(super) struct BodyLimits {
    /// Maximum size of a JSON message.
    pub(super) json_bytes_max: usize,
    /// Maximum size of an incomplete message that is buffered until more of the body arrives.
    pub(super) incomplete_bytes_max: usize,
}

/// The first message of a body that need not end after it.
pub(super) async fn read_first_message(
    body: Body,
    descriptor: MessageDescriptor,
    limits: BodyLimits,
) -> Result<DynamicMessage, Status> {
    let message = BodyReader::new(body, descriptor, limits).next().await?;
    message.ok_or_else(|| Status::cancelled("the request body is incomplete"))
}

/// Parses a body into messages as it arrives.
pub(super) fn parse_stream(
    body: Body,
    descriptor: MessageDescriptor,
    limits: BodyLimits,
) -> (RequestStream, BodyFailure) {
    let (error_sender, error_receiver) = oneshot::channel();
    let body_failure = async move {
        match error_receiver.await {
            Ok(status) => status,
            // The sender was dropped, so the body has ended without an error.
            Err(_) => std::future::pending().await,
        }
    };

    let reader = BodyReader::new(body, descriptor, limits);
    (
        reader.into_messages(error_sender).boxed(),
        body_failure.boxed(),
    )
}

struct BodyReader {
    body: BodyDataStream,
    splitter: ObjectSplitter,
    descriptor: MessageDescriptor,
    limits: BodyLimits,
}

impl BodyReader {
    fn new(body: Body, descriptor: MessageDescriptor, limits: BodyLimits) -> BodyReader {
        BodyReader {
            body: body.into_data_stream(),
            splitter: ObjectSplitter::default(),
            descriptor,
            limits,
        }
    }

    fn into_messages(
        self,
        error_sender: oneshot::Sender<Status>,
    ) -> impl Stream<Item = DynamicMessage> {
        stream::unfold(Some((self, error_sender)), |state| async {
            let (mut reader, error_sender) = state?;
            match reader.next().await {
                Ok(message) => message.map(|message| (message, Some((reader, error_sender)))),
                Err(status) => {
                    // The receiver is gone if the call has ended.
                    let _ = error_sender.send(status);
                    None
                }
            }
        })
    }

    /// The next message; `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<DynamicMessage>, Status> {
        loop {
            if let Some(text) = self.splitter.next() {
                return json::read(self.descriptor.clone(), &text).map(Some);
            }
            if self.splitter.pending_bytes() > self.limits.incomplete_bytes_max {
                return Err(message_too_large());
            }

            match self.body.next().await {
                Some(Ok(bytes)) => self.splitter.push(&bytes),
                Some(Err(_)) => return Err(Status::cancelled("the request body is incomplete")),
                None => {
                    // Parse an unfinished object too, so that the client gets the parser's error.
                    let rest = std::mem::take(&mut self.splitter).into_remainder();
                    return rest
                        .map(|text| json::read(self.descriptor.clone(), &text))
                        .transpose();
                }
            }
            if self.splitter.pending_bytes() > self.limits.json_bytes_max {
                return Err(message_too_large());
            }
        }
    }
}
