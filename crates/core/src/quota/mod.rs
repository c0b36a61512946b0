//! Prefix quotas: limits on the bytes and keys under a prefix.
//!
//! Quotas are stored as the permissions of a reserved role, which has no users. Snapshots, etcd's
//! backup format, archives and standby clusters all carry roles, so none of their formats changes.
//! Usage is not stored: it is derived from the key index, and therefore cannot drift.
//!
//! Releases without quotas would accept a write that this one rejects. Quotas therefore only apply
//! to [`crate::LogCommand::WithQuotas`], which those releases cannot decode.

mod definition;
mod table;

pub use definition::{
    PREFIX_BYTES_MAX, QUOTA_ROLE, QUOTAS_MAX, Quota, QuotaChange, QuotaChangeError,
    affects_quota_role,
};
pub(crate) use table::QuotaTable;
pub use table::{ExceededLimit, QuotaStatus, QuotaViolation};
