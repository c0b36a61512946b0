//! The bodies of requests.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tonic::{Status, body::Body};

/// Wraps a body so that it reports its end together with the last frame.
///
/// tonic's body reports its end only when it is polled for another frame. hyper then ends the
/// request with an empty frame, usually in a separate packet. This would be a third packet for
/// every call, and would wake the server once more before it can begin.
pub fn ends_with_its_last_frame(body: Body) -> Body {
    Body::new(ReadAheadBody {
        body,
        next_frame: None,
        has_ended: false,
    })
}

/// Reads one frame ahead.
struct ReadAheadBody {
    body: Body,
    next_frame: Option<Result<Frame<Bytes>, Status>>,
    has_ended: bool,
}

impl ReadAheadBody {
    fn poll_inner(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        // A body that has failed is not polled again.
        self.has_ended = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }
}

impl http_body::Body for ReadAheadBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match self.next_frame.take() {
            Some(frame) => Some(frame),
            None => ready!(self.poll_inner(cx)),
        };

        if let Poll::Ready(next) = self.poll_inner(cx) {
            self.next_frame = next;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.next_frame.is_none() && (self.has_ended || self.body.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Frames that come one at a time; `None` is a pause.
    struct ScriptedBody(Vec<Option<Result<&'static str, Status>>>);

    impl http_body::Body for ScriptedBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            if self.0.is_empty() {
                return Poll::Ready(None);
            }
            match self.0.remove(0) {
                Some(frame) => Poll::Ready(Some(frame.map(|text| Frame::data(text.into())))),
                None => Poll::Pending,
            }
        }
    }

    /// The frames that are read from a body. A dot follows a frame if the body then reports its
    /// end.
    fn read_frames(frames: Vec<Option<Result<&'static str, Status>>>) -> Vec<String> {
        let mut body = ends_with_its_last_frame(Body::new(ScriptedBody(frames)));
        let mut cx = Context::from_waker(std::task::Waker::noop());

        let mut output = Vec::new();
        loop {
            let text = match Pin::new(&mut body).poll_frame(&mut cx) {
                Poll::Pending => "…".to_owned(),
                Poll::Ready(None) => return output,
                Poll::Ready(Some(Err(status))) => status.message().to_owned(),
                Poll::Ready(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    String::from_utf8_lossy(&data).into_owned()
                }
            };
            let end = if body.is_end_stream() { "." } else { "" };
            output.push(format!("{text}{end}"));
        }
    }

    #[test]
    fn end_is_reported_with_the_last_frame_unless_the_body_is_pending() {
        assert_eq!(read_frames(vec![]), Vec::<String>::new());
        assert_eq!(read_frames(vec![Some(Ok("one"))]), ["one."]);
        assert_eq!(
            read_frames(vec![Some(Ok("one")), Some(Ok("two"))]),
            ["one", "two."]
        );
        assert_eq!(read_frames(vec![None, Some(Ok("one"))]), ["…", "one."]);
        assert_eq!(
            read_frames(vec![Some(Ok("one")), None, Some(Ok("two"))]),
            ["one", "two."]
        );
        assert_eq!(read_frames(vec![Some(Ok("one")), None]), ["one"]);
    }

    #[test]
    fn error_follows_earlier_frames_and_ends_the_body() {
        let error_frame = || Some(Err(Status::aborted("broken")));
        assert_eq!(read_frames(vec![error_frame()]), ["broken."]);
        assert_eq!(
            read_frames(vec![Some(Ok("one")), error_frame(), Some(Ok("two"))]),
            ["one", "broken."]
        );
    }
}
