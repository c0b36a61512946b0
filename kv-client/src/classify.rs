//! Classifies failed attempts, which decides what can be retried.
//!
//! A write is retried only if it was not sent, or if the server's response excludes that it was
//! executed. Nodes and balancers state the outcome in the metadata. Errors of etcd and of releases
//! up to 0.1.4 count as possibly executed, unless their code or message is listed here.

use http::StatusCode;
use kv_proto::internals::{ErrorCode, NOT_EXECUTED, OUTCOME_HEADER, messages};
use tonic::{Code, Status};

use crate::connection::{DialError, SendError};

/// What is known about a request after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Not sent or not accepted: there is no connection, or the server is shutting down. Another
    /// endpoint may work.
    Unreachable,
    /// Rejected because there is no leader; not executed. Another endpoint or a later attempt may
    /// work.
    NoLeader,
    /// Rejected because a queue is full; not executed. A later attempt may work.
    Busy,
    /// The server has timed out or is stopping, and states that the request was not executed.
    /// Another endpoint or a later attempt may work.
    Unavailable,
    /// Rejected because of its content; not executed. It will be rejected again.
    Rejected,
    /// The server is not a working store, and nothing was executed. Another endpoint may be one.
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
            Kind::Unreachable
            | Kind::NoLeader
            | Kind::Busy
            | Kind::Unavailable
            | Kind::Rejected
            | Kind::Foreign => true,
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
            // h2 exposes the reason in a GOAWAY frame only as a part of its own message.
            Some(Some(SendError::Refused(_)))
                if status.message().contains(messages::TOO_MANY_CONNECTIONS) =>
            {
                return Failure {
                    kind: Kind::Unreachable,
                    code: Code::Unavailable,
                    message: messages::TOO_MANY_CONNECTIONS.to_owned(),
                };
            }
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
            None => classify_response(&status),
        };
        // A node that is catching up says "no leader", which every release retries, and adds the
        // real reason.
        let reason = status.metadata().get("quorate-reason");
        let reason = reason.and_then(|reason| reason.to_str().ok());
        Failure {
            kind,
            code: status.code(),
            message: reason.unwrap_or(status.message()).to_owned(),
        }
    }
}

/// Classifies a response that is not gRPC by its HTTP status. It may come from a proxy whose server
/// has received the request, unless the status blames the request.
fn of_http(status: StatusCode) -> Kind {
    match status {
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            Kind::Lost
        }
        StatusCode::REQUEST_TIMEOUT => Kind::Lost,
        _ if status.is_client_error() => Kind::Foreign,
        _ => Kind::Faulty,
    }
}

/// Classifies an error sent by the server itself.
fn classify_response(status: &Status) -> Kind {
    let by_error = ErrorCode::from_status(status).and_then(classify_refusal);
    let by_code = classify_grpc_code(status.code());

    match status.metadata().get(OUTCOME_HEADER) {
        Some(outcome) if outcome == NOT_EXECUTED => by_error.unwrap_or(match by_code {
            Kind::Lost => Kind::Unavailable,
            // Another node may be able to serve the request.
            Kind::Faulty if status.code() == Code::Internal => Kind::Foreign,
            _ => Kind::Rejected,
        }),
        Some(_) if by_code == Kind::Lost => Kind::Lost,
        Some(_) => Kind::Faulty,
        // grpc-go reports this after it has executed the request, with the code of a rejection.
        None if status.message().contains(messages::RESPONSE_TOO_LARGE) => Kind::Faulty,
        None => by_error.unwrap_or(by_code),
    }
}

/// Classifies the errors that exclude execution although their gRPC code does not, or that another
/// endpoint may not return. etcd's `leader changed` and `server stopped` are not among them,
/// because they can occur after the proposal.
fn classify_refusal(error: ErrorCode) -> Option<Kind> {
    match error {
        ErrorCode::NoLeader
        | ErrorCode::NotLeader
        | ErrorCode::NotForLearners
        | ErrorCode::CatchingUp
        | ErrorCode::NoBackend => Some(Kind::NoLeader),
        ErrorCode::TooManyRequests | ErrorCode::TooManyLogins => Some(Kind::Busy),
        ErrorCode::Unhealthy
        | ErrorCode::NotCapable
        | ErrorCode::Corrupt
        | ErrorCode::UnsupportedProtocol => Some(Kind::Rejected),
        ErrorCode::NoWebApp => Some(Kind::Foreign),
        _ => None,
    }
}

fn classify_grpc_code(code: Code) -> Kind {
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
            (
                Code::ResourceExhausted,
                "etcdserver: too many requests",
                Busy,
            ),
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
            (
                Code::InvalidArgument,
                "etcdserver: key is not provided",
                Rejected,
            ),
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
            (
                Code::NotFound,
                "etcdserver: requested lease not found",
                Rejected,
            ),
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
            (
                Code::Unavailable,
                "etcdserver: no leader, or so it seems",
                Lost,
            ),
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
            assert!(
                failure.message.contains("not a store"),
                "{}",
                failure.message
            );
        }
    }

    #[test]
    fn a_response_that_broke_off_is_lost() {
        let status = Status::from_error(Box::new(std::io::Error::other("reset by peer")));
        assert_eq!(Failure::from(status).kind, Kind::Lost);
    }

    #[test]
    fn metadata_takes_precedence_over_the_message() {
        let no_leader = "etcdserver: no leader";
        for (code, message, name, outcome, expected) in [
            (
                Code::Unavailable,
                "reworded",
                "no_leader",
                "not-executed",
                Kind::NoLeader,
            ),
            (
                Code::Unavailable,
                no_leader,
                "no_leader",
                "unknown",
                Kind::Lost,
            ),
            (
                Code::Unavailable,
                no_leader,
                "no_leader",
                "new-outcome",
                Kind::Lost,
            ),
            (
                Code::Unavailable,
                "",
                "stopped",
                "not-executed",
                Kind::Unavailable,
            ),
            (
                Code::Unknown,
                "",
                "new_error",
                "not-executed",
                Kind::Rejected,
            ),
            (
                Code::Internal,
                "",
                "store_failed",
                "not-executed",
                Kind::Foreign,
            ),
            (
                Code::ResourceExhausted,
                "",
                "response_too_large",
                "unknown",
                Kind::Faulty,
            ),
        ] {
            let mut status = Status::new(code, message);
            status
                .metadata_mut()
                .insert("quorate-error", name.parse().unwrap());
            status
                .metadata_mut()
                .insert("quorate-outcome", outcome.parse().unwrap());
            assert_eq!(Failure::from(status).kind, expected, "{name} {outcome}");
        }
    }
}
