//! Records requests in the audit log and in the per-client request counts. If both are disabled,
//! the cost is two checks.

use kv_core::{Caller, Command, Error, KeyRange, Op, QuotaChange, Response, Txn, prefix_end};

use crate::{
    api::errors::{ApiError, ExecutionStatus},
    node::Node,
    security::auth::Source,
    telemetry::audit::{AuditKeys, AuditOperation, AuditRecord},
};

/// How many operations of a transaction an audit record lists. This is the default of
/// `--max-txn-ops`.
const LISTED_OPERATIONS_MAX: usize = 128;

/// The sender of a request, and the node that records it.
pub(in crate::api) struct AuditContext<'a> {
    pub(in crate::api) node: &'a Node,
    /// The name of the user, if its credentials have been verified.
    pub(in crate::api) user: Option<&'a str>,
    pub(in crate::api) source: Source,
}

/// The operation for which the node generated a transaction on behalf of a client.
#[derive(Clone, Copy)]
pub(in crate::api) struct TxnPurpose<'a> {
    /// The action in the audit log, which replaces `txn`.
    pub(in crate::api) action: &'static str,
    pub(in crate::api) detail: &'a str,
    /// Appended to the client's address in the key history, to mark the write as an undo, a revert
    /// or an import. Empty for other purposes.
    pub(in crate::api) address_suffix: &'a str,
}

/// The name of a caller.
pub(in crate::api) fn user_name(caller: &Caller) -> Option<&str> {
    match caller {
        Caller::User { name, .. } => Some(name),
        Caller::Node | Caller::Anonymous => None,
    }
}

impl<'a> AuditContext<'a> {
    /// Counts a request for its client. The counts are only enabled while an operator views the
    /// status of the cluster.
    fn count_request(&self, key: Option<&[u8]>, is_write: bool) {
        let instruments = self.node.instruments();
        if instruments.is_enabled() {
            let (client, _proxy) = self.source.client_and_proxy();
            let address = client.map(|client| client.to_string());
            let user = self.user.unwrap_or_default();
            let address = address.unwrap_or_default();
            instruments
                .busy_clients()
                .record_request(user, &address, key, is_write);
        }
    }

    /// Writes a line to the audit log, if there is one. `describe` adds what was asked for.
    pub(in crate::api) fn log(
        &self,
        action: &str,
        error: Option<&ApiError>,
        describe: impl FnOnce(&mut AuditRecord<'_>),
    ) {
        let Some(audit) = self.node.audit() else {
            return;
        };

        let (address, proxy) = self.source.client_and_proxy();
        let error_info = error.map(ApiError::info);
        let mut line = AuditRecord {
            user: self.user,
            address,
            through: proxy,
            action,
            outcome: match error_info.as_ref().map(|info| info.executed) {
                None => "ok",
                Some(ExecutionStatus::NotExecuted) => "refused",
                Some(ExecutionStatus::Unknown) => "unknown",
            },
            error: error_info.map(|info| info.name),
            ..AuditRecord::default()
        };

        describe(&mut line);
        audit.log(self.node.unix_ms(), line);
    }

    /// Records a read request. The audit log gets it if it is denied or if reads are audited.
    pub(in crate::api) fn record_read(
        &self,
        action: &str,
        keys: KeyRange<'_>,
        error: Option<&ApiError>,
    ) {
        // In etcd's encoding, an empty `range_end` means one key, and a zero byte means no end.
        let (key, range_end) = match keys {
            KeyRange::One(key) => (key, &[][..]),
            KeyRange::From(key) => (key, &[0][..]),
            KeyRange::Span(key, end) => (key, end),
            KeyRange::Nothing => (&[][..], &[][..]),
        };

        let is_write = false;
        self.count_request(Some(key).filter(|key| !key.is_empty()), is_write);
        if self.should_log_read(error) {
            self.log(action, error, |line| {
                line.keys = (!key.is_empty()).then(|| AuditKeys::new(key, range_end))
            });
        }
    }

    /// Like [`AuditContext::record_read`], for a read-only transaction.
    pub(in crate::api) fn record_read_txn(&self, txn: &Txn, error: Option<&ApiError>) {
        let is_write = false;
        self.count_request(first_key(txn), is_write);
        if self.should_log_read(error) {
            let response = None;
            self.log("txn", error, |line| list_operations(txn, response, line));
        }
    }

    /// Records a read of the keys whose values the report of an undo, revert or import shows.
    pub(in crate::api) fn record_shown_keys<'k>(
        &self,
        action: &str,
        detail: &str,
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        let is_write = false;
        self.count_request(None, is_write);
        let error = None;
        if self.should_log_read(error) {
            self.log(action, error, |line| {
                line.detail = Some(detail.to_owned());
                line.operations.extend(keys.map(|key| AuditOperation {
                    action: "get",
                    keys: AuditKeys::new(key, &[]),
                }));
            });
        }
    }

    fn should_log_read(&self, error: Option<&ApiError>) -> bool {
        let is_denied = matches!(error, Some(ApiError::Refused(Error::Auth(_))));
        self.node
            .audit()
            .is_some_and(|audit| audit.should_log_reads() || is_denied)
    }

    /// Counts a write that is about to be proposed. The result logs it once its outcome is known.
    pub(in crate::api) fn begin_write(
        self,
        purpose: Option<TxnPurpose<'a>>,
        command: &'a Command,
    ) -> PendingWrite<'a> {
        // `Command::As` wraps a command with its caller, and `bare` unwraps it.
        let key = match command.bare() {
            Command::Put(put) => Some(&put.key[..]),
            Command::DeleteRange(delete) => Some(&delete.key[..]),
            Command::Txn(txn) => first_key(txn),
            _ => None,
        };
        let is_write = true;
        self.count_request(key, is_write);

        PendingWrite(self.node.audit().map(|_| UnloggedWrite {
            context: self,
            purpose,
            command,
        }))
    }
}

/// A write that is not in the audit log yet. It is logged on drop, because it may be executed even
/// if its client disconnects.
pub(in crate::api) struct PendingWrite<'a>(Option<UnloggedWrite<'a>>);

/// The contents of a [`PendingWrite`]; absent without an audit log, and once the write is logged.
struct UnloggedWrite<'a> {
    context: AuditContext<'a>,
    purpose: Option<TxnPurpose<'a>>,
    command: &'a Command,
}

impl PendingWrite<'_> {
    /// Logs the write with its result, which is the revision and the response, or an error.
    pub(in crate::api) fn end(mut self, result: Result<&(i64, Response), &ApiError>) {
        let is_generated_by_node = self.0.as_ref().is_some_and(|write| write.purpose.is_some());

        match result {
            // The node generated the comparisons of this transaction, so the client sees their
            // failure as an error.
            Ok((
                _,
                Response::Txn {
                    succeeded: false, ..
                },
            )) if is_generated_by_node => self.log_with_outcome("refused", "changed"),
            Ok((revision, response)) => {
                self.log(None, Some(response), |line| line.revision = Some(*revision))
            }
            Err(error) => self.log(Some(error), None, |_| {}),
        }
    }

    /// Logs a write that has neither a response to describe nor an [`ApiError`].
    fn log_with_outcome(&mut self, outcome: &'static str, error_name: &'static str) {
        let (error, response) = (None, None);
        self.log(error, response, |line| {
            line.outcome = outcome;
            line.error = Some(error_name);
        });
    }

    /// Logs the write, unless that has been done. `response` is `None` if the write has failed, or
    /// if its outcome is unknown.
    fn log(
        &mut self,
        error: Option<&ApiError>,
        response: Option<&Response>,
        set_outcome: impl FnOnce(&mut AuditRecord<'_>),
    ) {
        let Some(UnloggedWrite {
            context,
            purpose,
            command,
        }) = self.0.take()
        else {
            return;
        };

        let action = purpose.map_or(action_name(command), |purpose| purpose.action);
        context.log(action, error, |line| {
            line.detail = purpose.map(|purpose| purpose.detail.to_owned());
            describe_command(command, response, line);
            set_outcome(line);
        });
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        self.log_with_outcome("unknown", "cancelled");
    }
}

/// The key under which a transaction appears in the per-client request counts.
fn first_key(txn: &Txn) -> Option<&[u8]> {
    let compare_key = txn.compare.first().map(|compare| &compare.key[..]);
    compare_key.or_else(|| {
        txn.success
            .iter()
            .chain(&txn.failure)
            .find_map(|op| match op {
                Op::Range(range) => Some(&range.key[..]),
                Op::Put(put) => Some(&put.key[..]),
                Op::DeleteRange(delete) => Some(&delete.key[..]),
                Op::Txn(inner) => first_key(inner),
            })
    })
}

fn action_name(command: &Command) -> &'static str {
    match command {
        Command::As { command, .. } => action_name(command),
        Command::Put(_) => "put",
        Command::DeleteRange(_) => "delete",
        Command::Txn(_) => "txn",
        Command::Compact(_) => "compact",
        // A change of a prefix quota is encoded as an `Auth` command.
        Command::Auth(_) => QuotaChange::from_command(command)
            .as_ref()
            .map_or("auth", quota_action_name),
        Command::LeaseGrant(_) => "lease_grant",
        Command::LeaseRevoke(_) | Command::LeaseExpire(_) => "lease_revoke",
        Command::LeaseRenew(_) => "lease_renew",
        Command::Alarm(_) => "alarm",
        Command::Standby(_) => "standby",
    }
}

fn describe_command(command: &Command, response: Option<&Response>, line: &mut AuditRecord<'_>) {
    match command.bare() {
        Command::Put(put) => line.keys = Some(AuditKeys::new(&put.key, &[])),
        Command::DeleteRange(delete) => {
            line.keys = Some(AuditKeys::new(&delete.key, &delete.range_end))
        }
        Command::Txn(txn) => list_operations(txn, response, line),
        Command::Compact(compact) => line.detail = Some(format!("revision {}", compact.revision)),
        Command::Auth(change) => match QuotaChange::from_command(command) {
            Some(change) => describe_quota_change(&change, line),
            None => line.detail = Some(change.to_string()),
        },
        Command::LeaseGrant(grant) => {
            line.detail = Some(format!("lease {:016x} for {} s", grant.id, grant.ttl_s))
        }
        Command::LeaseRevoke(revoke) => line.detail = Some(format!("lease {:016x}", revoke.id)),
        Command::Alarm(change) => {
            let alarm = change.alarm;
            let verb = if change.raise { "raised" } else { "disarmed" };
            line.detail = Some(format!(
                "{:?} of member {:x} {verb}",
                alarm.kind, alarm.member_id
            ));
        }
        Command::As { .. }
        | Command::LeaseRenew(_)
        | Command::LeaseExpire(_)
        | Command::Standby(_) => {}
    }

    if let Some(Response::DeleteRange { deleted, .. }) = response {
        line.deleted = Some(*deleted);
    }
}

/// The action in the audit log for a change of a prefix quota.
pub(in crate::api) fn quota_action_name(change: &QuotaChange) -> &'static str {
    match change {
        QuotaChange::Set(_) => "quota_set",
        QuotaChange::Remove(_) => "quota_remove",
    }
}

fn describe_quota_change(change: &QuotaChange, line: &mut AuditRecord<'_>) {
    let prefix = change.prefix();
    line.keys = Some(AuditKeys::new(prefix, &prefix_end(prefix)));

    if let QuotaChange::Set(quota) = change {
        let [bytes, keys] = [quota.bytes_max, quota.keys_max]
            .map(|limit| limit.map_or("none".to_owned(), |limit| limit.to_string()));
        line.detail = Some(format!("bytes={bytes} keys={keys}"));
    }
}

/// Lists the operations that a transaction has run; without a response, those of both branches.
fn list_operations(txn: &Txn, response: Option<&Response>, line: &mut AuditRecord<'_>) {
    let (branches, responses) = match response {
        Some(Response::Txn {
            succeeded,
            responses,
        }) => {
            let executed = if *succeeded {
                &txn.success
            } else {
                &txn.failure
            };
            ([&executed[..], &[]], &responses[..])
        }
        _ => ([&txn.success[..], &txn.failure], &[][..]),
    };

    for (index, op) in branches.into_iter().flatten().enumerate() {
        let (action, key, range_end) = match op {
            Op::Range(range) => ("get", &range.key, &range.range_end[..]),
            Op::Put(put) => ("put", &put.key, &[][..]),
            Op::DeleteRange(delete) => ("delete", &delete.key, &delete.range_end[..]),
            Op::Txn(inner) => {
                list_operations(
                    inner,
                    responses.get(index).map(|(_, response)| response),
                    line,
                );
                continue;
            }
        };

        if line.operations.len() < LISTED_OPERATIONS_MAX {
            let keys = AuditKeys::new(key, range_end);
            line.operations.push(AuditOperation { action, keys });
        } else {
            // Further operations are only counted, in `more`, and `keys` becomes a range that
            // covers them.
            line.more += 1;
            AuditKeys::extend_to_cover(&mut line.keys, key, range_end);
        }
    }
}
