//! Reads and writes keys without the messages of the protocol.

use std::str::Utf8Error;

use bytes::Bytes;
use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader};
use kv_proto::mvccpb::KeyValue;

use crate::key_range::prefix_start;
use crate::{Client, Code, Error, prefix_end};

/// Gets, puts, lists and deletes keys. Created by [`Client::keys`].
///
/// Keys and values are bytes, and can be given as strings. Every read is linearizable: it sees all
/// writes that were confirmed before it began. For earlier revisions, sorting, limits and other
/// options, use [`Client::range`], [`Client::put`] and [`Client::delete_range`].
#[derive(Clone, Debug)]
pub struct Keys {
    client: Client,
}

/// A key with its value, as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The whole key, including any prefix by which it was listed.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision of the key's last change.
    pub revision: i64,
    /// The ID of the lease with which the key is deleted, if it has one.
    pub lease: Option<i64>,
}

impl Client {
    /// Gets, puts, lists and deletes keys, each in one line.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.keys().put("motto", "festina lente").await?;
    /// let motto = client.keys().get("motto").await?;
    /// # Ok(()) }
    /// ```
    pub fn keys(&self) -> Keys {
        Keys {
            client: self.clone(),
        }
    }
}

impl Keys {
    /// Reads a key. `None` if it does not exist.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>, Error> {
        let request = RangeRequest {
            key: to_bytes(key),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        Ok(response.kvs.into_iter().next().map(Entry::new))
    }

    /// Writes a key, and returns the revision of the change. A key that had a lease loses it.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        let response = self.client.put(put_request(key, value)).await?;
        Ok(revision_of(response.header))
    }

    /// Writes a key that is deleted after `ttl_s` seconds, and returns the revision of the change.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl_s: i64,
    ) -> Result<i64, Error> {
        let request = put_request(key, value);
        let response = self.client.put_with_ttl(request, ttl_s).await?;
        Ok(revision_of(response.header))
    }

    /// Reads all keys with a prefix, in ascending order and as of one revision.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Entry>, Error> {
        let request = RangeRequest {
            key: prefix_start(prefix.as_ref()),
            range_end: prefix_end(prefix.as_ref()),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        Ok(response.kvs.into_iter().map(Entry::new).collect())
    }

    /// Deletes a key, and returns whether it existed.
    ///
    /// # Errors
    /// Those of [`Client::delete_range`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let response = self.client.delete_range(delete_request(key)).await?;
        Ok(response.deleted > 0)
    }

    /// Deletes all keys with a prefix, and returns their number.
    ///
    /// # Errors
    /// Those of [`Client::delete_range`]. An empty prefix is [`Error::Rejected`], so that a missing
    /// setting cannot delete the whole store.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let prefix = prefix.as_ref();
        if prefix.is_empty() {
            return Err(Error::Rejected {
                code: Code::InvalidArgument,
                message: "the prefix is empty, which would delete all keys".to_owned(),
            });
        }

        let request = DeleteRangeRequest {
            range_end: prefix_end(prefix),
            ..delete_request(prefix)
        };
        let response = self.client.delete_range(request).await?;
        Ok(response.deleted.unsigned_abs())
    }
}

impl Entry {
    /// The value as a string.
    ///
    /// # Errors
    /// If the value is not UTF-8.
    pub fn text(&self) -> Result<&str, Utf8Error> {
        std::str::from_utf8(&self.value)
    }

    fn new(kv: KeyValue) -> Entry {
        Entry {
            key: kv.key,
            value: kv.value,
            revision: kv.mod_revision,
            lease: (kv.lease != 0).then_some(kv.lease),
        }
    }
}

pub(crate) fn put_request(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest {
        key: to_bytes(key),
        value: to_bytes(value),
        ..Default::default()
    }
}

pub(crate) fn delete_request(key: impl AsRef<[u8]>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: to_bytes(key),
        ..Default::default()
    }
}

pub(crate) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub(crate) fn to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
