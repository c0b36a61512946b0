//! Errors that abort a salvage.

use std::io;

use crate::{EngineError, OpenError, StoreFault, codec::Damage};

/// Why a store cannot be salvaged.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The data is damaged or inconsistent. A salvage that starts from another copy of the store's
    /// index may still succeed.
    #[error("{0}")]
    Unusable(String),
    /// A later release has written the store.
    #[error(transparent)]
    NewerVersion(OpenError),
    /// Not damage, but for example a missing permission, or no scratch space.
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) type Result<T> = std::result::Result<T, SalvageError>;

pub(super) fn unusable_error(error: impl ToString) -> SalvageError {
    SalvageError::Unusable(error.to_string())
}

/// Turns an error that is caused by damage into `None`.
pub(super) fn ignore_damage<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(SalvageError::Unusable(_)) => Ok(None),
        result => result.map(Some),
    }
}

impl From<StoreFault> for SalvageError {
    fn from(fault: StoreFault) -> SalvageError {
        match fault {
            StoreFault::Damaged(reason) => SalvageError::Unusable(reason),
            fault => io::Error::other(fault).into(),
        }
    }
}

impl From<EngineError> for SalvageError {
    fn from(error: EngineError) -> SalvageError {
        StoreFault::from(error).into()
    }
}

impl From<Damage> for SalvageError {
    fn from(damage: Damage) -> SalvageError {
        unusable_error(damage)
    }
}
