//! Applies commands to the state.

use crate::txn::{self, Branch};
use crate::write::{Stop, Writer};
use crate::{
    AuthCommand, Caller, Command, Compact, Effects, Error, MetadataEntry, MetadataKey, Outcome,
    Request, Response, State, Txn, Values,
};

impl State {
    /// Applies one committed command.
    ///
    /// Appends the changes to `effects`. The caller must make them durable together with the
    /// applied index, and provide the records to the next command through `view`.
    ///
    /// A command that was not validated (see [`Command::validate`]) is still applied or rejected
    /// identically on every node.
    ///
    /// # Errors
    /// The error of `view` if a value cannot be read. Nothing has changed then, and the node must
    /// not continue with the next command.
    pub fn apply<V: Values>(
        &mut self,
        view: &V,
        command: &Command,
        effects: &mut Effects,
    ) -> Result<Outcome, V::Error> {
        let (caller, command) = command.split();
        let allowed = self
            .authorize(caller, Request::Command(command))
            .and_then(|()| self.alarms.check(command))
            .and_then(|()| self.check_standby(command));
        if let Err(refused) = allowed {
            return Ok(Outcome {
                revision: self.revision,
                result: Err(refused),
            });
        }
        let answer = match command {
            Command::Auth(change) => self.change_auth(change, effects).map_err(Stop::Refused),
            Command::As { .. } => unreachable!("the command was split from its caller"),
            Command::Compact(compact) => self.compact(compact).map_err(Stop::Refused),
            Command::Txn(txn) => self.write(view, effects, |writer| writer.txn(txn)),
            Command::DeleteRange(delete) => {
                self.write(view, effects, |writer| writer.delete_range(delete))
            }
            Command::Put(put) => self.write(view, effects, |writer| writer.single_put(put)),
            Command::LeaseGrant(grant) => self.lease_grant(grant, effects).map_err(Stop::Refused),
            Command::LeaseRevoke(revoke) => self
                .lease_revoke(view, revoke, effects)
                .map_err(Stop::Refused),
            Command::LeaseRenew(renew) => Ok(self.lease_renew(renew, effects)),
            Command::LeaseExpire(expire) => Ok(self.lease_expire(view, expire, effects)),
            Command::Alarm(change) => self.alarms.change(change, effects).map_err(Stop::Refused),
            Command::Standby(change) => self.change_standby(change, effects).map_err(Stop::Refused),
        };
        match answer {
            Ok(response) => Ok(Outcome {
                revision: self.revision,
                result: Ok(response),
            }),
            Err(Stop::Refused(error)) => Ok(Outcome {
                revision: self.revision,
                result: Err(error),
            }),
            Err(Stop::Fault(error)) => Err(error),
        }
    }

    /// Runs a write. If it fails, everything that it has written is rolled back.
    fn write<'a, V: Values>(
        &'a mut self,
        view: &'a V,
        effects: &'a mut Effects,
        run: impl FnOnce(&mut Writer<'a, V>) -> Result<Response, Stop<V::Error>>,
    ) -> Result<Response, Stop<V::Error>> {
        let mut writer = Writer::new(self, view, effects);
        let answer = run(&mut writer);
        match &answer {
            Ok(_) => writer.commit(),
            Err(_) => writer.roll_back(),
        }
        answer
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
    pub fn authorize(&self, caller: &Caller, request: Request<'_>) -> Result<(), Error> {
        Ok(self.auth.check(caller, request, self)?)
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
        let branch = Branch::decide(self, values, txn)?;
        let result = match branch.check_ranges(self) {
            Ok(()) => Ok(txn::read(self, values, &branch)?),
            Err(error) => Err(error),
        };
        Ok(Outcome {
            revision: self.revision,
            result,
        })
    }

    /// Changes users or roles, or enables or disables authentication.
    fn change_auth(
        &mut self,
        command: &AuthCommand,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        for changed in self.auth.change(command)? {
            match self.auth.entry(&changed) {
                Some(entry) => effects.set(&MetadataEntry::Auth(entry)),
                None => effects.remove(&MetadataKey::Auth(changed.key())),
            }
        }
        Ok(Response::Auth)
    }
}
