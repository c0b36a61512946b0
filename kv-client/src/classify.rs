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
pub enum FailureKind {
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
    NotAStore,
    /// No response arrived, or the server does not know the outcome. It may have been executed.
    ResponseLost,
    /// The server failed without indicating whether the request was executed.
    ServerError,
}

impl FailureKind {
    /// Whether the request has certainly changed nothing, so that a write can be retried.
    pub fn is_certainly_not_executed(self) -> bool {
        match self {
            FailureKind::Unreachable
            | FailureKind::NoLeader
            | FailureKind::Busy
            | FailureKind::Unavailable
            | FailureKind::Rejected
            | FailureKind::NotAStore => true,
            FailureKind::ResponseLost | FailureKind::ServerError => false,
        }
    }
}

/// A failed attempt.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Whether the request may have been executed, and whether a retry can help.
    pub kind: FailureKind,
    /// The gRPC status.
    pub code: Code,
    /// The server's message, or a description if there is none.
    pub message: String,
}

impl From<DialError> for Failure {
    fn from(error: DialError) -> Failure {
        Failure {
            kind: FailureKind::Unreachable,
            code: Code::Unavailable,
            message: error.to_string(),
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        // Only a status that was created in this process has a source.
        let source = std::error::Error::source(&status);
        let is_local_error = source.is_some();
        let send_error = source.and_then(|source| source.downcast_ref::<SendError>());
        let kind = match send_error {
            // h2 exposes the reason in a GOAWAY frame only as a part of its own message.
            Some(SendError::Refused(_))
                if status.message().contains(messages::TOO_MANY_CONNECTIONS) =>
            {
                return Failure {
                    kind: FailureKind::Unreachable,
                    code: Code::Unavailable,
                    message: messages::TOO_MANY_CONNECTIONS.to_owned(),
                };
            }
            Some(SendError::NotSent(..) | SendError::Refused(_)) => FailureKind::Unreachable,
            Some(SendError::NotGrpc(http_status)) => {
                return Failure {
                    kind: classify_http_status(*http_status),
                    code: Code::Unimplemented,
                    message: status.message().to_owned(),
                };
            }
            // Any other local error occurs after the request was sent: the response was cut off.
            _ if is_local_error => FailureKind::ResponseLost,
            _ => classify_response(&status),
        };

        // A node that is catching up responds with "no leader", because clients of all releases
        // retry that error. It puts the real reason in the metadata.
        let reason = status.metadata().get("quorate-reason");
        let reason = reason.and_then(|reason| reason.to_str().ok());
        Failure {
            kind,
            code: status.code(),
            message: reason.unwrap_or(status.message()).to_owned(),
        }
    }
}

/// Classifies a response that is not gRPC by its HTTP status. It may come from a proxy that has
/// forwarded the request, so only a 4xx status other than 408 rules out execution.
fn classify_http_status(status: StatusCode) -> FailureKind {
    match status {
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            FailureKind::ResponseLost
        }
        StatusCode::REQUEST_TIMEOUT => FailureKind::ResponseLost,
        _ if status.is_client_error() => FailureKind::NotAStore,
        _ => FailureKind::ServerError,
    }
}

/// Classifies an error sent by the server itself.
fn classify_response(status: &Status) -> FailureKind {
    let kind_by_error_code = ErrorCode::from_status(status).and_then(classify_error_code);
    let kind_by_grpc_code = classify_grpc_code(status.code());

    match status.metadata().get(OUTCOME_HEADER) {
        // The request was not executed, so the error only decides whether a retry can help.
        Some(outcome) if outcome == NOT_EXECUTED => {
            kind_by_error_code.unwrap_or(match kind_by_grpc_code {
                FailureKind::ResponseLost => FailureKind::Unavailable,
                // This node has failed internally, but another one may serve the request.
                FailureKind::ServerError if status.code() == Code::Internal => {
                    FailureKind::NotAStore
                }
                _ => FailureKind::Rejected,
            })
        }
        // With any other stated outcome, the request may have been executed, whatever the error.
        Some(_) if kind_by_grpc_code == FailureKind::ResponseLost => FailureKind::ResponseLost,
        Some(_) => FailureKind::ServerError,
        // etcd reports an oversized response after it has executed the request, although the gRPC
        // code is that of a rejection.
        None if status.message().contains(messages::RESPONSE_TOO_LARGE) => FailureKind::ServerError,
        None => kind_by_error_code.unwrap_or(kind_by_grpc_code),
    }
}

/// Classifies the errors for which the gRPC code alone would give the wrong kind. All of them prove
/// that the request was not executed. etcd's `leader changed` and `server stopped` are not listed,
/// because they can occur after the proposal.
fn classify_error_code(error: ErrorCode) -> Option<FailureKind> {
    match error {
        // `NoBackend` comes from a balancer that found no node to take the request.
        ErrorCode::NoLeader
        | ErrorCode::NotLeader
        | ErrorCode::NotForLearners
        | ErrorCode::CatchingUp
        | ErrorCode::NoBackend => Some(FailureKind::NoLeader),
        ErrorCode::TooManyRequests | ErrorCode::TooManyLogins => Some(FailureKind::Busy),
        ErrorCode::Unhealthy
        | ErrorCode::NotCapable
        | ErrorCode::Corrupt
        | ErrorCode::UnsupportedProtocol => Some(FailureKind::Rejected),
        // A balancer has routed the request to the web app instead of the store.
        ErrorCode::NoWebApp => Some(FailureKind::NotAStore),
        _ => None,
    }
}

fn classify_grpc_code(code: Code) -> FailureKind {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => FailureKind::Rejected,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => FailureKind::ResponseLost,
        Code::Ok | Code::Unknown | Code::Aborted | Code::Internal | Code::DataLoss => {
            FailureKind::ServerError
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::{Failure, FailureKind};
    use crate::connection::SendError;

    #[test]
    fn server_errors_are_classified_by_code_and_message() {
        use FailureKind::{Busy, NoLeader, NotAStore, Rejected, ResponseLost, ServerError};
        let timed_out = "etcdserver: request timed out, possibly due to";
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
                ServerError,
            ),
            (
                Code::Unavailable,
                "etcdserver: request timed out",
                ResponseLost,
            ),
            (
                Code::Unavailable,
                &format!("{timed_out} previous leader failure"),
                ResponseLost,
            ),
            (
                Code::Unavailable,
                &format!("{timed_out} connection lost"),
                ResponseLost,
            ),
            (
                Code::Unavailable,
                "etcdserver: leader changed",
                ResponseLost,
            ),
            (
                Code::Unavailable,
                "etcdserver: server stopped",
                ResponseLost,
            ),
            (
                Code::Unavailable,
                "etcdserver: no leader, or so it seems",
                ResponseLost,
            ),
            (Code::Unavailable, "upstream connect error", ResponseLost),
            (
                Code::DeadlineExceeded,
                "context deadline exceeded",
                ResponseLost,
            ),
            (
                Code::Unavailable,
                "no storage node could take the request: it was not executed",
                NoLeader,
            ),
            (
                Code::Unavailable,
                "no web app could take the request: nothing was changed",
                NotAStore,
            ),
            (
                Code::Unavailable,
                "the web app did not answer in time: the request may have been executed",
                ResponseLost,
            ),
            (
                Code::Unimplemented,
                "the balancer forwards only HTTP: no protocol upgrades, no CONNECT",
                Rejected,
            ),
            (Code::Internal, "gRPC needs HTTP/2", Rejected),
            (Code::Internal, "oops", ServerError),
            (Code::Unknown, "etcdserver: no", ServerError),
        ] {
            let failure = Failure::from(Status::new(code, message));
            assert_eq!(failure.kind, expected, "{code:?} {message:?}");

            let may_be_executed = matches!(expected, ResponseLost | ServerError);
            assert_eq!(
                failure.kind.is_certainly_not_executed(),
                !may_be_executed,
                "{message:?}"
            );
        }
    }

    #[test]
    fn non_grpc_responses_are_classified_by_http_status() {
        for (http, expected) in [
            (404, FailureKind::NotAStore),
            (405, FailureKind::NotAStore),
            (415, FailureKind::NotAStore),
            (408, FailureKind::ResponseLost),
            (502, FailureKind::ResponseLost),
            (503, FailureKind::ResponseLost),
            (504, FailureKind::ResponseLost),
            (200, FailureKind::ServerError),
            (500, FailureKind::ServerError),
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
    fn interrupted_response_counts_as_lost() {
        let status = Status::from_error(Box::new(std::io::Error::other("reset by peer")));
        assert_eq!(Failure::from(status).kind, FailureKind::ResponseLost);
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
                FailureKind::NoLeader,
            ),
            (
                Code::Unavailable,
                no_leader,
                "no_leader",
                "unknown",
                FailureKind::ResponseLost,
            ),
            (
                Code::Unavailable,
                no_leader,
                "no_leader",
                "new-outcome",
                FailureKind::ResponseLost,
            ),
            (
                Code::Unavailable,
                "",
                "stopped",
                "not-executed",
                FailureKind::Unavailable,
            ),
            (
                Code::Unknown,
                "",
                "new_error",
                "not-executed",
                FailureKind::Rejected,
            ),
            (
                Code::Internal,
                "",
                "store_failed",
                "not-executed",
                FailureKind::NotAStore,
            ),
            (
                Code::ResourceExhausted,
                "",
                "response_too_large",
                "unknown",
                FailureKind::ServerError,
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
