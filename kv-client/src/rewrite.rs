//! Undo, revert, export and import. etcd has no such calls, so only export works with it.

use std::fmt::Write;

use bytes::Bytes;
use http::Method;
use kv_proto::{
    etcdserverpb::RangeRequest,
    rewrite::{Data, Dump, Entry, Report},
};
use tonic::Status;

use crate::{
    Client, Error,
    autopilot::{decode, move_on, send},
    connection::Channel,
    failover,
    key_range::ZERO,
    prefix_end,
};

/// Keys that an export reads at a time.
const EXPORT_PAGE_KEYS: i64 = 1_000;

/// A write that changes any number of keys in one revision. Keys whose lease has ended are not restored.
#[derive(Clone, Debug)]
pub struct Rewrite {
    /// Path and query.
    target: String,
    body: Bytes,
}

impl Rewrite {
    /// Reverses one revision. Fails if one of its keys has changed since, unless `force` is set.
    pub fn undo(revision: i64, force: bool) -> Rewrite {
        Rewrite::at(format!("v1/undo?revision={revision}&force={force}"))
    }

    /// Makes a key what it was at a revision.
    pub fn revert(key: &[u8], to: i64) -> Rewrite {
        Rewrite::at(format!("v1/revert?key={}&to={to}", percent_encoded(key)))
    }

    /// Makes all keys with a prefix what they were at a revision. Those that did not exist then are deleted.
    pub fn revert_prefix(prefix: &[u8], to: i64) -> Rewrite {
        Rewrite::at(format!("v1/revert?prefix={}&to={to}", percent_encoded(prefix)))
    }

    /// Writes the keys of a dump that have another value or do not exist. With `prune`, also deletes the other keys with its prefix,
    /// unless they have a lease.
    pub fn import(dump: &Dump, prune: bool) -> Rewrite {
        Rewrite {
            target: format!("v1/import?prune={prune}"),
            body: serde_json::to_vec(dump)
                .expect("a dump has only texts and numbers")
                .into(),
        }
    }

    /// Makes a key have a value, or not exist. It keeps its lease, and is not deleted if it has one.
    pub fn import_key(key: Bytes, value: Option<Bytes>) -> Rewrite {
        let mut dump = Dump::default();
        dump.prefix = Some(Data(key.clone()));
        dump.keys.extend(value.map(|value| Entry {
            key: Data(key),
            value: Data(value),
        }));
        let import = Rewrite::import(&dump, true);
        Rewrite {
            target: format!("{}&exact", import.target),
            ..import
        }
    }

    fn at(target: String) -> Rewrite {
        Rewrite {
            target,
            body: Bytes::new(),
        }
    }

    async fn send(&self, channel: Channel, options: &str) -> Result<Report, Status> {
        let target = format!("{}{options}", self.target);
        let json = send(channel, Method::POST, &target, self.body.clone())
            .await
            .map_err(move_on)?;
        // The request may have been executed.
        decode(&json).map_err(|status| Status::internal(status.message()))
    }
}

pub(crate) fn percent_encoded(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "%{byte:02x}");
        text
    })
}

/// The result of [`Client::export`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Export {
    /// The keys without a lease.
    pub dump: Dump,
    /// Number of keys that are left out because they have one: an import would make them permanent.
    pub leased: usize,
}

impl Client {
    /// Reports what a rewrite would change. Retried like [`Client::range`].
    ///
    /// # Errors
    /// [`Error::Rejected`] if the rewrite would be, [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn preview(&self, rewrite: &Rewrite) -> Result<Report, Error> {
        let call = |channel| rewrite.send(channel, "&dry_run");
        failover::read(self.pool(), self.limits(), call).await
    }

    /// Runs a rewrite. With the revision of a preview, it changes nothing if one of its keys has been written since. Retried only if
    /// the previous attempt was certainly not executed.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn rewrite(&self, rewrite: &Rewrite, previewed: Option<i64>) -> Result<Report, Error> {
        let options = &previewed.map_or(String::new(), |revision| format!("&previewed={revision}"));
        failover::write(self.pool(), self.limits(), |channel| {
            rewrite.send(channel, options)
        })
        .await
    }

    /// Reads all keys with a prefix at one revision; 0 for the current one.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn export(&self, prefix: &[u8], revision: i64) -> Result<Export, Error> {
        let mut page = RangeRequest {
            key: Bytes::copy_from_slice(if prefix.is_empty() { ZERO } else { prefix }),
            range_end: prefix_end(prefix),
            limit: EXPORT_PAGE_KEYS,
            revision,
            ..RangeRequest::default()
        };
        let (mut dump, mut leased) = (Dump::default(), 0);
        loop {
            let found = self.range(page.clone()).await?;
            if page.revision == 0 {
                page.revision = found.header.map_or(0, |header| header.revision);
            }
            let next = found
                .kvs
                .last()
                .filter(|_| found.more)
                .map(|last| [&last.key, ZERO].concat());
            for kv in found.kvs {
                match kv.lease {
                    0 => dump.keys.push(Entry {
                        key: Data(kv.key),
                        value: Data(kv.value),
                    }),
                    _ => leased += 1,
                }
            }
            let Some(next) = next else { break };
            page.key = next.into();
        }
        dump.prefix = Some(Data(Bytes::copy_from_slice(prefix)));
        dump.revision = Some(page.revision);
        Ok(Export { dump, leased })
    }
}
