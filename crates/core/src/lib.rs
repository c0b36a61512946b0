//! Quorate's replicated state machine: etcd's data model, without I/O.
//!
//! [`State`] holds what is needed in memory: the current and the compacted revision, an index of
//! the revisions at which each key was written, and replicated metadata such as leases and users
//! ([`MetadataEntry`]). The [`KeyValue`]s themselves stay on disk.
//!
//! [`State::apply`] executes a [`Command`] from the log: it changes the state, appends the records
//! and metadata to store to [`Effects`], and returns the [`Outcome`] for the client.
//! [`State::plan`] decides which revisions a read has to fetch.
//!
//! The state machine is deterministic: the same commands in the same order produce the same records
//! and outcomes on every node. That is why this crate has no clock, randomness, hash maps, I/O or
//! logging, and no dependency that provides them.
//!
//! The caller is responsible for storing records and metadata ([`Values`] reads records back), for
//! the timestamps in commands, for watches (which follow the records), for checking passwords and
//! tokens, and for the API.
//!
//! ```
//! use kv_core::{Command, Effects, KeyValue, Put, Range, Record, Revision, State, Values};
//! use std::collections::BTreeMap;
//!
//! struct Memory(BTreeMap<Revision, Record>);
//! impl Values for Memory {
//!     type Error = Revision;
//!     fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
//!         match self.0.get(&at) {
//!             Some(Record::Put(kv)) => Ok(kv.clone()),
//!             _ => Err(at),
//!         }
//!     }
//! }
//!
//! let mut state = State::new();
//! let mut disk = Memory(BTreeMap::new());
//! let mut effects = Effects::default();
//! let put = Put { key: "a".into(), value: "1".into(), ..Put::default() };
//! let outcome = state.apply(&disk, &Command::Put(put), &mut effects)?;
//! assert_eq!(outcome.revision, 2);
//! disk.0.extend(effects.records);
//!
//! let plan = state.plan(&Range { key: "a".into(), ..Range::default() }).unwrap();
//! assert_eq!(plan.finish(&disk)?.kvs[0].value, "1");
//! # Ok::<(), Revision>(())
//! ```

// Deliberate bugs, with which tests show that they can fail.
#[macro_use]
mod planted;

mod alarm;
mod apply;
mod auth;
mod author;
mod author_name;
mod changes;
mod clock_steps;
mod command;
mod copy;
mod derived_leases;
mod effects;
mod ended_leases;
mod error;
mod footprint;
mod history;
mod implicit_lease;
mod index;
mod index_scan;
mod intervals;
mod key;
mod key_map;
mod key_range;
mod keys_only;
mod large_revision;
mod lease;
mod lease_grants;
mod lease_queries;
mod lease_table;
mod level;
mod lineage;
mod log_command;
mod metadata;
mod nesting;
mod permissions;
mod plan;
mod quota;
mod record;
mod response;
mod restore;
mod restore_error;
mod revision_skip;
mod role;
mod saved_keys;
mod selector;
mod standby;
mod state;
mod subtree_stats;
mod sweep;
mod txn;
mod unswept;
mod usage;
mod usage_queries;
mod validate;
mod values;
mod write;

pub use alarm::ALARMS_MAX;
pub use auth::{
    Auth, AuthCommand, AuthError, AuthMetadata, AuthMetadataKey, Caller, PasswordHash, Permission,
    PermissionKind, PermissionRange, Secret, Settings, User,
};
// `Origin` is when and from where a command was sent, and `Authorship` the time and author of a
// revision. `Attribution` holds what is needed to find the authors of a command's revisions.
pub use author::{Attribution, Author, Authorship, Origin};
// The stream of `Changes` that a cluster passes on to another. A `Position` is a place in it, and
// `Parts` splits its records into batches. `SharedMetadata` is the leases, users and roles, and a
// `MetadataStep` is what one log entry did to them.
pub use changes::{Changes, MetadataStep, Parts, Position, SharedMetadata};
// A `ClockStep` records that a clock has gone back.
pub use clock_steps::{ClockStep, ClockSteps, RevisionTime};
pub use command::{
    Alarm, AlarmChange, AlarmKind, Command, Compact, Compare, CompareResult, CompareTarget,
    DeleteRange, LeaseExpire, LeaseGrant, LeaseRenew, LeaseRevoke, Op, Put, Range, SortOrder,
    SortTarget, Txn,
};
pub use derived_leases::{raise_requested_ttls, requests_ttl, ttl_request};
pub use effects::Effects;
pub use ended_leases::EndedLeases;
pub use error::Error;
pub use implicit_lease::{derived_ttl_s, implicit_lease_id, is_implicit_lease};
pub use index_scan::{KeyWrite, KeyWrites, ValueLocation};
pub use key_range::{KeyRange, prefix_end};
pub use keys_only::KeyLookup;
// A revision that is too large for one log entry, in the form in which a standby applies it.
pub use large_revision::LargeRevision;
pub use lease_grants::{GRANTORS_MAX, Grantor, LeaseCounts, LeaseGrants, WriteCounts};
pub use lease_queries::LeaseUsage;
pub use lease_table::LeaseSummary;
// A `Level` lists one level of a hierarchy of keys, like a directory.
pub use level::{Level, LevelEntry, LevelRequest};
// `Evidence` tells whether two clusters have the same lineage. A `Fork` is where a lineage
// diverged from another, and a `PrimaryTerm` the time during which one cluster is primary.
pub use lineage::{Evidence, Fork, Lineage, PrimaryTerm};
// An `Amendment` replaces the cluster configuration together with applying a command.
pub use log_command::{Amendment, LogCommand};
// A `LeaseTerm` is the TTL and expiry of a lease, not a Raft term.
pub use metadata::{
    LeaseTerm, METADATA_BYTES_MAX, MetadataChange, MetadataEntry, MetadataKey, UnreadableMetadata,
};
pub use nesting::NESTING_MAX;
pub use permissions::{AccessRequest, LeaseKeys};
pub use plan::Plan;
pub use quota::{
    ExceededLimit, PREFIX_BYTES_MAX, QUOTA_ROLE, QUOTAS_MAX, Quota, QuotaChange, QuotaChangeError,
    QuotaStatus, QuotaViolation, affects_quota_role,
};
// A `RecordHead` is a record without its value.
pub use record::{KeyValue, Record, RecordHead, Revision};
pub use response::{Outcome, RangeResult, Response};
pub use restore::Restorer;
pub use restore_error::RestoreError;
// How a restored cluster avoids revisions that were issued before.
pub use revision_skip::{RevisionSkip, SkipTarget};
// `Role` is a cluster's state in a failover. Each forced promotion begins a later `Epoch`.
pub use role::{Epoch, Promotion, Role};
// A saved slice of the key index, from which a `Restorer` rebuilds it.
pub use saved_keys::{SavedKeys, SavedKeysError};
pub use selector::{KeySelector, shortest_separator};
// `Copied` is a batch of data for a standby, and `ERA_REVISIONS` the length of an epoch.
pub use standby::{Copied, ERA_REVISIONS, Source, StandbyChange, StandbyError};
pub use state::State;
// The result of one step of a sweep.
pub use sweep::Swept;
pub use unswept::UnsweptWrite;
pub use usage::{KeyUsage, WRITE_OVERHEAD_BYTES};
pub use usage_queries::KeySize;
pub use validate::Limits;
pub use values::Values;
