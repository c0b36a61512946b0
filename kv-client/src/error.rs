//! The errors of client calls.

use std::fmt;

use bytes::Bytes;
use tonic::Code;

/// Why a call failed. The variants differ in what the caller can do next.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint that is not `host:port`, `http://host:port` or `https://host:port`. Nothing was
    /// sent.
    #[error("endpoint {endpoint:?}: {reason}")]
    InvalidEndpoint {
        /// The text as it was passed in, with any secrets hidden.
        endpoint: String,
        /// What is wrong with it.
        reason: String,
    },
    /// Certificates that cannot be used. Nothing was sent.
    #[error("{message}")]
    Tls {
        /// Which certificate, and why.
        message: String,
    },
    /// The server rejected the request. It was certainly not executed, and will be rejected again
    /// (for [`Code::ResourceExhausted`], until the server has capacity).
    #[error("{message}")]
    Rejected {
        /// The gRPC status code.
        code: Code,
        /// The server's message, such as etcd's error strings.
        message: String,
    },
    /// No endpoint could be reached, or the reachable ones have no leader. The request was
    /// certainly not executed.
    #[error("{message}")]
    NoQuorum {
        /// Which endpoints failed last, and how.
        message: String,
    },
    /// A read timed out, or a step before a write, such as the login. Nothing was changed.
    #[error("{message}")]
    Timeout {
        /// How long the client tried, and the last failures.
        message: String,
    },
    /// A write was sent but got no response. It may have been executed, or may still be, even
    /// after a later write. Only a condition on this write keeps it from overwriting that one.
    #[error("{message}")]
    OutcomeUnknown {
        /// How the response was lost.
        message: String,
    },
    /// A watch cannot continue because its history was compacted. Read the keys again, and watch
    /// from the revision of that response.
    #[error(
        "etcdserver: mvcc: required revision has been compacted (revision {revision} is the oldest left)"
    )]
    Compacted {
        /// The oldest revision from which a watch can start.
        revision: i64,
    },
    /// A lease ended, and with it the locks and keys attached to it.
    #[error("{0}")]
    LeaseLost(LeaseLoss),
    /// A condition of a [`Transaction`](crate::Transaction) did not hold. Nothing was changed.
    #[error("the condition on the key {:?} does not hold", String::from_utf8_lossy(.key))]
    ConditionFailed {
        /// The position of the first such condition, from 0, in the order in which they were added.
        index: usize,
        /// The key that the condition is about.
        key: Bytes,
    },
}

impl Error {
    /// Whether the error is permanent: a retry fails until the request, the credentials, the
    /// permissions or the endpoints are changed. False for an outage, an overload or a full disk.
    pub fn is_refusal(&self) -> bool {
        match self {
            Error::InvalidEndpoint { .. } | Error::Tls { .. } => true,
            Error::Rejected { code, .. } => matches!(
                code,
                Code::InvalidArgument
                    | Code::Unauthenticated
                    | Code::PermissionDenied
                    | Code::Unimplemented
            ),
            _ => false,
        }
    }
}

/// How a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseLoss {
    /// The lease expired or was revoked, or the key of its lock was deleted.
    Ended,
    /// The lease could not be renewed within its TTL, and may have expired.
    Unconfirmed,
}

impl fmt::Display for LeaseLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LeaseLoss::Ended => "the lease expired or was revoked",
            LeaseLoss::Unconfirmed => "the lease could not be renewed in time and may have expired",
        })
    }
}
