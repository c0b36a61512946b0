//! Alarms: known problems of a member, and what is rejected because of them. The rules are etcd's.
//!
//! NOSPACE rejects commands that make the store larger, so that deleting and compacting remain
//! possible. CORRUPT rejects all changes of data. Reads are never rejected.

use std::collections::BTreeMap;

use crate::metadata::{MetadataEntry, MetadataKey};
use crate::{Alarm, AlarmChange, AlarmKind, Command, Effects, Error, Op, Response, StandbyChange};

/// The maximum number of raised alarms. Without a limit, clients could raise one for every possible
/// member ID.
pub const ALARMS_MAX: usize = 1024;

/// The raised alarms by member ID and kind. The value is [`Alarm::by_itself`]: whether the member
/// raised the alarm automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms(BTreeMap<(u64, AlarmKind), bool>);

impl Alarms {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.0
            .iter()
            .map(|(&(member_id, kind), &is_automatic)| Alarm {
                member_id,
                kind,
                by_itself: is_automatic,
            })
    }

    pub(crate) fn metadata(&self) -> impl Iterator<Item = MetadataEntry> {
        self.iter().map(MetadataEntry::Alarm)
    }

    /// Restores an alarm from [`Alarms::metadata`].
    pub(crate) fn restore(&mut self, alarm: Alarm) {
        self.0
            .insert((alarm.member_id, alarm.kind), alarm.by_itself);
    }

    /// Raises or clears an alarm and returns it. Raising it again has no effect, with one
    /// exception: if a client raises an alarm that the member has raised automatically, it stays
    /// until a client clears it.
    pub(crate) fn apply(
        &mut self,
        change: &AlarmChange,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        let alarm = if change.raise {
            Some(self.raise(change.alarm, effects)?)
        } else {
            self.clear(change.alarm, effects)
        };
        Ok(Response::Alarm { alarm })
    }

    fn raise(&mut self, mut alarm: Alarm, effects: &mut Effects) -> Result<Alarm, Error> {
        let key = (alarm.member_id, alarm.kind);
        if !self.0.contains_key(&key) && self.0.len() >= ALARMS_MAX {
            return Err(Error::TooManyAlarms);
        }

        let was_raised_by_client = self.0.get(&key).is_some_and(|&is_automatic| !is_automatic);
        if was_raised_by_client {
            alarm.by_itself = false;
        }

        let previous = self.0.insert(key, alarm.by_itself);
        if previous != Some(alarm.by_itself) {
            effects.set_metadata(&MetadataEntry::Alarm(alarm));
        }
        Ok(alarm)
    }

    /// Returns the cleared alarm; `None` if it was not raised.
    fn clear(&mut self, alarm: Alarm, effects: &mut Effects) -> Option<Alarm> {
        let is_automatic = self.0.remove(&(alarm.member_id, alarm.kind))?;
        effects.remove_metadata(&MetadataKey::Alarm(alarm.member_id, alarm.kind));
        Some(Alarm {
            by_itself: is_automatic,
            ..alarm
        })
    }

    /// Rejects commands that the raised alarms forbid.
    pub(crate) fn check(&self, command: &Command) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }

        let is_raised = |kind| self.0.keys().any(|(_, raised_kind)| *raised_kind == kind);
        if is_raised(AlarmKind::Corrupt) && command.changes_data() {
            return Err(Error::Corrupt);
        }
        if is_raised(AlarmKind::NoSpace) && command.grows() {
            return Err(Error::NoSpace);
        }
        Ok(())
    }
}

impl Command {
    /// Whether it can make the store larger. Deleting and compacting remain possible without free
    /// space.
    pub fn grows(&self) -> bool {
        fn contains_put(ops: &[Op]) -> bool {
            ops.iter().any(|op| match op {
                Op::Put(_) => true,
                Op::Txn(txn) => contains_put(&txn.success) || contains_put(&txn.failure),
                Op::Range(_) | Op::DeleteRange(_) => false,
            })
        }

        let without_caller = self.bare();
        match without_caller {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            // A standby cluster grows by copying revisions from its primary. The exception is in
            // the logs of earlier releases, whose forced promotions did not clear the alarm.
            Command::Standby(StandbyChange::Copy(copied)) => !copied.is_era_start(),
            Command::Txn(txn) => contains_put(&txn.success) || contains_put(&txn.failure),
            // They free space, or leave the amount of data as it is.
            Command::DeleteRange(_)
            | Command::Compact(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseRenew(_)
            | Command::LeaseExpire(_) => false,
            // Operators need them to log in, to disarm the alarm and to fail over.
            Command::Auth(_) | Command::Alarm(_) | Command::Standby(_) => false,
            // `bare` has removed it.
            Command::As { .. } => false,
        }
    }

    /// Whether it lets a client change keys, their history, or which leases exist. Expiry is not
    /// included: leases still expire.
    fn changes_data(&self) -> bool {
        match self.bare() {
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::LeaseRevoke(_)
            | Command::Standby(_) => true,
            // Holders keep their locks, and lose them when they stop renewing.
            Command::LeaseRenew(_) | Command::LeaseExpire(_) => false,
            // Operators need them to log in and to disarm the alarm.
            Command::Auth(_) | Command::Alarm(_) => false,
            // `bare` has removed it.
            Command::As { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Compact, DeleteRange, KeyValue, LeaseGrant, LeaseRenew, Outcome, Put, Range, Restorer,
        Revision, State, Txn, Values,
    };

    const BY_MEMBER: bool = true;
    const BY_CLIENT: bool = false;
    const RAISE: bool = true;
    const CLEAR: bool = false;

    /// A store whose values are never read.
    struct NoValues;

    impl Values for NoValues {
        type Error = Revision;

        fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
            Err(at)
        }
    }

    fn apply(state: &mut State, command: Command) -> Result<Response, Error> {
        let outcome = state.apply(&NoValues, &command, &mut Effects::default());
        let Outcome { result, .. } = outcome.expect("nothing is read");
        result
    }

    fn change_alarm(
        state: &mut State,
        member_id: u64,
        kind: AlarmKind,
        is_automatic: bool,
        raise: bool,
    ) -> Option<Alarm> {
        let alarm = Alarm {
            member_id,
            kind,
            by_itself: is_automatic,
        };
        match apply(state, Command::Alarm(AlarmChange { alarm, raise })) {
            Ok(Response::Alarm { alarm }) => alarm,
            other => panic!("{other:?}"),
        }
    }

    fn put() -> Command {
        Command::Put(Put {
            key: "a".into(),
            ..Put::default()
        })
    }

    fn delete() -> Command {
        Command::DeleteRange(DeleteRange {
            key: "a".into(),
            ..DeleteRange::default()
        })
    }

    fn txn(op: Op) -> Command {
        Command::Txn(Txn {
            success: vec![op],
            ..Txn::default()
        })
    }

    fn grant(id: i64) -> Command {
        Command::LeaseGrant(LeaseGrant {
            id,
            ttl_s: 60,
            now_ms: 1,
        })
    }

    #[test]
    fn without_space_only_growing_commands_are_rejected() {
        let mut state = State::new();
        apply(&mut state, put()).unwrap();
        change_alarm(&mut state, 7, AlarmKind::NoSpace, BY_CLIENT, RAISE).unwrap();

        let nested = Op::Txn(Txn {
            failure: vec![Op::Put(Put::default())],
            ..Txn::default()
        });
        for command in [
            put(),
            txn(Op::Put(Put {
                key: "b".into(),
                ..Put::default()
            })),
            txn(nested),
            grant(1),
        ] {
            assert_eq!(apply(&mut state, command), Err(Error::NoSpace));
        }

        let range = Op::Range(Range {
            key: "x".into(),
            ..Range::default()
        });
        for command in [
            txn(range),
            delete(),
            Command::Compact(Compact { revision: 2 }),
        ] {
            apply(&mut state, command).unwrap();
        }

        change_alarm(&mut state, 7, AlarmKind::NoSpace, BY_CLIENT, CLEAR).unwrap();
        apply(&mut state, put()).unwrap();
    }

    #[test]
    fn with_a_corrupt_member_data_cannot_be_changed() {
        let mut state = State::new();
        apply(&mut state, put()).unwrap();
        change_alarm(&mut state, 7, AlarmKind::Corrupt, BY_CLIENT, RAISE).unwrap();

        let delete_op = Op::DeleteRange(DeleteRange {
            key: "a".into(),
            ..DeleteRange::default()
        });
        for command in [
            put(),
            delete(),
            txn(delete_op),
            Command::Compact(Compact { revision: 1 }),
            grant(1),
        ] {
            assert_eq!(apply(&mut state, command), Err(Error::Corrupt));
        }

        // Lease renewals are still accepted.
        let renew = LeaseRenew {
            ids: vec![1],
            now_ms: 2,
        };
        apply(&mut state, Command::LeaseRenew(renew)).unwrap();
        assert_eq!(state.revision(), 2);
    }

    #[test]
    fn alarm_raised_by_a_client_never_becomes_automatic() {
        let mut state = State::new();
        let raise = |state: &mut State, is_automatic| {
            change_alarm(state, 7, AlarmKind::NoSpace, is_automatic, RAISE).unwrap()
        };

        assert!(raise(&mut state, BY_MEMBER).by_itself);
        assert!(!raise(&mut state, BY_CLIENT).by_itself);
        assert!(!raise(&mut state, BY_MEMBER).by_itself);

        // Clearing another member's alarm, or another kind, leaves this one raised.
        assert_eq!(
            change_alarm(&mut state, 8, AlarmKind::NoSpace, BY_CLIENT, CLEAR),
            None
        );
        assert_eq!(
            change_alarm(&mut state, 7, AlarmKind::Corrupt, BY_CLIENT, CLEAR),
            None
        );
        assert_eq!(state.alarms().count(), 1);
    }

    #[test]
    fn the_number_of_alarms_is_limited() {
        let mut state = State::new();
        for id in 0..ALARMS_MAX as u64 {
            change_alarm(&mut state, id, AlarmKind::NoSpace, BY_CLIENT, RAISE).unwrap();
        }

        let alarm = Alarm {
            member_id: u64::MAX,
            kind: AlarmKind::NoSpace,
            by_itself: false,
        };
        let over_limit = Command::Alarm(AlarmChange { alarm, raise: true });
        assert_eq!(apply(&mut state, over_limit), Err(Error::TooManyAlarms));
        // An alarm that is already raised does not count again.
        assert!(change_alarm(&mut state, 3, AlarmKind::NoSpace, BY_CLIENT, RAISE).is_some());
    }

    #[test]
    fn alarms_are_restored_from_metadata() {
        let mut state = State::new();
        change_alarm(&mut state, 7, AlarmKind::NoSpace, BY_MEMBER, RAISE);
        change_alarm(&mut state, 7, AlarmKind::Corrupt, BY_CLIENT, RAISE);
        change_alarm(&mut state, 3, AlarmKind::NoSpace, BY_CLIENT, RAISE);

        let mut restorer = Restorer::new();
        for entry in state.metadata() {
            let decoded =
                MetadataEntry::from_bytes(&entry.key().to_bytes(), &entry.to_bytes()).unwrap();
            restorer.push_metadata(decoded).unwrap();
        }

        assert_eq!(
            restorer
                .finish(state.revision(), state.compacted())
                .unwrap(),
            state
        );
    }
}
