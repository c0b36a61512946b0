//! Executes the operations of a history, by translating them to requests of etcd's API and back.

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::ResponseHeader;
use quorate_checkers::history::{Answer, Keys, Outcome, Reply, Request, TxnReply};
use quorate_checkers::wire::{
    compare_and_set, delete, key_values, op_reply, put, range, text, txn,
};

/// Executes a request, and returns its outcome.
pub(crate) async fn execute(client: &Client, request: &Request) -> Outcome {
    match ask(client, request).await {
        Ok(answer) => Outcome::Ok(answer),
        Err(Error::OutcomeUnknown { message }) => Outcome::Unknown(message),
        // The client library retries this like a read, but it has an effect on the lease.
        Err(Error::Timeout { message }) if matches!(request, Request::LeaseKeepAlive { .. }) => {
            Outcome::Unknown(message)
        }
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

async fn ask(client: &Client, request: &Request) -> Result<Answer, Error> {
    match request {
        Request::Read {
            keys,
            serializable,
            revision,
        } => {
            let answer = client
                .range(range(keys, *serializable, revision.unwrap_or(0)))
                .await?;
            Ok(answered(answer.header, Reply::Read(key_values(answer.kvs))))
        }
        Request::Put { key, value, lease } => {
            let answer = client.put(put(key, value, *lease)).await?;
            Ok(answered(answer.header, Reply::Put))
        }
        Request::Delete { keys } => {
            let answer = client.delete_range(delete(keys)).await?;
            let deleted = answer.deleted.cast_unsigned();
            Ok(answered(answer.header, Reply::Delete { deleted }))
        }
        Request::CompareAndSet {
            key,
            expected,
            value,
        } => {
            let answer = client
                .txn(compare_and_set(key, expected.as_deref(), value))
                .await?;
            let reply = Reply::CompareAndSet {
                succeeded: answer.succeeded,
            };
            Ok(answered(answer.header, reply))
        }
        Request::Txn(transaction) => {
            let answer = client.txn(txn(transaction)).await?;
            let reply = TxnReply {
                succeeded: answer.succeeded,
                results: answer.responses.into_iter().filter_map(op_reply).collect(),
            };
            Ok(answered(answer.header, Reply::Txn(reply)))
        }
        Request::SetAdd { set, element } => {
            let answer = client
                .put(put(&format!("{set}{element}"), element, None))
                .await?;
            Ok(answered(answer.header, Reply::SetAdd))
        }
        Request::SetRead { set, serializable } => {
            let mut request = range(&Keys::Prefix(set.clone()), *serializable, 0);
            request.keys_only = true;
            let answer = client.range(request).await?;
            let elements = answer
                .kvs
                .iter()
                .map(|kv| text(&kv.key)[set.len()..].to_owned());
            Ok(answered(answer.header, Reply::SetRead(elements.collect())))
        }
        Request::LockRelease { key, .. } => {
            let answer = client.delete_range(delete(&Keys::Key(key.clone()))).await?;
            Ok(answered(answer.header, Reply::LockReleased))
        }
        Request::LeaseGrant { lease, ttl_s } => {
            let answer = client.lease_grant(ttl_s.cast_signed(), *lease).await?;
            Ok(answered(answer.header, lease_reply(answer.ttl)))
        }
        Request::LeaseKeepAlive { lease } => {
            let answer = client.lease_keep_alive_once(*lease).await?;
            Ok(answered(answer.header, lease_reply(answer.ttl)))
        }
        Request::LeaseTimeToLive { lease } => {
            let answer = client.lease_time_to_live(*lease, false).await?;
            // The TTL is 0 in the last second, and -1 if the lease does not exist.
            let ttl_s = if answer.ttl == 0 { 1 } else { answer.ttl };
            Ok(answered(answer.header, lease_reply(ttl_s)))
        }
        Request::LeaseRevoke { lease } => {
            let answer = client.lease_revoke(*lease).await?;
            Ok(answered(answer.header, Reply::LeaseRevoked))
        }
        Request::Watch { .. }
        | Request::LockAcquire { .. }
        | Request::Hash { .. }
        | Request::Compact { .. } => unreachable!("the clients record these operations themselves"),
    }
}

/// A response with the revision from its header.
pub(crate) fn answered(header: Option<ResponseHeader>, reply: Reply) -> Answer {
    let revision = header.map_or(0, |header| header.revision);
    Answer {
        revision: revision.cast_unsigned(),
        reply,
    }
}

fn lease_reply(ttl_s: i64) -> Reply {
    Reply::Lease {
        ttl_s: u64::try_from(ttl_s).unwrap_or(0),
    }
}
