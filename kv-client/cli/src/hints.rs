//! Chooses the hint that is printed with an error. Server errors are recognized by their code, and
//! connection errors by their message.

use kv_proto::internals::{ErrorCode, messages};
use kv_tls::internals::PEER_CA_HINT;
use tonic::Code;

/// What to do if no server has answered. `None` if the reason is the lack of a leader, or is not
/// recognized.
pub(crate) fn connection_hint(message: &str) -> Option<&'static str> {
    // The first pattern that matches wins, so specific ones come before general ones.
    const HINTS: [(&str, &str); 16] = [
        (
            messages::TOO_MANY_CONNECTIONS,
            "the server has reached its connection limit: try again, add other nodes to --endpoints, or raise its limit on open files",
        ),
        (
            PEER_CA_HINT,
            "this is the peer port; use the client port, 2379 by default",
        ),
        (
            "not from a trusted CA",
            "pass that CA's certificate with --cacert; if it is the peer CA, this is the peer port: use the client port, 2379 by default",
        ),
        (
            "does the server require https",
            "use https:// in --endpoints, with --cacert",
        ),
        (
            "does not speak TLS",
            "if the server has no TLS, use http:// in --endpoints, without --cacert, --cert and --key; otherwise, it may have reached its connection limit",
        ),
        (
            "is for another host",
            "use a host name from the server's certificate in --endpoints, or add this one to the certificate",
        ),
        (
            "our certificate has expired",
            "renew the --cert certificate, or check the server's clock",
        ),
        (
            "certificate has expired",
            "renew the server's certificate, or check the clock of this machine",
        ),
        ("not valid yet", "check the clock of this machine"),
        (
            "requires a client certificate",
            "pass a certificate with --cert and --key",
        ),
        (
            "our certificate",
            "pass a certificate that the server's --trusted-ca-file accepts, with --cert and --key",
        ),
        (
            "TLS: ",
            "check that --cacert, --cert and --key belong to this cluster",
        ),
        (
            "the node is starting",
            "wait for the node to start, or fix the reported cause; see its log for details",
        ),
        (
            "failed to lookup address",
            "check the host name in --endpoints, and the name servers of this machine",
        ),
        (
            "connection refused",
            "nothing is listening at that address: start the node, or check --endpoints and its --listen-client-urls",
        ),
        (
            "no connection within",
            "the machine is down, its process hangs, or a firewall drops the packets: try another node in --endpoints",
        ),
    ];

    // An empty cluster serves no clients while its archive has data, or cannot be read.
    if message.contains("this cluster is empty") {
        return Some("the cluster waits because of its archive: see `status`");
    }
    // A node's report that there is no leader takes precedence over connection errors.
    if message.contains("no leader") || message.starts_with("no quorum") {
        return None;
    }

    let entry = HINTS.iter().find(|(pattern, _)| message.contains(pattern));
    entry.map(|(_, hint)| *hint)
}

/// What to do about a rejected request.
pub(crate) fn rejection_hint(code: Code, message: &str) -> &'static str {
    ErrorCode::find_in(message)
        .and_then(server_error_hint)
        .or_else(|| client_error_hint(message))
        .unwrap_or_else(|| general_hint(code))
}

fn server_error_hint(error: ErrorCode) -> Option<&'static str> {
    Some(match error {
        ErrorCode::ChangedSinceRevisionToUndo => {
            "nothing was changed; --keep-later undoes the rest and leaves such keys alone, and --force overwrites them"
        }
        ErrorCode::PartlyUndone => {
            "nothing was changed; if that undo was interrupted, --in-parts continues it"
        }
        ErrorCode::AlreadyUndone => "nothing was changed; this revision has already been undone",
        ErrorCode::RepeatedWriteConflicts => {
            "nothing was changed; stop the program that writes it, or leave that key out"
        }
        ErrorCode::UnknownParameter => {
            "nothing was changed; this needs a later release of Quorate on the nodes"
        }
        ErrorCode::ChangedSincePreview => {
            "nothing was changed; run the command again for a new preview"
        }
        ErrorCode::TooManyChanges => {
            "nothing was changed; run the command again, which then offers --in-parts"
        }
        ErrorCode::NotUpgraded => {
            "nothing was changed; finish the upgrade of all members first, and start them without --compatible-with"
        }
        ErrorCode::StreamSortUnsupported => "omit --stream",
        ErrorCode::EmptyKey => "use a key that is not empty",
        ErrorCode::RequestTooLarge | ErrorCode::MessageTooLarge => {
            "keep requests below the server's limit, 1.5 MiB by default"
        }
        ErrorCode::ResponseTooLarge => "read fewer keys at a time, such as with --limit",
        ErrorCode::TooManyOperations => "split it into several transactions",
        ErrorCode::DuplicateKey => "write each key only once in a transaction",
        ErrorCode::HistoryCompacted => {
            "undo needs the revision before the one to undo; `revert --from` reads earlier values from an archive or a backup"
        }
        ErrorCode::FutureTime => {
            "check the time zone: without one, a time is local to this machine"
        }
        ErrorCode::Compacted => {
            "the history up to that revision has been discarded; use a newer revision"
        }
        ErrorCode::FutureRevision => {
            "the store has not reached that revision yet; use an older one"
        }
        ErrorCode::LeaseNotFound => "use the hexadecimal ID of a lease that has not expired",
        ErrorCode::UserEmpty => "the cluster requires authentication: use --user",
        ErrorCode::AuthenticationFailed => "check --user and its password",
        ErrorCode::PermissionDenied => {
            "use a user with a role that permits it; commands about the whole cluster need the root role"
        }
        ErrorCode::RootUserNotExist => {
            "create it with `user add root`, and `user grant-role root root`"
        }
        ErrorCode::RootRoleNotExist => "grant it with `user grant-role root root`",
        ErrorCode::SnapshotBeingRead => {
            "the rest is freed automatically after that; to free it sooner, run defrag again once the backup or snapshot is complete"
        }
        ErrorCode::LogNeeded => {
            "start or remove the member that `status` reports, and run the whole command again"
        }
        ErrorCode::NoWebApp => {
            "this is a balancer's web port; use its client port, 2379 by default"
        }
        ErrorCode::TimeUnknown => "use a later time, or a revision: `history` lists them",
        ErrorCode::NotPromoted => {
            "it replicates another cluster, or another cluster has taken over: see `status`; --consistency s reads its local data. If it is following, `standby promote` or `migrate --cutover` promotes it"
        }
        ErrorCode::Corrupt => {
            "the alarm CORRUPT is raised: a member has different data, or `migrate --cutover` has moved this cluster; see `alarm list`"
        }
        ErrorCode::PrefixQuotaExceeded => {
            "this write was not executed; `quota list` shows the usage, and `quota set` needs the root role"
        }
        ErrorCode::TooManyLeases => {
            "no lease was granted; `status` shows who holds most leases without keys"
        }
        ErrorCode::DiskFull => "free space on that node's disk, and try again",
        ErrorCode::NoSpace => {
            "the disk or the quota of a node is full: `status` shows which, and what uses the space; free disk space there, or raise --quota-backend-bytes. Do not compact before an undo or revert: that permanently discards the values that it needs"
        }
        _ => return None,
    })
}

/// The hint for a rejection that the client can make itself, and that therefore has no code.
fn client_error_hint(message: &str) -> Option<&'static str> {
    const HINTS: &[(&str, &str)] = &[
        (
            "it runs etcd or an older release",
            "this command needs a server that runs this release of Quorate",
        ),
        (
            "if that is a time since 1970",
            "a number without @ or a unit is a revision",
        ),
        (
            "--max-request-bytes is",
            "nothing was sent; raise that limit",
        ),
        (
            "not a store's client port",
            "use the client port of a node or balancer, 2379 by default",
        ),
        (
            "invalid auth token",
            "log in again; a JWT is valid only between its nbf and its exp, by the server's clock",
        ),
        (
            "Active Alarm",
            "writes are rejected until the cause is fixed: `status` shows the member and what to do",
        ),
    ];

    let entry = HINTS.iter().find(|(pattern, _)| message.contains(pattern));
    entry.map(|(_, hint)| *hint)
}

fn general_hint(code: Code) -> &'static str {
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
    use super::*;

    #[test]
    fn connection_hint_matches_error_message() {
        for (error, expected) in [
            ("a:1: connection refused", Some("nothing is listening")),
            ("a:1: connection refused; b:1: etcdserver: no leader", None),
            (
                "a:1: failed to lookup address information: Try again",
                Some("name servers"),
            ),
            (
                "a:1: TLS: the other side's certificate has expired",
                Some("the server's certificate"),
            ),
            (
                "a:1: TLS: the other side reports that our certificate has expired",
                Some("the --cert certificate"),
            ),
            ("a:1: no response within 5.0 s", None),
        ] {
            let hint = connection_hint(error);
            assert_eq!(hint.is_some(), expected.is_some(), "{error}");
            assert!(
                hint.zip(expected)
                    .is_none_or(|(hint, pattern)| hint.contains(pattern)),
                "{error}: {hint:?}"
            );
        }
    }
}
