//! Applies commands to the state.
//!
//! `Command::As` wraps a command with its caller.

use crate::auth::ChangedAuthEntry;
use crate::derived_leases::DerivedLeases;
use crate::ended_leases::{EndedLeases, LeaseEnding};
use crate::lease_grants::Grantor;
use crate::quota::{QUOTA_ROLE, QuotaChange, QuotaTable, affects_quota_role};
use crate::txn::{self, TxnBranch};
use crate::write::{CommandWriter, WriteError};
use crate::{
    AccessRequest, AuthCommand, AuthError, Caller, Command, Compact, Effects, Error, LeaseRevoke,
    MetadataEntry, MetadataKey, Outcome, Response, State, Txn, Values,
};

/// Whether prefix quotas apply to a command. The mode is stored in the command's log entry, so that
/// all members agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuotaMode {
    Ignore,
    Enforce,
}

/// The rules that later releases have added to writes. A log entry says which of them apply to it,
/// so that all members agree, and the entries of earlier releases keep their results.
pub(crate) struct WriteRules<'a> {
    pub(crate) quotas: QuotaMode,
    /// If set, puts may request a TTL.
    pub(crate) derived_leases: Option<DerivedLeases>,
    pub(crate) ending: LeaseEnding,
    /// Receives the leases that the write has ended.
    pub(crate) ended_leases: &'a mut EndedLeases,
}

impl State {
    /// Applies one committed command.
    ///
    /// Appends the changes to `effects`. The caller must make them durable together with the
    /// applied index, and provide the records to the next command through `values`.
    ///
    /// A command that was not validated (see [`Command::validate`]) is still applied or rejected
    /// identically on every node.
    ///
    /// # Errors
    /// The error of `values` if a value cannot be read. Nothing has changed then, and the node must
    /// not continue with the next command.
    pub fn apply<V: Values>(
        &mut self,
        values: &V,
        command: &Command,
        effects: &mut Effects,
    ) -> Result<Outcome, V::Error> {
        let rules = WriteRules {
            quotas: QuotaMode::Ignore,
            derived_leases: None,
            ending: LeaseEnding::None,
            ended_leases: &mut EndedLeases::default(),
        };
        self.apply_with_rules(values, command, rules, effects)
    }

    /// Like [`State::apply`], under the given rules.
    pub(crate) fn apply_with_rules<V: Values>(
        &mut self,
        values: &V,
        with_caller: &Command,
        rules: WriteRules<'_>,
        effects: &mut Effects,
    ) -> Result<Outcome, V::Error> {
        let (caller, command) = with_caller.split();
        let admission = self
            .authorize(caller, AccessRequest::Command(command))
            .and_then(|()| self.alarms.check(command))
            .and_then(|()| self.check_standby(command));
        if let Err(error) = admission {
            return Ok(Outcome {
                revision: self.revision,
                result: Err(error),
            });
        }

        let result = match command {
            // A change of a quota is encoded as a change of the role `QUOTA_ROLE`. Without
            // `Enforce`, it is applied to that role, as a release without quotas would do.
            Command::Auth(change) => match (rules.quotas, QuotaChange::from_command(command)) {
                (QuotaMode::Enforce, Some(change)) => self.change_quota(change, effects),
                _ => self.apply_auth(change, effects),
            }
            .map_err(WriteError::Rejected),
            Command::As { .. } => unreachable!("the command was split from its caller"),
            Command::Compact(compact) => self.compact(compact).map_err(WriteError::Rejected),
            Command::Txn(txn) => {
                self.write_atomically(values, rules, effects, |writer| writer.execute_txn(txn))
            }
            Command::DeleteRange(delete) => {
                self.write_atomically(values, rules, effects, |writer| writer.delete_range(delete))
            }
            Command::Put(put) => {
                self.write_atomically(values, rules, effects, |writer| writer.put_outside_txn(put))
            }
            Command::LeaseGrant(grant) => {
                // The user or client address that asks for the lease.
                let grantor = Grantor::from_command(&self.auth, with_caller);
                self.grant_lease(grant, &grantor, effects)
                    .map_err(WriteError::Rejected)
            }
            Command::LeaseRevoke(revoke) => self
                .revoke_lease(values, revoke, effects)
                .map_err(WriteError::Rejected),
            Command::LeaseRenew(renew) => Ok(self.renew_leases(renew, effects)),
            Command::LeaseExpire(expire) => Ok(self.expire_leases(values, expire, effects)),
            Command::Alarm(change) => self
                .alarms
                .apply(change, effects)
                .map_err(WriteError::Rejected),
            Command::Standby(change) => self
                .apply_standby(change, effects)
                .map_err(WriteError::Rejected),
        };

        let result = match result {
            Ok(response) => Ok(response),
            Err(WriteError::Rejected(error)) => Err(error),
            Err(WriteError::Storage(error)) => return Err(error),
        };
        Ok(Outcome {
            revision: self.revision,
            result,
        })
    }

    /// Applies a [`crate::LogCommand::RevokeLeases`]. A lease is not revoked if one of
    /// its keys was written after `max_key_revision`. With `None`, only leases without keys are
    /// revoked.
    pub(crate) fn apply_revocation<V: Values>(
        &mut self,
        values: &V,
        caller: &Caller,
        ids: &[i64],
        max_key_revision: Option<i64>,
        effects: &mut Effects,
    ) -> Outcome {
        // An alarm, or being a standby, forbids revoking these leases whenever it forbids revoking
        // a single lease, so the checks use a placeholder `LeaseRevoke`.
        let placeholder = Command::LeaseRevoke(LeaseRevoke::default());
        let result = self
            .authorize(caller, AccessRequest::Admin)
            .and_then(|()| self.alarms.check(&placeholder))
            .and_then(|()| self.check_standby(&placeholder))
            .map(|()| self.revoke_leases(values, ids, max_key_revision, effects));

        Outcome {
            revision: self.revision,
            result,
        }
    }

    /// Runs a write. If it fails, everything that it has written is rolled back.
    fn write_atomically<'a, V: Values>(
        &'a mut self,
        values: &'a V,
        rules: WriteRules<'_>,
        effects: &'a mut Effects,
        run: impl FnOnce(&mut CommandWriter<'a, V>) -> Result<Response, WriteError<V::Error>>,
    ) -> Result<Response, WriteError<V::Error>> {
        let mut writer = CommandWriter::new(self, values, effects).deriving(rules.derived_leases);
        let mut result = run(&mut writer);
        if rules.quotas == QuotaMode::Enforce
            && result.is_ok()
            && let Err(error) = writer.check_quotas()
        {
            result = Err(error.into());
        }

        match (&result, rules.ending) {
            (Ok(_), LeaseEnding::None) => writer.commit(),
            (Ok(_), ending) => *rules.ended_leases = writer.commit_and_end_leases(ending),
            (Err(_), _) => writer.roll_back(),
        }
        result
    }

    fn compact(&mut self, compact: &Compact) -> Result<Response, Error> {
        if compact.revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if compact.revision > self.revision {
            return Err(Error::FutureRevision);
        }

        self.compacted = compact.revision;
        Ok(Response::Compact)
    }

    /// Checks whether the caller has permission for a request, see `Auth::check`.
    ///
    /// # Errors
    /// If the caller lacks permission.
    pub fn authorize(&self, caller: &Caller, request: AccessRequest<'_>) -> Result<(), Error> {
        // Some requests for a lease need permission for every key that is attached to it.
        Ok(self
            .auth
            .check_with_lease_coverage(caller, request, |lease, permitted_keys| {
                permitted_keys.covers_keys(|from| self.leases.first_key_from(lease, from))
            })?)
    }

    /// Executes a transaction that does not write, without the log.
    ///
    /// # Errors
    /// The error of `values` if a value cannot be read.
    ///
    /// # Panics
    /// If the transaction is not [`Txn::is_read_only`].
    pub fn read_txn<V: Values>(&self, values: &V, txn: &Txn) -> Result<Outcome, V::Error> {
        assert!(
            txn.is_read_only(),
            "a transaction that writes goes through the log"
        );

        let branch = TxnBranch::choose(self, values, txn)?;
        let result = match branch.check_ranges(self) {
            Ok(()) => Ok(txn::execute_read_only(self, values, &branch)?),
            Err(error) => Err(error),
        };
        Ok(Outcome {
            revision: self.revision,
            result,
        })
    }

    /// Changes users or roles, or enables or disables authentication.
    fn apply_auth(
        &mut self,
        command: &AuthCommand,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        let changed_entries = self.auth.apply(command)?;
        self.add_auth_effects(changed_entries, effects);
        if affects_quota_role(command) {
            self.quotas = QuotaTable::from_auth(&self.auth);
        }
        Ok(Response::Auth)
    }

    /// Sets or removes a quota, and stores all quotas as the permissions of `QUOTA_ROLE`.
    fn change_quota(
        &mut self,
        change: QuotaChange,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        self.quotas
            .apply_change(change)
            .map_err(|_| AuthError::InvalidManagement)?;

        let changed_entries = self
            .auth
            .replace_role(QUOTA_ROLE, self.quotas.to_permissions());
        self.add_auth_effects(changed_entries, effects);
        Ok(Response::Auth)
    }

    /// Adds the changed users, roles and settings to `effects`, or their removal if they are gone.
    fn add_auth_effects(&self, changed_entries: Vec<ChangedAuthEntry>, effects: &mut Effects) {
        for changed_entry in changed_entries {
            match self.auth.metadata_entry(&changed_entry) {
                Some(entry) => effects.set_metadata(&MetadataEntry::Auth(entry)),
                None => effects.remove_metadata(&MetadataKey::Auth(changed_entry.into_key())),
            }
        }
    }
}
