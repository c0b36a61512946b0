//! Classifies failed attempts, which decides what can be retried.
//!
//! A write is retried only if it was not sent, or if the server's response excludes that it was executed.
//! Responses that are not listed here count as possibly executed.

use http::StatusCode;
use tonic::{Code, Status};

use crate::connection::{DialError, SendError};

/// What is known about a request after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Not sent or not accepted: there is no connection, or the server is shutting down. Another endpoint may work.
    Unreachable,
    /// Rejected because there is no leader; not executed. Another endpoint or a later attempt may work.
    NoLeader,
    /// Rejected because a queue is full; not executed. A later attempt may work.
    Busy,
    /// Rejected because of its content; not executed. It will be rejected again.
    Rejected,
    /// The server is not a store, so nothing was executed. Another endpoint may be one.
    Foreign,
    /// No response arrived, or the server does not know the outcome. It may have been executed.
    Lost,
    /// The server failed without indicating whether the request was executed.
    Faulty,
}

impl Kind {
    /// Whether the request has certainly changed nothing, so that a write can be retried.
    pub fn is_certainly_not_executed(self) -> bool {
        match self {
            Kind::Unreachable | Kind::NoLeader | Kind::Busy | Kind::Rejected | Kind::Foreign => true,
            Kind::Lost | Kind::Faulty => false,
        }
    }
}

/// A failed attempt.
#[derive(Clone, Debug)]
pub struct Failure {
    /// What it says about the request.
    pub kind: Kind,
    /// The gRPC status.
    pub code: Code,
    /// The server's message, or a description if there is none.
    pub message: String,
}

impl From<DialError> for Failure {
    fn from(error: DialError) -> Failure {
        Failure {
            kind: Kind::Unreachable,
            code: Code::Unavailable,
            message: error.to_string(),
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let source = std::error::Error::source(&status);
        let kind = match source.map(|source| source.downcast_ref::<SendError>()) {
            Some(Some(SendError::NotSent(..) | SendError::Refused(_))) => Kind::Unreachable,
            Some(Some(SendError::NotGrpc(http))) => {
                return Failure {
                    kind: of_http(*http),
                    code: Code::Unimplemented,
                    message: status.message().to_owned(),
                };
            }
            // Any other local error occurs after the request was sent: the response was cut off.
            Some(_) => Kind::Lost,
            None => of_answer(status.code(), status.message()),
        };
        // A node that is catching up says "no leader", which every release retries, and adds the real reason.
        let reason = status.metadata().get("quorate-reason");
        let reason = reason.and_then(|reason| reason.to_str().ok());
        Failure {
            kind,
            code: status.code(),
            message: reason.unwrap_or(status.message()).to_owned(),
        }
    }
}

/// etcd's messages that exclude execution although their code does not, or that another endpoint may answer
/// differently (api/v3/rpctypes/error.go). `etcdserver: leader changed` and `etcdserver: server stopped` are absent,
/// because they can occur after the proposal. The last ones are the balancer's messages for requests that it has not
/// forwarded (`loadbalancer::answer`). For unknown outcomes it uses etcd's messages, which are not in this table.
const NOT_EXECUTED: [(&str, Kind); 11] = [
    ("etcdserver: no leader", Kind::NoLeader),
    ("etcdserver: not leader", Kind::NoLeader),
    ("etcdserver: rpc not supported for learner", Kind::NoLeader),
    ("etcdserver: too many requests", Kind::Busy),
    ("quorate: too many logins at once, try again", Kind::Busy),
    ("etcdserver: unhealthy cluster", Kind::Rejected),
    ("etcdserver: not capable", Kind::Rejected),
    ("etcdserver: corrupt cluster", Kind::Rejected),
    (
        "no storage node could take the request: it was not executed",
        Kind::NoLeader,
    ),
    (
        "no web app could take the request: nothing was changed",
        Kind::Foreign,
    ),
    ("gRPC needs HTTP/2", Kind::Rejected),
];

/// A server can execute a request and then find that the response is too large. grpc-go reports that with a
/// code that otherwise means that the request was rejected.
const ANSWER_TOO_LARGE: &str = "trying to send message larger than max";

/// Classifies a response that is not gRPC by its HTTP status. It may come from a proxy whose server has
/// received the request, unless the status blames the request.
fn of_http(status: StatusCode) -> Kind {
    match status {
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => Kind::Lost,
        StatusCode::REQUEST_TIMEOUT => Kind::Lost,
        _ if status.is_client_error() => Kind::Foreign,
        _ => Kind::Faulty,
    }
}

/// Classifies an error sent by the server itself.
fn of_answer(code: Code, message: &str) -> Kind {
    if let Some((_, kind)) = NOT_EXECUTED.iter().find(|(text, _)| *text == message) {
        return *kind;
    }
    if message.contains(ANSWER_TOO_LARGE) {
        return Kind::Faulty;
    }
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => Kind::Rejected,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Kind::Lost,
        Code::Ok | Code::Unknown | Code::Aborted | Code::Internal | Code::DataLoss => Kind::Faulty,
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::{Failure, Kind};
    use crate::connection::SendError;

    #[test]
    fn what_a_server_answers() {
        use Kind::{Busy, Faulty, Foreign, Lost, NoLeader, Rejected};
        let lost = "etcdserver: request timed out, possibly due to";
        for (code, message, expected) in [
            (Code::Unavailable, "etcdserver: no leader", NoLeader),
            (Code::FailedPrecondition, "etcdserver: not leader", NoLeader),
            (
                Code::Unavailable,
                "etcdserver: rpc not supported for learner",
                NoLeader,
            ),
            (Code::ResourceExhausted, "etcdserver: too many requests", Busy),
            (
                Code::Unavailable,
                "quorate: too many logins at once, try again",
                Busy,
            ),
            (
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
                Rejected,
            ),
            (Code::InvalidArgument, "etcdserver: key is not provided", Rejected),
            (
                Code::InvalidArgument,
                "etcdserver: request is too large",
                Rejected,
            ),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
                Rejected,
            ),
            (Code::NotFound, "etcdserver: requested lease not found", Rejected),
            (Code::Unimplemented, "", Rejected),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max (9 vs. 8)",
                Rejected,
            ),
            (
                Code::ResourceExhausted,
                "grpc: trying to send message larger than max (9 vs. 8)",
                Faulty,
            ),
            (Code::Unavailable, "etcdserver: request timed out", Lost),
            (
                Code::Unavailable,
                &format!("{lost} previous leader failure"),
                Lost,
            ),
            (Code::Unavailable, &format!("{lost} connection lost"), Lost),
            (Code::Unavailable, "etcdserver: leader changed", Lost),
            (Code::Unavailable, "etcdserver: server stopped", Lost),
            (Code::Unavailable, "etcdserver: no leader, or so it seems", Lost),
            (Code::Unavailable, "upstream connect error", Lost),
            (Code::DeadlineExceeded, "context deadline exceeded", Lost),
            (
                Code::Unavailable,
                "no storage node could take the request: it was not executed",
                NoLeader,
            ),
            (
                Code::Unavailable,
                "no web app could take the request: nothing was changed",
                Foreign,
            ),
            (
                Code::Unavailable,
                "the web app did not answer in time: the request may have been executed",
                Lost,
            ),
            (
                Code::Unimplemented,
                "the balancer forwards only HTTP: no protocol upgrades, no CONNECT",
                Rejected,
            ),
            (Code::Internal, "gRPC needs HTTP/2", Rejected),
            (Code::Internal, "oops", Faulty),
            (Code::Unknown, "etcdserver: no", Faulty),
        ] {
            let failure = Failure::from(Status::new(code, message));
            assert_eq!(failure.kind, expected, "{code:?} {message:?}");
            let executed_maybe = matches!(expected, Lost | Faulty);
            assert_eq!(
                failure.kind.is_certainly_not_executed(),
                !executed_maybe,
                "{message:?}"
            );
        }
    }

    #[test]
    fn what_is_not_grpc() {
        for (http, expected) in [
            (404, Kind::Foreign),
            (405, Kind::Foreign),
            (415, Kind::Foreign),
            (408, Kind::Lost),
            (502, Kind::Lost),
            (503, Kind::Lost),
            (504, Kind::Lost),
            (200, Kind::Faulty),
            (500, Kind::Faulty),
        ] {
            let http = http::StatusCode::from_u16(http).unwrap();
            let failure = Failure::from(Status::from_error(Box::new(SendError::NotGrpc(http))));
            assert_eq!(failure.kind, expected, "{http}");
            assert!(failure.message.contains("not a store"), "{}", failure.message);
        }
    }

    #[test]
    fn a_response_that_broke_off_is_lost() {
        let status = Status::from_error(Box::new(std::io::Error::other("reset by peer")));
        assert_eq!(Failure::from(status).kind, Kind::Lost);
    }
}
