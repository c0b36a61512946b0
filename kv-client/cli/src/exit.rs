//! Exit codes, and the two lines that explain a failure: what happened, and what to do about it.

use std::process::ExitCode;

use kv_client::{Error, LeaseLoss};
use kv_process::plain::escape_controls;
use kv_proto::internals::ErrorCode;

use crate::hints::{connection_hint, rejection_hint};

/// Defines `Exit` and `EXIT_CODES` from one list, whose comments say what the codes mean.
macro_rules! exit_codes {
    ($($(#[doc = $meaning:literal])+ $variant:ident = $code:literal,)*) => {
        /// How a command ended. The numbers are part of the interface.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Exit {
            $(#[doc = concat!(" ", $code, ":")] $(#[doc = $meaning])+ $variant,)*
            /// The exit code of the command that `lock` ran, or the result of `status --check`.
            Program(u8),
        }

        impl Exit {
            /// The numeric exit code of the process.
            pub fn code(self) -> u8 {
                match self {
                    $(Exit::$variant => $code,)*
                    Exit::Program(code) => code,
                }
            }
        }

        /// Each fixed exit code with its meaning. The reference is generated from this table.
        pub const EXIT_CODES: &[(Exit, &str)] = &[$((Exit::$variant, concat!($($meaning),+))),*];
    };
}

exit_codes! {
    /// Done.
    Ok = 0,
    /// The server rejected the request, the command was only partly executed, or any other error.
    Other = 1,
    /// The command line or the text of a transaction is invalid. Nothing was sent.
    Usage = 2,
    /// The key of `get`, or the lease, does not exist.
    NotFound = 3,
    /// A compare of `txn` was false, so the failure requests were run; or a conditional `put` or an
    /// `edit` found the key changed, and wrote nothing.
    CompareFailed = 4,
    /// No endpoint reachable, or no leader. Nothing was executed.
    NoQuorum = 5,
    /// A read or a login timed out. Nothing was changed.
    Timeout = 6,
    /// A write got no response. It may have been executed, or may still be.
    OutcomeUnknown = 7,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// A command that failed, with its exit code and the text for standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// One line: what happened.
    pub(crate) message: String,
    /// One line: what to do.
    pub(crate) hint: String,
}

impl Failure {
    /// Escapes the control characters in both texts, which may contain a server's message or a
    /// user-supplied name.
    pub(crate) fn new(exit: Exit, message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: escape_controls(message.into()),
            hint: escape_controls(hint.into()),
        }
    }

    /// The failure of a command that has already made some of its changes, as `progress` says. The
    /// usual exit codes and hints say that nothing was executed.
    pub(crate) fn after_progress(self, progress: &str) -> Failure {
        match self.exit {
            Exit::NoQuorum | Exit::Timeout => Failure {
                exit: Exit::Other,
                hint: format!(
                    "{progress}; correct what the status command shows, and run the command again"
                ),
                ..self
            },
            _ => Failure {
                message: format!("{}; {progress}", self.message),
                hint: self
                    .hint
                    .trim_start_matches("nothing was changed; ")
                    .to_owned(),
                ..self
            },
        }
    }

    /// The failure of a command that sends a request for each of `total` `items`, of which
    /// `succeeded` were executed.
    pub(crate) fn after_steps(self, succeeded: usize, total: usize, items: &str) -> Failure {
        if succeeded == 0 {
            return self;
        }
        self.after_progress(&format!(
            "it has succeeded for {succeeded} of {total} {items}"
        ))
    }

    /// The server's error that has caused the failure, if it is a known one.
    pub(crate) fn error_code(&self) -> Option<ErrorCode> {
        ErrorCode::find_in(&self.message)
    }

    /// Whether the user lacks a permission.
    pub(crate) fn is_permission_denied(&self) -> bool {
        self.error_code() == Some(ErrorCode::PermissionDenied)
    }

    /// Whether the servers can be reached, but may lack a leader. `connection_hint` recognizes the
    /// messages of connection errors.
    pub(crate) fn is_quorum_error(&self) -> bool {
        matches!(self.exit, Exit::NoQuorum | Exit::Timeout)
            && connection_hint(&self.message).is_none()
    }

    pub(crate) fn usage(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message, hint)
    }
}

/// Why a server has rejected a request. The public [`Error`] type has no field for an
/// [`ErrorCode`], so the code is looked up from the message.
pub(crate) fn rejection_code(error: &Error) -> Option<ErrorCode> {
    match error {
        Error::Rejected { message, .. } => ErrorCode::find_in(message),
        _ => None,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let description = error.to_string();
        match error {
            Error::InvalidEndpoint { .. } => Failure::usage(
                description,
                "set the servers with --endpoints HOST:PORT,... or ETCDCTL_ENDPOINTS",
            ),
            Error::Tls { .. } => Failure::usage(
                description,
                "set PEM files with --cacert, --cert and --key, or ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY",
            ),
            Error::Rejected { code, message } => Failure::new(
                Exit::Other,
                format!("rejected: {description}"),
                rejection_hint(code, &message),
            ),
            Error::NoQuorum { message } => {
                let hint = connection_hint(&message).unwrap_or(
                    "a majority of the nodes must be running (the status command shows which are)",
                );
                Failure::new(
                    Exit::NoQuorum,
                    description,
                    format!("nothing was executed; {hint}"),
                )
            }
            Error::Timeout { message } => {
                // If an endpoint has timed out, a connection error in the message is that of
                // another endpoint, and does not explain the timeout.
                let has_endpoint_timed_out = message.contains("no response within");
                let hint = connection_hint(&message).filter(|_| !has_endpoint_timed_out);
                let hint = hint.unwrap_or(
                    "the status command shows what is wrong, and --command-timeout allows more time",
                );
                Failure::new(
                    Exit::Timeout,
                    description,
                    format!("nothing was changed; {hint}"),
                )
            }
            Error::OutcomeUnknown { .. } => Failure::new(
                Exit::OutcomeUnknown,
                format!("outcome unknown: {description}"),
                "it may have been executed, or may still be, even after a later write. It is safe to repeat if it had a condition (--if-revision, --if-absent, or a compare of txn), or if a second, late execution does no harm. On a slow link, --command-timeout allows more time",
            ),
            Error::Compacted { .. } => Failure::new(
                Exit::Other,
                format!("rejected: {description}"),
                "earlier events are no longer available; read the keys again, and watch from the revision of that response",
            ),
            Error::LeaseLost(LeaseLoss::Unconfirmed) => Failure::new(
                Exit::Other,
                description,
                "others may hold its locks by now; start again with a new lease once the store responds",
            ),
            Error::LeaseLost(LeaseLoss::Ended) => Failure::new(
                Exit::Other,
                description,
                "keys and locks attached to it are gone; start again with a new lease",
            ),
            // The library may add variants.
            _ => Failure::new(
                Exit::Other,
                description,
                "see the documentation of the client library",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::{Exit, Failure};
    use crate::help::EXIT_CODES;
    use kv_client::Error;

    #[test]
    fn no_space_hint_mentions_disk_space() {
        let failure = Failure::from(Error::Rejected {
            code: Code::ResourceExhausted,
            message: "etcdserver: mvcc: database space exceeded".to_owned(),
        });
        assert!(failure.hint.contains("free disk space"), "{}", failure.hint);
    }

    #[test]
    fn every_error_has_exit_code_message_and_hint() {
        let message = || "m".to_owned();
        for (error, exit) in [
            (
                Error::InvalidEndpoint {
                    endpoint: message(),
                    reason: message(),
                },
                Exit::Usage,
            ),
            (Error::Tls { message: message() }, Exit::Usage),
            (
                Error::Rejected {
                    code: Code::InvalidArgument,
                    message: message(),
                },
                Exit::Other,
            ),
            (Error::NoQuorum { message: message() }, Exit::NoQuorum),
            (Error::Timeout { message: message() }, Exit::Timeout),
            (
                Error::OutcomeUnknown { message: message() },
                Exit::OutcomeUnknown,
            ),
        ] {
            let failure = Failure::from(error);
            assert_eq!(failure.exit, exit);
            for line in [failure.message, failure.hint] {
                assert!(!line.is_empty() && !line.contains('\n'), "{line:?}");
            }
            assert!(
                EXIT_CODES.contains(&format!("\n  {}  ", exit.code())),
                "{exit:?} is not in --help"
            );
        }
    }
}
