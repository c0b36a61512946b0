//! The encodings of all values that leave this process: for logs, stores, backups and other nodes.
//!
//! May import `runtime`. The values themselves are in [`types`].
//!
//! A [`Record`] is written as a frame, which begins with a version. For each version of a record
//! there is a separate struct here, its *form*, with plain fields in a fixed order. A form never
//! changes and contains no types of openraft, so neither a new field nor a new release of openraft
//! makes old data unreadable. `golden/` contains the bytes of every version.
//!
//! **Each value is written in the oldest version that can represent it**, so that the previous
//! release can read it if possible. To change a record, add a new version beside the old ones: a
//! form, and an entry in `versions!`. Write it only under a [`protocol::Feature`] that all members
//! have. A [`Member`] needs none of that: its version 2 accepts any field, even one that this
//! release does not know.
//!
//! Commands and their results (`kv_core`) are encoded without a separate form, because they make up
//! most of the log. They are released, and never change. A new command is a variant of
//! `LogCommand`, with a version of the frame of its own.
//!
//! [`Member`]: crate::format::types::Member

mod command;
pub(crate) mod entry;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
#[cfg(test)]
mod golden;
mod log_command;
mod member;
pub(crate) mod peer;
pub(crate) mod point;
pub(crate) mod protocol;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod samples;
pub(crate) mod types;
mod vote;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

// `with_fixed_checksum` recomputes the checksum of a frame that a test has modified.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use frame::with_fixed_checksum;
pub(crate) use frame::{FormatError, MAX_FRAME_BYTES};
// The origin of a command says when and from where it was sent.
// `mark_with_quotas` turns an encoded command into one to which prefix quotas apply.
pub(crate) use log_command::{
    decode_command, decode_command_with_origin, encode_command, mark_deriving_leases,
    mark_ending_leases, mark_with_quotas,
};

/// The maximum size of an entry in the log, so that it also fits into a message to a follower.
pub(crate) const MAX_ENTRY_BYTES: usize = MAX_FRAME_BYTES / 2;

/// A value that can be written as a frame.
pub trait Record: Sized {
    /// Writes the value in the oldest version that can represent it.
    ///
    /// # Errors
    /// If it is larger than [`MAX_FRAME_BYTES`].
    fn to_frame(&self) -> Result<Bytes, FormatError>;

    /// Reads the body of a frame of this version.
    ///
    /// # Errors
    /// If this release does not know the version, or cannot decode the bytes.
    fn from_body(version: u8, body: &[u8]) -> Result<Self, FormatError>;
}

/// Writes a value as a frame.
///
/// # Errors
/// If it is larger than [`MAX_FRAME_BYTES`].
pub(crate) fn encode<T: Record>(value: &T) -> Result<Bytes, FormatError> {
    value.to_frame()
}

/// Reads a frame.
///
/// # Errors
/// See `FormatError`.
pub fn decode<T: Record>(frame: &[u8]) -> Result<T, FormatError> {
    let (version, body) = frame::verify_and_split(frame)?;
    T::from_body(version, body)
}

/// One version of the encoding of a value.
trait WireForm<T>: Serialize + DeserializeOwned {
    /// Converts a value. Returns `None` if this version cannot represent it.
    fn from_value(value: &T) -> Option<Self>;

    /// Converts the form back to the value.
    ///
    /// # Errors
    /// If the fields contradict each other.
    fn into_value(self) -> Result<T, FormatError>;
}

impl<T, F: WireForm<T>> WireForm<Option<T>> for Option<F> {
    fn from_value(value: &Option<T>) -> Option<Option<F>> {
        match value {
            Some(value) => F::from_value(value).map(Some),
            None => Some(None),
        }
    }

    fn into_value(self) -> Result<Option<T>, FormatError> {
        self.map(F::into_value).transpose()
    }
}

impl<T, F: WireForm<T>> WireForm<Vec<T>> for Vec<F> {
    fn from_value(values: &Vec<T>) -> Option<Vec<F>> {
        let mut forms = Vec::with_capacity(values.len());
        for value in values {
            forms.push(F::from_value(value)?);
        }
        Some(forms)
    }

    fn into_value(self) -> Result<Vec<T>, FormatError> {
        let mut values = Vec::with_capacity(self.len());
        for form in self {
            values.push(form.into_value()?);
        }
        Ok(values)
    }
}

/// Implements [`Record`] with the given versions, the oldest first.
macro_rules! versions {
    ($record:ty { $($version:literal => $form:ty),+ $(,)? }) => {
        impl $crate::format::Record for $record {
            fn to_frame(&self) -> Result<bytes::Bytes, $crate::format::FormatError> {
                $(if let Some(form) = <$form as $crate::format::WireForm<$record>>::from_value(self) {
                    return $crate::format::frame::encode($version, &form);
                })+
                unreachable!("the newest version can represent every value")
            }

            fn from_body(version: u8, body: &[u8]) -> Result<Self, $crate::format::FormatError> {
                match version {
                    $($version => $crate::format::frame::deserialize::<$form>(body)?.into_value(),)+
                    _ => Err($crate::format::FormatError::UnknownVersion(version)),
                }
            }
        }
    };
}
use versions;
