//! Changes a stored document without losing what other programs have put into it.

use std::fmt;
use std::ops::{Deref, DerefMut};

use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{Compare, PutRequest, RequestOp};
use kv_proto::mvccpb::KeyValue;
use serde::{Serialize, de::DeserializeOwned};

use crate::keys::put_request;
use crate::lock_queue::request_op;
use crate::unknown_fields::serialize_keeping;
use crate::{Document, DocumentError, Documents};

/// A document that was read in order to be changed. Created by [`Documents::edit`], and
/// dereferences to the document's value.
///
/// Saving a draft keeps the document's lease, unless the handle has one from
/// [`Documents::with_lease`]. It also keeps the fields that `T` does not have, such as those that a
/// newer version of the program has added, at any depth. An item of an array keeps them, wherever
/// it moves, if it is unchanged or if its first field is unchanged and unique in the array. So
/// declare the ID of an item first.
pub struct Draft<T> {
    documents: Documents<T>,
    document: Document<T>,
    stored: KeyValue,
}

impl<T: Serialize + DeserializeOwned> Documents<T> {
    /// Applies `change` to a document and stores the result. If someone else was faster, reads the
    /// document again and repeats the change. Keeps unknown fields and the lease, like a [`Draft`].
    /// `None` if the document does not exist.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn modify(
        &self,
        name: &str,
        mut change: impl FnMut(&mut T),
    ) -> Result<Option<Document<T>>, DocumentError> {
        while let Some(mut draft) = self.edit(name).await? {
            change(&mut draft);
            match draft.save().await {
                // Another writer has succeeded, so the writers together always make progress.
                Err(DocumentError::Changed(_)) => {}
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    /// Reads a document in order to change it. `None` if it does not exist. Use this instead of
    /// [`Documents::modify`] if the change can fail, or is part of a larger transaction.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn edit(&self, name: &str) -> Result<Option<Draft<T>>, DocumentError> {
        let Some(stored) = self.read_stored(name).await? else {
            return Ok(None);
        };
        Ok(Some(Draft {
            documents: self.clone(),
            document: self.parse(&stored)?,
            stored,
        }))
    }
}

impl<T: Serialize + DeserializeOwned> Draft<T> {
    /// Stores the draft, if nobody else has changed the document since it was read.
    ///
    /// # Errors
    /// [`DocumentError::Changed`], [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn save(self) -> Result<Document<T>, DocumentError> {
        let (conditions, changes) = (vec![self.unchanged()], vec![self.put()?]);
        match self
            .documents
            .client()
            .change_if(conditions, changes)
            .await?
        {
            Some(revision) => Ok(Document {
                revision,
                ..self.document
            }),
            None => Err(DocumentError::Changed(self.document.name)),
        }
    }

    /// Builds a condition that the document has not changed since it was read.
    pub fn unchanged(&self) -> Compare {
        self.documents.unchanged(&self.document)
    }

    /// Builds a change that stores the draft, for a transaction that also has the condition
    /// [`Draft::unchanged`]. Sends nothing.
    ///
    /// # Errors
    /// [`DocumentError::Json`].
    pub fn put(&self) -> Result<RequestOp, DocumentError> {
        let json = serialize_keeping(&self.stored.value, &self.document.value);
        let json = json.map_err(|source| DocumentError::Json {
            name: self.document.name.clone(),
            source,
        })?;

        Ok(request_op(Request::RequestPut(PutRequest {
            lease: self.documents.lease().unwrap_or(self.stored.lease),
            ..put_request(&self.stored.key, json)
        })))
    }

    /// The document with the changes so far, and with the revision at which it was read.
    pub fn document(&self) -> &Document<T> {
        &self.document
    }
}

impl<T> Deref for Draft<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.document.value
    }
}

impl<T> DerefMut for Draft<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.document.value
    }
}

impl<T: fmt::Debug> fmt::Debug for Draft<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Draft").field(&self.document).finish()
    }
}
