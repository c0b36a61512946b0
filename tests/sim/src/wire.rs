//! Sends the requests of a history to a simulated node.
//!
//! A history is the record of client operations that `quorate_checkers` verifies after a run.

use kv_node::Transport;
use kv_proto::{
    etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient},
    v3lockpb::{self as lockpb, lock_client::LockClient},
};
use quorate_checkers::{
    history::{Answer, Keys, Reply, Request, TxnReply},
    wire::{self, compare_and_set, delete, key_values, op_reply, put, range},
};
use tonic::{Code, Status};

/// Errors that guarantee that nothing was executed, according to the same rule as in `kv-client`.
const NOT_EXECUTED_MESSAGES: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: rpc not supported for learner",
    "etcdserver: too many requests",
];

/// The revision in a range request that reads the current state.
const LATEST_REVISION: u64 = 0;

/// Whether a request can change anything.
pub(crate) fn is_write(request: &Request) -> bool {
    !matches!(
        request,
        Request::Read { .. } | Request::LeaseTimeToLive { .. } | Request::Watch { .. }
    )
}

/// Whether an error means that the request was certainly not executed.
pub(crate) fn is_certainly_not_executed(request: &Request, status: &Status) -> bool {
    // Acquiring a lock takes several steps, some of which may have been executed.
    if matches!(request, Request::LockAcquire { .. }) {
        return false;
    }

    let is_transport_error = std::error::Error::source(status).is_some();
    if is_transport_error {
        return kv_node::was_never_accepted(status);
    }

    NOT_EXECUTED_MESSAGES.contains(&status.message())
        || matches!(
            status.code(),
            Code::InvalidArgument
                | Code::NotFound
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::ResourceExhausted
                | Code::Unimplemented
        )
}

/// Sends a request to a node.
///
/// # Errors
/// An error from the node or from the network.
pub(crate) async fn call(transport: Transport, request: &Request) -> Result<Answer, Status> {
    let mut kv = KvClient::new(transport.clone());
    match request {
        Request::Read {
            keys,
            serializable,
            revision,
        } => {
            let range = range(keys, *serializable, revision.unwrap_or(LATEST_REVISION));
            let read = kv.range(range).await?.into_inner();
            build_answer(read.header, Reply::Read(key_values(read.kvs)))
        }
        Request::Put { key, value, lease } => {
            let written = kv.put(put(key, value, *lease)).await?.into_inner();
            build_answer(written.header, Reply::Put)
        }
        Request::Delete { keys } => {
            let deleted = kv.delete_range(delete(keys)).await?.into_inner();
            let reply = Reply::Delete {
                deleted: deleted.deleted.cast_unsigned(),
            };
            build_answer(deleted.header, reply)
        }
        Request::CompareAndSet {
            key,
            expected,
            value,
        } => {
            let response = kv
                .txn(compare_and_set(key, expected.as_deref(), value))
                .await?
                .into_inner();
            let reply = Reply::CompareAndSet {
                succeeded: response.succeeded,
            };
            build_answer(response.header, reply)
        }
        Request::Txn(txn) => {
            let response = kv.txn(wire::txn(txn)).await?.into_inner();
            let results = response
                .responses
                .into_iter()
                .map(op_reply)
                .collect::<Option<_>>()
                .ok_or_else(|| Status::internal("an unexpected response in a transaction"))?;
            let reply = Reply::Txn(TxnReply {
                succeeded: response.succeeded,
                results,
            });
            build_answer(response.header, reply)
        }
        Request::LeaseGrant { .. }
        | Request::LeaseKeepAlive { .. }
        | Request::LeaseTimeToLive { .. }
        | Request::LeaseRevoke { .. } => call_lease(LeaseClient::new(transport), request).await,
        Request::LockAcquire { name, lease } => acquire_lock(transport, name, *lease).await,
        Request::LockRelease { key, .. } => {
            let message = lockpb::UnlockRequest {
                key: key.clone().into_bytes().into(),
            };
            let released = LockClient::new(transport)
                .unlock(message)
                .await?
                .into_inner();
            build_answer(released.header, Reply::LockReleased)
        }
        Request::Compact { revision } => {
            let message = pb::CompactionRequest {
                revision: revision.cast_signed(),
                physical: false,
            };
            build_answer(
                kv.compact(message).await?.into_inner().header,
                Reply::Compacted,
            )
        }
        other => Err(Status::unimplemented(format!("{other:?}"))),
    }
}

async fn acquire_lock(
    transport: Transport,
    name: &str,
    lease_id: Option<i64>,
) -> Result<Answer, Status> {
    let mut kv = KvClient::new(transport.clone());
    let request = lockpb::LockRequest {
        name: name.to_owned().into_bytes().into(),
        lease: lease_id.unwrap_or(0),
    };
    let acquired = LockClient::new(transport).lock(request).await?.into_inner();
    let key = String::from_utf8_lossy(&acquired.key).into_owned();

    // The fencing token is the create revision of the lock's key, which has to be read.
    let serializable = false;
    let read = kv
        .range(range(
            &Keys::Key(key.clone()),
            serializable,
            LATEST_REVISION,
        ))
        .await?
        .into_inner();
    let lock_kv = read
        .kvs
        .first()
        .ok_or_else(|| Status::unavailable("the lock has already been lost"))?;
    let fencing = lock_kv.create_revision.cast_unsigned();
    build_answer(read.header, Reply::Lock { key, fencing })
}

async fn call_lease(
    mut leases: LeaseClient<Transport>,
    request: &Request,
) -> Result<Answer, Status> {
    let clamp_to_unsigned = |ttl: i64| u64::try_from(ttl).unwrap_or(0);
    match *request {
        Request::LeaseGrant { lease, ttl_s } => {
            let message = pb::LeaseGrantRequest {
                id: lease,
                ttl: ttl_s.cast_signed(),
            };
            let granted = leases.lease_grant(message).await?.into_inner();
            let ttl_s = clamp_to_unsigned(granted.ttl);
            build_answer(granted.header, Reply::Lease { ttl_s })
        }
        Request::LeaseKeepAlive { lease } => {
            let message = futures::stream::iter([pb::LeaseKeepAliveRequest { id: lease }]);
            let mut responses = leases.lease_keep_alive(message).await?.into_inner();
            let renewed = responses
                .message()
                .await?
                .ok_or_else(|| Status::unavailable("the stream ended without a response"))?;
            let ttl_s = clamp_to_unsigned(renewed.ttl);
            build_answer(renewed.header, Reply::Lease { ttl_s })
        }
        Request::LeaseTimeToLive { lease } => {
            let message = pb::LeaseTimeToLiveRequest {
                id: lease,
                keys: false,
            };
            let remaining = leases.lease_time_to_live(message).await?.into_inner();
            // The API reports a TTL of 0 for a lease in its last second, and -1 for one that does
            // not exist. In a history, 0 means that there is no such lease.
            let ttl_s = clamp_to_unsigned(if remaining.ttl == 0 { 1 } else { remaining.ttl });
            build_answer(remaining.header, Reply::Lease { ttl_s })
        }
        Request::LeaseRevoke { lease } => {
            let revoked = leases
                .lease_revoke(pb::LeaseRevokeRequest { id: lease })
                .await?
                .into_inner();
            build_answer(revoked.header, Reply::LeaseRevoked)
        }
        _ => Err(Status::internal("not a lease request")),
    }
}

/// Combines a reply with the revision in the response header, as a history records them.
fn build_answer(header: Option<pb::ResponseHeader>, reply: Reply) -> Result<Answer, Status> {
    let header = header.ok_or_else(|| Status::internal("a response without a header"))?;
    Ok(Answer {
        revision: header.revision.cast_unsigned(),
        reply,
    })
}
