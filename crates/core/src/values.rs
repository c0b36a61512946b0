//! Access to the values of keys, which are not part of the state.

use crate::{KeyValue, Revision};

/// Reads key-value pairs by [`Revision`], which identifies one write within a transaction.
pub trait Values {
    /// Why a value could not be read. This is a fault of the node, never a response to a client.
    type Error;

    /// Returns the content of the [`crate::Record::Put`] at `at`. It is only called for puts that
    /// have not been removed after a compaction.
    ///
    /// # Errors
    /// If the value cannot be read.
    fn get(&self, at: Revision) -> Result<KeyValue, Self::Error>;
}

impl<V: Values + ?Sized> Values for &V {
    type Error = V::Error;

    fn get(&self, at: Revision) -> Result<KeyValue, Self::Error> {
        (**self).get(at)
    }
}
