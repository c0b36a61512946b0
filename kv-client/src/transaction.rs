//! Builds transactions without the messages of the protocol.

use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::response_op::Response;
use kv_proto::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest};

use crate::keys::{delete_request, put_request, revision_of, to_bytes};
use crate::lock_queue::{compare_create_revision, request_op};
use crate::{Client, Entry, Error};

/// Changes that are made together, and only if all conditions hold. Created by
/// [`Client::transaction`].
///
/// A key can be changed only once in a transaction. By default, a server accepts 127 conditions and
/// 127 changes.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `commit`"]
pub struct Transaction {
    client: Client,
    conditions: Vec<Compare>,
    changes: Vec<RequestOp>,
}

impl Client {
    /// Begins a transaction.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// if let Some(job) = client.keys().get("waiting/7").await? {
    ///     let move_job = client.transaction().if_unchanged(&job).delete(&job.key);
    ///     move_job.put("running/7", &job.value).commit().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn transaction(&self) -> Transaction {
        Transaction {
            client: self.clone(),
            conditions: Vec::new(),
            changes: Vec::new(),
        }
    }
}

impl Transaction {
    /// Adds a condition, such as [`MutexGuard::is_current`](crate::MutexGuard::is_current) or
    /// [`Documents::unchanged`](crate::Documents::unchanged).
    pub fn when(mut self, condition: Compare) -> Transaction {
        self.conditions.push(condition);
        self
    }

    /// Adds the condition that a key has been neither changed nor deleted since it was read.
    pub fn if_unchanged(self, entry: &Entry) -> Transaction {
        self.when(Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: entry.key.clone(),
            target_union: Some(TargetUnion::ModRevision(entry.revision)),
            ..Default::default()
        })
    }

    /// Adds the condition that a key does not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Transaction {
        self.when(compare_create_revision(to_bytes(key), 0))
    }

    /// Writes a key.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Transaction {
        self.change(request_op(Request::RequestPut(put_request(key, value))))
    }

    /// Deletes a key, if it exists.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Transaction {
        self.change(request_op(Request::RequestDeleteRange(delete_request(key))))
    }

    /// Adds a change, such as [`Documents::put`](crate::Documents::put) or
    /// [`Documents::put_back`](crate::Documents::put_back).
    pub fn change(mut self, change: RequestOp) -> Transaction {
        self.changes.push(change);
        self
    }

    /// Makes the changes, and returns their revision.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`], which names the first condition that did not hold; otherwise
    /// those of [`Client::txn`].
    pub async fn commit(self) -> Result<i64, Error> {
        // The server does not say which condition failed, so each one is then tested alone.
        let request = TxnRequest {
            failure: self.conditions.iter().map(test_alone).collect(),
            compare: self.conditions.clone(),
            success: self.changes,
        };
        let response = self.client.txn(request).await?;
        if response.succeeded {
            return Ok(revision_of(response.header));
        }

        let index = response.responses.iter().position(has_failed).unwrap_or(0);
        let key = self.conditions.get(index).map(|failed| failed.key.clone());
        Err(Error::ConditionFailed {
            index,
            key: key.unwrap_or_default(),
        })
    }
}

fn test_alone(condition: &Compare) -> RequestOp {
    request_op(Request::RequestTxn(TxnRequest {
        compare: vec![condition.clone()],
        ..Default::default()
    }))
}

fn has_failed(test: &ResponseOp) -> bool {
    matches!(&test.response, Some(Response::ResponseTxn(test)) if !test.succeeded)
}
