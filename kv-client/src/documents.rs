//! Typed documents, stored as JSON.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_proto::mvccpb::KeyValue;
use serde::{Serialize, de::DeserializeOwned};

use crate::key_range::prefix_start;
use crate::keys::put_request;
use crate::lock_queue::request_op;
use crate::unknown_fields::serialize_keeping;
use crate::{Client, Error, Follow, prefix_end};

/// The ID that stands for no lease in the protocol.
const NO_LEASE: i64 = 0;

/// The documents of one type, stored under a common prefix.
///
/// [`Documents::create`], [`Documents::update`] and [`Documents::delete`] change one document. To
/// change several documents atomically, give a [`Client::transaction`] conditions such as
/// [`Documents::unchanged`] and changes such as [`Documents::put_back`].
/// [`Documents::live_copy`] keeps all documents in memory.
pub struct Documents<T> {
    client: Client,
    prefix: String,
    /// The lease attached to written documents. With `None`, an updated document keeps its own.
    lease: Option<i64>,
    document_type: PhantomData<fn() -> T>,
}

/// A document as it was at one revision. Change its `value`, and pass it to
/// [`Documents::update`].
#[derive(Clone, PartialEq, Eq)]
pub struct Document<T> {
    /// The document's name: the key without the prefix.
    pub name: String,
    /// The document's content.
    pub value: T,
    /// The revision of its last change.
    pub revision: i64,
    /// What is stored at that revision, including the fields that `T` does not have.
    json: Bytes,
    lease: i64,
}

/// Why a document could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The store's error. After [`Error::OutcomeUnknown`], read the document to learn whether it
    /// was changed.
    #[error(transparent)]
    Store(#[from] Error),
    /// A document with this name already exists.
    #[error("{0} already exists")]
    Exists(String),
    /// The document was changed or deleted since it was read. Nothing was written: read it again.
    #[error("{0} has been changed since it was read")]
    Changed(String),
    /// The JSON does not fit the type.
    #[error("{name}: {source}")]
    Json {
        /// The document.
        name: String,
        /// The underlying JSON error.
        source: serde_json::Error,
    },
}

impl Client {
    /// Makes all changes in one transaction if all conditions hold. Returns the revision of the
    /// changes, or `None` if a condition does not hold: then nothing has changed.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, DocumentError, Documents};
    /// async fn rename(client: &Client, old: &str, new: &str) -> Result<bool, DocumentError> {
    ///     let notes: Documents<String> = Documents::new(client, "notes/");
    ///     let Some(note) = notes.get(old).await? else { return Ok(false) };
    ///     let conditions = vec![notes.unchanged(&note), notes.absent(new)];
    ///     let changes = vec![notes.remove(old), notes.put(new, &note.value)?];
    ///     Ok(client.change_if(conditions, changes).await?.is_some())
    /// }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::txn`].
    pub async fn change_if(
        &self,
        conditions: Vec<Compare>,
        changes: Vec<RequestOp>,
    ) -> Result<Option<i64>, Error> {
        let request = TxnRequest {
            compare: conditions,
            success: changes,
            failure: Vec::new(),
        };
        let response = self.txn(request).await?;

        let revision = response.header.map_or(0, |header| header.revision);
        Ok(response.succeeded.then_some(revision))
    }
}

impl<T: Serialize + DeserializeOwned> Documents<T> {
    /// The documents under a prefix, such as `products/`.
    pub fn new(client: &Client, prefix: impl Into<String>) -> Documents<T> {
        Documents {
            client: client.clone(),
            prefix: prefix.into(),
            lease: None,
            document_type: PhantomData,
        }
    }

    /// Returns a handle to these documents that attaches its writes to the lease with this ID, so
    /// they are deleted when it ends.
    #[must_use]
    pub fn with_lease(&self, id: i64) -> Documents<T> {
        Documents {
            lease: Some(id),
            ..self.clone()
        }
    }

    /// Returns a handle to these documents whose updates detach a document from its lease, so that
    /// it stays when the lease ends.
    #[must_use]
    pub fn without_lease(&self) -> Documents<T> {
        self.with_lease(NO_LEASE)
    }

    /// Returns a handle whose prefix is this one's followed by `name/`, like a subdirectory.
    #[must_use]
    pub fn below(&self, name: &str) -> Documents<T> {
        Documents {
            prefix: format!("{}{name}/", self.prefix),
            ..self.clone()
        }
    }

    /// Reads a document.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn get(&self, name: &str) -> Result<Option<Document<T>>, DocumentError> {
        let request = RangeRequest {
            key: self.key_of(name).into(),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        response.kvs.first().map(|kv| self.parse(kv)).transpose()
    }

    /// Reads up to `limit` documents in the order of their names, starting after the name `after`
    /// or with the first one.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn list(
        &self,
        after: Option<&str>,
        limit: u32,
    ) -> Result<Vec<Document<T>>, DocumentError> {
        let start_key = match after {
            // The smallest key after this document.
            Some(name) => (self.key_of(name) + "\0").into(),
            // The prefix itself, or `\0` if it is empty, because servers reject an empty key.
            None => prefix_start(self.prefix.as_bytes()),
        };
        let request = RangeRequest {
            key: start_key,
            ..Default::default()
        };
        self.read_range(request, limit).await
    }

    /// Reads the `limit` documents that were created last, the newest first. For this, the store
    /// sorts the keys of all documents under the prefix.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn newest(&self, limit: u32) -> Result<Vec<Document<T>>, DocumentError> {
        let request = RangeRequest {
            key: prefix_start(self.prefix.as_bytes()),
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            ..Default::default()
        };
        self.read_range(request, limit).await
    }

    /// Reads up to `limit` documents from the key of the request on.
    async fn read_range(
        &self,
        base_request: RangeRequest,
        limit: u32,
    ) -> Result<Vec<Document<T>>, DocumentError> {
        // The store would take a limit of 0 to mean all keys.
        if limit == 0 {
            return Ok(Vec::new());
        }

        let request = RangeRequest {
            range_end: prefix_end(self.prefix.as_bytes()),
            limit: limit.into(),
            ..base_request
        };
        let response = self.client.range(request).await?;
        response.kvs.iter().map(|kv| self.parse(kv)).collect()
    }

    /// Stores a new document.
    ///
    /// # Errors
    /// [`DocumentError::Exists`], [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn create(&self, name: &str, value: T) -> Result<Document<T>, DocumentError> {
        let put = self.new_put_request(name, &value)?;
        let document = self.write_if(self.absent(name), name, value, put).await?;
        document.ok_or_else(|| DocumentError::Exists(name.to_owned()))
    }

    /// Stores a changed document, if nobody else has changed it since it was read.
    ///
    /// The document keeps its lease, unless this handle comes from [`Documents::with_lease`] or
    /// [`Documents::without_lease`]. It also keeps the fields that `T` does not have, such as those
    /// that a newer version of the program has added, at any depth. An item of an array keeps them,
    /// wherever it moves, if it is unchanged or if its first field is unchanged and unique in the
    /// array. So declare the ID of an item first.
    ///
    /// # Errors
    /// [`DocumentError::Changed`], [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn update(&self, document: Document<T>) -> Result<Document<T>, DocumentError> {
        let (unchanged, put) = (self.unchanged(&document), self.put_back_request(&document)?);
        let Document { name, value, .. } = document;
        let updated = self.write_if(unchanged, &name, value, put).await?;
        updated.ok_or(DocumentError::Changed(name))
    }

    /// Reads a document, applies `change` and [updates](Documents::update) it. Starts again if
    /// someone else was faster. `None` if the document does not exist.
    ///
    /// # Errors
    /// [`DocumentError::Store`], [`DocumentError::Json`].
    pub async fn modify(
        &self,
        name: &str,
        mut change: impl FnMut(&mut T),
    ) -> Result<Option<Document<T>>, DocumentError> {
        while let Some(mut document) = self.get(name).await? {
            change(&mut document.value);
            match self.update(document).await {
                // Another writer has succeeded, so the writers together always make progress.
                Err(DocumentError::Changed(_)) => {}
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    /// Sends `put`, and returns the document that it has stored. `None` if the condition fails.
    async fn write_if(
        &self,
        condition: Compare,
        name: &str,
        value: T,
        put: PutRequest,
    ) -> Result<Option<Document<T>>, Error> {
        let (json, lease) = (put.value.clone(), put.lease);
        let changes = vec![request_op(Request::RequestPut(put))];
        let revision = self.client.change_if(vec![condition], changes).await?;
        Ok(revision.map(|revision| Document {
            name: name.to_owned(),
            value,
            revision,
            json,
            lease,
        }))
    }

    /// Deletes a document, if it has not been changed since it was read.
    ///
    /// # Errors
    /// [`DocumentError::Changed`], [`DocumentError::Store`].
    pub async fn delete(&self, document: Document<T>) -> Result<(), DocumentError> {
        let remove = self.remove(&document.name);
        let conditions = vec![self.unchanged(&document)];
        match self.client.change_if(conditions, vec![remove]).await? {
            Some(_) => Ok(()),
            None => Err(DocumentError::Changed(document.name)),
        }
    }

    /// Builds a condition that no document with this name exists.
    pub fn absent(&self, name: &str) -> Compare {
        Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: self.key_of(name).into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Default::default()
        }
    }

    /// Builds a condition that the document is still as it was read: unchanged if `last_read` is
    /// `Some`, and absent if it is `None`.
    pub fn as_read(&self, name: &str, last_read: Option<&Document<T>>) -> Compare {
        last_read.map_or_else(|| self.absent(name), |document| self.unchanged(document))
    }

    /// Builds a condition that a document has not changed since it was read.
    pub fn unchanged(&self, document: &Document<T>) -> Compare {
        Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key_of(&document.name).into(),
            target_union: Some(TargetUnion::ModRevision(document.revision)),
            ..Default::default()
        }
    }

    /// Builds a change for a transaction that stores a new document, or replaces one entirely,
    /// including its lease. To change a document, use [`Documents::put_back`]. Sends nothing.
    ///
    /// # Errors
    /// [`DocumentError::Json`].
    pub fn put(&self, name: &str, value: &T) -> Result<RequestOp, DocumentError> {
        let put = self.new_put_request(name, value)?;
        Ok(request_op(Request::RequestPut(put)))
    }

    /// Builds a change that stores a document as [`Documents::update`] does, for a transaction that
    /// also has the condition [`Documents::unchanged`]. Sends nothing.
    ///
    /// # Errors
    /// [`DocumentError::Json`].
    pub fn put_back(&self, document: &Document<T>) -> Result<RequestOp, DocumentError> {
        let put = self.put_back_request(document)?;
        Ok(request_op(Request::RequestPut(put)))
    }

    /// Builds a change for a transaction that deletes a document. Sends nothing.
    pub fn remove(&self, name: &str) -> RequestOp {
        request_op(Request::RequestDeleteRange(DeleteRangeRequest {
            key: self.key_of(name).into(),
            ..Default::default()
        }))
    }

    fn new_put_request(&self, name: &str, value: &T) -> Result<PutRequest, DocumentError> {
        let json = serde_json::to_vec(value).map_err(json_error(name))?;
        Ok(PutRequest {
            lease: self.lease.unwrap_or(NO_LEASE),
            ..put_request(self.key_of(name), json)
        })
    }

    fn put_back_request(&self, document: &Document<T>) -> Result<PutRequest, DocumentError> {
        let json = serialize_keeping(&document.json, &document.value);
        let json = json.map_err(json_error(&document.name))?;
        Ok(PutRequest {
            lease: self.lease.unwrap_or(document.lease),
            ..put_request(self.key_of(&document.name), json)
        })
    }

    fn key_of(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    pub(crate) fn name_of(&self, kv: &KeyValue) -> String {
        let name = kv.key.get(self.prefix.len()..).unwrap_or_default();
        String::from_utf8_lossy(name).into_owned()
    }

    pub(crate) fn follow_for_copy(&self) -> Follow {
        let follow = self.client.follow(self.prefix.clone());
        follow.reread_after_interruption()
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(crate) fn parse(&self, kv: &KeyValue) -> Result<Document<T>, DocumentError> {
        let name = self.name_of(kv);
        Document::parse(&name, kv).map_err(json_error(&name))
    }
}

fn json_error(name: &str) -> impl FnOnce(serde_json::Error) -> DocumentError {
    move |source| DocumentError::Json {
        name: name.to_owned(),
        source,
    }
}

impl<T: DeserializeOwned> Document<T> {
    pub(crate) fn parse(name: &str, kv: &KeyValue) -> serde_json::Result<Document<T>> {
        Ok(Document {
            name: name.to_owned(),
            value: serde_json::from_slice(&kv.value)?,
            revision: kv.mod_revision,
            // A reference would keep the buffer of the whole response in memory.
            json: Bytes::copy_from_slice(&kv.value),
            lease: kv.lease,
        })
    }
}

/// Leaves out the JSON, which may contain secrets that the `Debug` of `T` hides.
impl<T: fmt::Debug> fmt::Debug for Document<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("name", &self.name)
            .field("value", &self.value)
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}

impl<T> Clone for Documents<T> {
    fn clone(&self) -> Documents<T> {
        Documents {
            client: self.client.clone(),
            prefix: self.prefix.clone(),
            lease: self.lease,
            document_type: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Documents<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Documents")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}
