//! Requests: the commands in the log, and reads.
//!
//! The types mirror etcd v3's messages field by field, without what matters only to the API
//! (serializable reads, headers). [`Command::validate`] checks whether a command is well formed,
//! and [`crate::State::apply`] executes it.
//!
//! The cluster clock is the replicated time by which leases expire.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{AuthCommand, Caller, Error, StandbyChange, nesting};

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Writes one key.
    Put(Put),
    /// Deletes a key or a range of keys.
    DeleteRange(DeleteRange),
    /// Runs one of two lists of operations, depending on comparisons. All writes get the same
    /// revision.
    Txn(Txn),
    /// Discards the history below a revision.
    Compact(Compact),
    /// Changes users or roles, or enables or disables authentication.
    Auth(AuthCommand),
    /// A command with its caller. For all other commands the caller is anonymous.
    As {
        /// The caller.
        caller: Caller,
        /// The command.
        #[serde(deserialize_with = "nesting::deserialize_nested")]
        command: Box<Command>,
    },
    /// Grants a lease.
    LeaseGrant(LeaseGrant),
    /// Revokes a lease and deletes its keys.
    LeaseRevoke(LeaseRevoke),
    /// Restarts the TTL of leases.
    LeaseRenew(LeaseRenew),
    /// Ends expired leases.
    LeaseExpire(LeaseExpire),
    /// Raises or clears an alarm.
    Alarm(AlarmChange),
    /// Makes the cluster a standby of another one, copies data from there, or promotes it.
    Standby(StandbyChange),
}

impl Command {
    /// Adds the caller to the command. An anonymous caller is the default, and needs no wrapper.
    pub fn by(self, caller: Caller) -> Command {
        match caller {
            Caller::Anonymous => self,
            caller => Command::As {
                caller,
                command: Box::new(self),
            },
        }
    }

    /// The caller and the command itself, which is never a [`Command::As`].
    pub fn split(&self) -> (&Caller, &Command) {
        let Command::As { caller, command } = self else {
            return (&Caller::Anonymous, self);
        };
        // A nested `As` is not a caller: `Command::sent` uses it to store the client's address and
        // the time of the request.
        (caller, command.bare())
    }

    /// Whether the command has a field for the cluster clock, which only a leader can fill in.
    pub fn is_stamped(&self) -> bool {
        matches!(
            self.bare(),
            Command::LeaseGrant(_) | Command::LeaseRenew(_) | Command::LeaseExpire(_)
        )
    }

    /// Sets the command's `now_ms` field, if it has one, to the time of the cluster clock.
    pub fn stamp(&mut self, clock_ms: u64) {
        match self {
            Command::As { command, .. } => command.stamp(clock_ms),
            Command::LeaseGrant(LeaseGrant { now_ms, .. })
            | Command::LeaseRenew(LeaseRenew { now_ms, .. })
            | Command::LeaseExpire(LeaseExpire { now_ms, .. }) => *now_ms = clock_ms,
            _ => {}
        }
    }

    /// The command without its caller.
    pub fn bare(&self) -> &Command {
        let (_caller, command) = self.split();
        command
    }
}

/// Writes one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key, not empty.
    pub key: Bytes,
    /// The new value; empty with `ignore_value`.
    pub value: Bytes,
    /// The lease to attach the key to, 0 for none.
    pub lease: i64,
    /// Return the previous key-value pair.
    pub prev_kv: bool,
    /// Keep the current value; the key must exist.
    pub ignore_value: bool,
    /// Keep the current lease; the key must exist.
    pub ignore_lease: bool,
}

/// Deletes a key or a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRange {
    /// The first key, not empty.
    pub key: Bytes,
    /// The end of the range, see [`crate::KeyRange`].
    pub range_end: Bytes,
    /// Return the deleted key-value pairs.
    pub prev_kv: bool,
}

/// Reads a key or a range of keys at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The first key, not empty.
    pub key: Bytes,
    /// The end of the range, see [`crate::KeyRange`].
    pub range_end: Bytes,
    /// The maximum number of keys to return; 0 or less means all.
    pub limit: i64,
    /// The revision to read at; 0 or less means the current one.
    pub revision: i64,
    /// Direction of the sort.
    pub sort_order: SortOrder,
    /// What to sort by.
    pub sort_target: SortTarget,
    /// Return the keys without their values.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Leave out keys modified before this revision, unless 0.
    pub min_mod_revision: i64,
    /// Leave out keys modified after this revision, unless 0.
    pub max_mod_revision: i64,
    /// Leave out keys created before this revision, unless 0.
    pub min_create_revision: i64,
    /// Leave out keys created after this revision, unless 0.
    pub max_create_revision: i64,
}

/// Direction of a sort.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortOrder {
    /// Not specified: ascending.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}

/// What a range is sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortTarget {
    /// The key, as bytes.
    #[default]
    Key,
    /// How often the key was written since its creation.
    Version,
    /// The revision of its creation.
    Create,
    /// The revision of its last write.
    Mod,
    /// The value, as bytes.
    Value,
}

impl TryFrom<i32> for SortOrder {
    type Error = Error;

    /// Converts the number in etcd's enum.
    ///
    /// # Errors
    /// [`Error::InvalidSortOption`] if the number is unknown.
    fn try_from(number: i32) -> Result<Self, Error> {
        match number {
            0 => Ok(SortOrder::None),
            1 => Ok(SortOrder::Ascend),
            2 => Ok(SortOrder::Descend),
            _ => Err(Error::InvalidSortOption),
        }
    }
}

impl TryFrom<i32> for SortTarget {
    type Error = Error;

    /// Converts the number in etcd's enum.
    ///
    /// # Errors
    /// [`Error::InvalidSortOption`] if the number is unknown.
    fn try_from(number: i32) -> Result<Self, Error> {
        match number {
            0 => Ok(SortTarget::Key),
            1 => Ok(SortTarget::Version),
            2 => Ok(SortTarget::Create),
            3 => Ok(SortTarget::Mod),
            4 => Ok(SortTarget::Value),
            _ => Err(Error::InvalidSortOption),
        }
    }
}

/// Runs one of two lists of operations, depending on comparisons. All writes get the same revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Conditions for `success`. All must hold; an empty list always does.
    pub compare: Vec<Compare>,
    /// Runs if all conditions hold.
    pub success: Vec<Op>,
    /// Runs otherwise.
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether neither branch contains a write, at any depth. Such a transaction does not need the
    /// log: [`crate::State::read_txn`] executes it.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::DeleteRange(_) => false,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }
}

/// One operation inside a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A read, which sees earlier writes of the same transaction.
    Range(Range),
    /// A write of one key.
    Put(Put),
    /// A deletion.
    DeleteRange(DeleteRange),
    /// A nested transaction. Its conditions see the state before the outermost transaction.
    #[serde(deserialize_with = "nesting::deserialize_nested")]
    Txn(Txn),
}

/// A condition of a transaction, for one key or every key of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The first key, not empty.
    pub key: Bytes,
    /// The end of the range, see [`crate::KeyRange`].
    pub range_end: Bytes,
    /// How the attribute of the key must compare to the given value.
    pub result: CompareResult,
    /// The attribute, and the value to compare it with.
    pub target: CompareTarget,
}

/// How the attribute of the key must compare to the given value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareResult {
    /// The attribute is equal.
    #[default]
    Equal,
    /// The attribute is greater.
    Greater,
    /// The attribute is less.
    Less,
    /// The attribute differs.
    NotEqual,
}

/// An attribute of a key, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The key's version; 0 if it does not exist.
    Version(i64),
    /// The revision of its creation; 0 if it does not exist.
    Create(i64),
    /// The revision of its last write; 0 if it does not exist.
    Mod(i64),
    /// The key's value. The condition never holds if the key does not exist.
    Value(Bytes),
    /// The key's lease; 0 if the key has none or does not exist.
    Lease(i64),
}

/// Discards the history below a revision: later reads below it fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compact {
    /// The oldest revision that can still be read afterwards.
    pub revision: i64,
}

/// Grants a lease, which expires when its TTL has passed on the cluster clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The lease ID, not 0. The proposer chooses one if the client did not.
    pub id: i64,
    /// The TTL in seconds, see [`crate::LeaseTerm::TTL_S_MIN`].
    pub ttl_s: i64,
    /// The cluster clock in milliseconds, set by the leader.
    pub now_ms: u64,
}

/// Revokes a lease: all its keys are deleted at one revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRevoke {
    /// The lease ID.
    pub id: i64,
}

/// Restarts the TTL of leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRenew {
    /// The lease IDs.
    pub ids: Vec<i64>,
    /// The cluster clock in milliseconds, set by the leader.
    pub now_ms: u64,
}

/// Ends those of the given leases that have expired, like a [`LeaseRevoke`] for each. Without IDs
/// it only advances the cluster clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseExpire {
    /// The lease IDs. Leases that do not exist or were renewed are skipped.
    pub ids: Vec<i64>,
    /// The cluster clock in milliseconds, set by the leader.
    pub now_ms: u64,
}

/// A problem of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// The member's quota or disk is full.
    NoSpace,
    /// The member's data is corrupt.
    Corrupt,
}

/// An alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The affected member.
    pub member_id: u64,
    /// The kind of problem.
    pub kind: AlarmKind,
    /// Whether the member raised the alarm automatically and also clears it. Otherwise it stays
    /// until a client clears it.
    pub by_itself: bool,
}

/// Raises or clears an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmChange {
    /// The alarm. [`Alarm::by_itself`] only matters when raising it.
    pub alarm: Alarm,
    /// Whether to raise the alarm; otherwise it is cleared.
    pub raise: bool,
}
