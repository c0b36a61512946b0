//! Errors of the data model. They are the same on every node. Errors that etcd has as well have
//! exactly its text.
//!
//! Faults of a node, such as an unreadable value, are not included. They are the error type of
//! [`crate::Values`] and stop the node.

use serde::{Deserialize, Serialize};

use crate::{AuthError, StandbyError};

/// Why a request was rejected. Clients compare the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Error {
    /// A request or one of its operations has no key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` was set for a key that does not exist, or an operation of a
    /// transaction is empty.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A value was given together with `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A lease was given together with `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has more operations than [`crate::Limits::max_txn_ops`].
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction would write a key twice, or write a key that it deletes.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or target does not exist.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The revision is below the compacted one.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision is above the current one.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// There is no lease with this ID.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// An error about users, roles or permissions.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// There is already a lease with this ID.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The TTL is above [`crate::LeaseTerm::TTL_S_MAX`].
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The alarm NOSPACE is raised, and the command could make the store larger.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// The alarm CORRUPT is raised, and the command would change data.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// [`crate::ALARMS_MAX`] alarms are raised.
    #[error("quorate: too many alarms")]
    TooManyAlarms,
    /// Transactions are nested deeper than [`crate::NESTING_MAX`] allows.
    #[error("quorate: transactions are nested too deeply")]
    NestedTooDeep,
    /// An error about a standby.
    #[error(transparent)]
    Standby(#[from] StandbyError),
}
