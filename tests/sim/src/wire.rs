//! Sends the requests of a history to a simulated node.

use kv_node::internals::Transport;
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
const NOT_EXECUTED: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: rpc not supported for learner",
    "etcdserver: too many requests",
];

/// Whether a request can change anything.
pub(crate) fn is_write(request: &Request) -> bool {
    !matches!(
        request,
        Request::Read { .. } | Request::LeaseTimeToLive { .. } | Request::Watch { .. }
    )
}

/// Whether an error means that the request was certainly not executed.
pub(crate) fn is_certain(request: &Request, status: &Status) -> bool {
    // This takes several steps, some of which may have been executed.
    if matches!(request, Request::LockAcquire { .. }) {
        return false;
    }
    let never_taken = std::error::Error::source(status).is_some();
    if never_taken {
        return kv_node::internals::was_never_accepted(status);
    }
    NOT_EXECUTED.contains(&status.message())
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
            let range = range(keys, *serializable, revision.unwrap_or(0));
            let read = kv.range(range).await?.into_inner();
            answer(read.header, Reply::Read(key_values(read.kvs)))
        }
        Request::Put { key, value, lease } => {
            let written = kv.put(put(key, value, *lease)).await?.into_inner();
            answer(written.header, Reply::Put)
        }
        Request::Delete { keys } => {
            let deleted = kv.delete_range(delete(keys)).await?.into_inner();
            let reply = Reply::Delete {
                deleted: deleted.deleted.cast_unsigned(),
            };
            answer(deleted.header, reply)
        }
        Request::CompareAndSet {
            key,
            expected,
            value,
        } => {
            let done = kv
                .txn(compare_and_set(key, expected.as_deref(), value))
                .await?
                .into_inner();
            let reply = Reply::CompareAndSet {
                succeeded: done.succeeded,
            };
            answer(done.header, reply)
        }
        Request::Txn(txn) => {
            let done = kv.txn(wire::txn(txn)).await?.into_inner();
            let results = done
                .responses
                .into_iter()
                .map(op_reply)
                .collect::<Option<_>>()
                .ok_or_else(|| Status::internal("an unexpected response in a transaction"))?;
            let reply = Reply::Txn(TxnReply {
                succeeded: done.succeeded,
                results,
            });
            answer(done.header, reply)
        }
        Request::LeaseGrant { .. }
        | Request::LeaseKeepAlive { .. }
        | Request::LeaseTimeToLive { .. }
        | Request::LeaseRevoke { .. } => lease(LeaseClient::new(transport), request).await,
        Request::LockAcquire { name, lease } => {
            let asked = lockpb::LockRequest {
                name: name.clone().into_bytes().into(),
                lease: lease.unwrap_or(0),
            };
            let held = LockClient::new(transport).lock(asked).await?.into_inner();
            let key = String::from_utf8_lossy(&held.key).into_owned();
            // The fencing number is the create revision of the lock's key, which has to be read.
            let read = kv
                .range(range(&Keys::Key(key.clone()), false, 0))
                .await?
                .into_inner();
            let created = read
                .kvs
                .first()
                .ok_or_else(|| Status::unavailable("the lock has already been lost"))?;
            let fencing = created.create_revision.cast_unsigned();
            answer(read.header, Reply::Lock { key, fencing })
        }
        Request::LockRelease { key, .. } => {
            let asked = lockpb::UnlockRequest {
                key: key.clone().into_bytes().into(),
            };
            let released = LockClient::new(transport).unlock(asked).await?.into_inner();
            answer(released.header, Reply::LockReleased)
        }
        Request::Compact { revision } => {
            let asked = pb::CompactionRequest {
                revision: revision.cast_signed(),
                physical: false,
            };
            answer(
                kv.compact(asked).await?.into_inner().header,
                Reply::Compacted,
            )
        }
        other => Err(Status::unimplemented(format!("{other:?}"))),
    }
}

async fn lease(mut leases: LeaseClient<Transport>, request: &Request) -> Result<Answer, Status> {
    let seconds = |ttl: i64| u64::try_from(ttl).unwrap_or(0);
    match *request {
        Request::LeaseGrant { lease, ttl_s } => {
            let asked = pb::LeaseGrantRequest {
                id: lease,
                ttl: ttl_s.cast_signed(),
            };
            let granted = leases.lease_grant(asked).await?.into_inner();
            let ttl_s = seconds(granted.ttl);
            answer(granted.header, Reply::Lease { ttl_s })
        }
        Request::LeaseKeepAlive { lease } => {
            let asked = futures::stream::iter([pb::LeaseKeepAliveRequest { id: lease }]);
            let mut renewed = leases.lease_keep_alive(asked).await?.into_inner();
            let renewed = renewed.message().await?;
            let renewed = renewed
                .ok_or_else(|| Status::unavailable("the stream ended without a response"))?;
            let ttl_s = seconds(renewed.ttl);
            answer(renewed.header, Reply::Lease { ttl_s })
        }
        Request::LeaseTimeToLive { lease } => {
            let asked = pb::LeaseTimeToLiveRequest {
                id: lease,
                keys: false,
            };
            let left = leases.lease_time_to_live(asked).await?.into_inner();
            // A lease in its last second has a TTL of 0, and a lease that does not exist -1.
            let ttl_s = seconds(if left.ttl == 0 { 1 } else { left.ttl });
            answer(left.header, Reply::Lease { ttl_s })
        }
        Request::LeaseRevoke { lease } => {
            let revoked = leases
                .lease_revoke(pb::LeaseRevokeRequest { id: lease })
                .await?
                .into_inner();
            answer(revoked.header, Reply::LeaseRevoked)
        }
        _ => Err(Status::internal("not a lease request")),
    }
}

fn answer(header: Option<pb::ResponseHeader>, reply: Reply) -> Result<Answer, Status> {
    let header = header.ok_or_else(|| Status::internal("a response without a header"))?;
    Ok(Answer {
        revision: header.revision.cast_unsigned(),
        reply,
    })
}
