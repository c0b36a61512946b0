//! Exit codes, and the two lines that explain a failure: what happened, and what to do about it.

use std::process::ExitCode;

use tonic::Code;

use kv_client::{Error, LeaseLoss};
use kv_process::plain::plain;

/// How a command ended. The numbers are part of the interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Exit {
    /// 0: done.
    Ok,
    /// 1: the server rejected the request, or any other error.
    Other,
    /// 2: the command line or the text of a transaction is invalid. Nothing was sent.
    Usage,
    /// 3: the key of `get`, or the lease, does not exist.
    NotFound,
    /// 4: a compare of `txn` was false, so the failure requests were run.
    CompareFailed,
    /// 5: no endpoint reachable, or no leader. Nothing was executed.
    NoQuorum,
    /// 6: a read or a login timed out. Nothing was changed.
    Timeout,
    /// 7: a write got no response. It may or may not have been executed.
    OutcomeUnknown,
    /// The exit code of the command that `lock` ran.
    Program(u8),
}

impl Exit {
    /// The number.
    pub fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Other => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::CompareFailed => 4,
            Exit::NoQuorum => 5,
            Exit::Timeout => 6,
            Exit::OutcomeUnknown => 7,
            Exit::Program(code) => code,
        }
    }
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
    pub(crate) what: String,
    /// One line: what to do.
    pub(crate) hint: String,
}

impl Failure {
    /// Both texts may quote a server or a name, so their control characters are escaped.
    pub(crate) fn new(exit: Exit, what: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure {
            exit,
            what: plain(what.into()),
            hint: plain(hint.into()),
        }
    }

    pub(crate) fn usage(what: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, what, hint)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let what = error.to_string();
        match error {
            Error::InvalidEndpoint { .. } => Failure::usage(
                what,
                "set the servers with --endpoints HOST:PORT,... or ETCDCTL_ENDPOINTS",
            ),
            Error::Tls { .. } => Failure::usage(
                what,
                "set PEM files with --cacert, --cert and --key, or ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY",
            ),
            Error::Rejected { code, message } => Failure::new(
                Exit::Other,
                format!("rejected: {what}"),
                rejection_hint(code, &message),
            ),
            Error::NoQuorum { .. } => Failure::new(
                Exit::NoQuorum,
                what,
                "nothing was executed; a majority of the nodes must be running (the status command shows which are)",
            ),
            Error::Timeout { .. } => Failure::new(
                Exit::Timeout,
                what,
                "nothing was changed; `endpoint status --cluster` shows which nodes respond, and --command-timeout allows more time",
            ),
            Error::OutcomeUnknown { .. } => Failure::new(
                Exit::OutcomeUnknown,
                format!("outcome unknown: {what}"),
                "it may or may not have been executed; check the current state before you try again",
            ),
            Error::Compacted { .. } => Failure::new(
                Exit::Other,
                format!("rejected: {what}"),
                "earlier events are no longer available; read the keys again, and watch from the revision of that response",
            ),
            Error::LeaseLost(LeaseLoss::Unconfirmed) => Failure::new(
                Exit::Other,
                what,
                "others may hold its locks by now; start again with a new lease once the store responds",
            ),
            Error::LeaseLost(LeaseLoss::Ended) => Failure::new(
                Exit::Other,
                what,
                "keys and locks attached to it are gone; start again with a new lease",
            ),
            // The library may add variants.
            _ => Failure::new(Exit::Other, what, "see the documentation of the client library"),
        }
    }
}

/// What to do about a rejected request, depending on etcd's message.
fn rejection_hint(code: Code, message: &str) -> &'static str {
    const HINTS: [(&str, &str); 28] = [
        (
            "it runs etcd or an older release",
            "this command needs a server that runs this release of Quorate",
        ),
        (
            "since the revision to undo",
            "nothing was changed; --force overwrites the later changes",
        ),
        (
            "has changed since the preview",
            "nothing was changed; run the command again for a new preview",
        ),
        (
            "too much for one revision",
            "nothing was changed; revert or import a part at a time, by longer prefixes",
        ),
        (
            "a member runs an older release",
            "nothing was changed; finish the upgrade of all members first, and start them without --compatible-with",
        ),
        ("key is not provided", "use a key that is not empty"),
        (
            "request is too large",
            "keep requests below the server's limit, 1.5 MiB by default",
        ),
        (
            "larger than max",
            "keep requests below the server's limit, 1.5 MiB by default",
        ),
        ("too many operations", "split it into several transactions"),
        ("duplicate key", "write each key only once in a transaction"),
        (
            "the history that this needs",
            "an undo needs the revision before its own; if the cluster has an archive, `revert --from URL` goes back further",
        ),
        (
            "is in the future",
            "check the time zone: without one, a time is local to this machine",
        ),
        (
            "has been compacted",
            "the history up to that revision has been discarded; use a newer revision",
        ),
        (
            "future revision",
            "the store has not reached that revision yet; use an older one",
        ),
        (
            "lease not found",
            "use the hexadecimal ID of a lease that has not expired",
        ),
        (
            "user name is empty",
            "the cluster requires authentication: use --user",
        ),
        ("authentication failed", "check --user and its password"),
        (
            "permission denied",
            "use a user with a role that permits it; commands about the whole cluster need the role root",
        ),
        (
            "root user does not exist",
            "create it with `user add root`, and `user grant-role root root`",
        ),
        (
            "root user does not have root role",
            "grant it with `user grant-role root root`",
        ),
        (
            "not a store's client port",
            "use the port for key-value clients of a node or balancer, 2379 by default",
        ),
        (
            "not all space is free yet",
            "the rest is freed automatically after that; to free it sooner, run defrag again once the backup or snapshot is complete",
        ),
        (
            "no web app could take",
            "this is a balancer's port for browsers; use its port for key-value clients, 2379 by default",
        ),
        (
            "the revision of that time is",
            "use a later time, or a revision: `history` lists them",
        ),
        (
            "is a standby",
            "it copies another cluster, or another one has taken over from it: see `status`; --consistency s reads what it has. If it is following, `standby promote` or `migrate --cutover` promotes it",
        ),
        (
            "corrupt cluster",
            "the alarm CORRUPT is raised: a member has different data, or `migrate --cutover` has moved this cluster; see `alarm list`",
        ),
        (
            "Active Alarm",
            "writes are rejected until the cause is fixed: `status` shows the member and what to do",
        ),
        (
            "space exceeded",
            "the disk or the quota of a node is full: `status` shows NOSPACE for that node; free disk space there, or delete keys and compact",
        ),
    ];
    if let Some((_, hint)) = HINTS.iter().find(|(words, _)| message.contains(words)) {
        return hint;
    }
    match code {
        Code::ResourceExhausted => "nothing was executed; try again later",
        Code::Unimplemented => {
            "check that the endpoint is an etcd v3 server; this one does not support the call"
        }
        Code::Unauthenticated | Code::PermissionDenied => {
            "ask an administrator for a role that permits it, or authenticate with --user"
        }
        Code::Internal | Code::Unknown | Code::DataLoss => "check the server's log",
        _ => "change the request; the same one will be rejected again",
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::{Exit, Failure};
    use crate::help::EXIT_CODES;
    use kv_client::Error;

    #[test]
    fn a_full_disk_is_not_taken_for_a_small_quota() {
        let failure = Failure::from(Error::Rejected {
            code: Code::ResourceExhausted,
            message: "etcdserver: mvcc: database space exceeded".to_owned(),
        });
        assert!(failure.hint.contains("free disk space"), "{}", failure.hint);
    }

    #[test]
    fn every_error_has_its_code_and_two_lines() {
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
            (Error::OutcomeUnknown { message: message() }, Exit::OutcomeUnknown),
        ] {
            let failure = Failure::from(error);
            assert_eq!(failure.exit, exit);
            for line in [failure.what, failure.hint] {
                assert!(!line.is_empty() && !line.contains('\n'), "{line:?}");
            }
            assert!(
                EXIT_CODES.contains(&format!("\n  {}  ", exit.code())),
                "{exit:?} is not in --help"
            );
        }
    }
}
