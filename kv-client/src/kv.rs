//! The calls of etcd's KV service. Each call documents when it is retried.

use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::request_op::Request as Op;
use kv_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};

use crate::{Client, Error};

impl Client {
    /// Reads keys, with all options of etcd's API; [`Client::keys`] is shorter. Retried on other
    /// endpoints until one responds.
    ///
    /// With a sort target, the order defaults to ascending, and the limit applies after sorting.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse, Error> {
        if !self.config().limits_before_sorting {
            sort_before_limit(&mut request);
        }
        let needs_leader = !request.serializable;
        self.read(&request, needs_leader).await
    }

    /// Writes one key. Retried only if the previous attempt was certainly not executed.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, Error> {
        self.write(&request).await
    }

    /// Deletes keys. Retried only if the previous attempt was certainly not executed.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        self.write(&request).await
    }

    /// Runs a transaction. One that only reads is retried like [`Client::range`], any other like
    /// [`Client::put`].
    ///
    /// # Errors
    /// Those of [`Client::range`] or [`Client::put`].
    pub async fn txn(&self, mut request: TxnRequest) -> Result<TxnResponse, Error> {
        if !self.config().limits_before_sorting {
            sort_ranges_before_limit(&mut request);
        }
        if is_read_only(&request) {
            let needs_leader = true;
            self.read(&request, needs_leader).await
        } else {
            self.write(&request).await
        }
    }

    /// Discards the history before a revision. Retried only if the previous attempt was certainly
    /// not executed, because the second of two equal requests is rejected.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Error> {
        self.write(&request).await
    }
}

/// Makes the order explicit. Without one, a server takes the first keys in key order, and sorts
/// only those.
fn sort_before_limit(range: &mut RangeRequest) {
    let has_target = range.sort_target() != SortTarget::Key;
    if range.limit > 0 && has_target && range.sort_order == i32::from(SortOrder::None) {
        range.sort_order = SortOrder::Ascend.into();
    }
}

fn sort_ranges_before_limit(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(range)) => sort_before_limit(range),
            Some(Op::RequestTxn(nested)) => sort_ranges_before_limit(nested),
            Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) | None => {}
        }
    }
}

/// Whether no branch of a transaction writes.
fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| match &op.request {
            Some(Op::RequestRange(_)) | None => true,
            Some(Op::RequestTxn(nested)) => is_read_only(nested),
            Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => false,
        })
}

#[cfg(test)]
mod tests {
    use kv_proto::etcdserverpb::request_op::Request;
    use kv_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

    use super::is_read_only;

    #[test]
    fn txn_with_a_write_in_any_branch_is_not_read_only() {
        let op = |request| RequestOp {
            request: Some(request),
        };
        let get = op(Request::RequestRange(RangeRequest::default()));
        let put = op(Request::RequestPut(PutRequest::default()));
        let txn = |success, failure| TxnRequest {
            compare: vec![],
            success,
            failure,
        };

        assert!(is_read_only(&txn(vec![], vec![])));
        assert!(is_read_only(&txn(vec![get.clone()], vec![get.clone()])));
        assert!(!is_read_only(&txn(vec![get.clone()], vec![put.clone()])));

        let nested = op(Request::RequestTxn(txn(vec![get.clone()], vec![put])));
        assert!(!is_read_only(&txn(vec![get, nested], vec![])));
    }
}
