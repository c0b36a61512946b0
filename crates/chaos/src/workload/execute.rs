//! Executes the operations of a history, by translating them to requests of etcd's API and back.

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::ResponseHeader;
use quorate_checkers::history::{Answer, Keys, Outcome, Reply, Request, TxnReply};
use quorate_checkers::wire;

/// In a range request, selects the current revision.
const CURRENT_REVISION: u64 = 0;

/// Executes a request, and returns its outcome.
pub(crate) async fn execute(client: &Client, request: &Request) -> Outcome {
    match send_request(client, request).await {
        Ok(response) => Outcome::Ok(response),
        Err(Error::OutcomeUnknown { message }) => Outcome::Unknown(message),
        // The client library treats a keep-alive like a read, and reports a plain timeout. But the
        // request may have extended the lease.
        Err(Error::Timeout { message }) if matches!(request, Request::LeaseKeepAlive { .. }) => {
            Outcome::Unknown(message)
        }
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

async fn send_request(client: &Client, request: &Request) -> Result<Answer, Error> {
    match request {
        Request::Read {
            keys,
            serializable,
            revision,
        } => {
            let response = client
                .range(wire::range(
                    keys,
                    *serializable,
                    revision.unwrap_or(CURRENT_REVISION),
                ))
                .await?;
            Ok(answer_from_header(
                response.header,
                Reply::Read(wire::key_values(response.kvs)),
            ))
        }
        Request::Put { key, value, lease } => {
            let response = client.put(wire::put(key, value, *lease)).await?;
            Ok(answer_from_header(response.header, Reply::Put))
        }
        Request::Delete { keys } => {
            let response = client.delete_range(wire::delete(keys)).await?;
            let deleted = response.deleted.cast_unsigned();
            Ok(answer_from_header(
                response.header,
                Reply::Delete { deleted },
            ))
        }
        Request::CompareAndSet {
            key,
            expected,
            value,
        } => {
            let response = client
                .txn(wire::compare_and_set(key, expected.as_deref(), value))
                .await?;
            let reply = Reply::CompareAndSet {
                succeeded: response.succeeded,
            };
            Ok(answer_from_header(response.header, reply))
        }
        Request::Txn(transaction) => {
            let response = client.txn(wire::txn(transaction)).await?;
            let reply = TxnReply {
                succeeded: response.succeeded,
                results: response
                    .responses
                    .into_iter()
                    .filter_map(wire::op_reply)
                    .collect(),
            };
            Ok(answer_from_header(response.header, Reply::Txn(reply)))
        }
        Request::SetAdd { set, element } => {
            // A set is a prefix with one key for each element.
            let lease = None;
            let response = client
                .put(wire::put(&format!("{set}{element}"), element, lease))
                .await?;
            Ok(answer_from_header(response.header, Reply::SetAdd))
        }
        Request::SetRead { set, serializable } => {
            let mut request =
                wire::range(&Keys::Prefix(set.clone()), *serializable, CURRENT_REVISION);
            request.keys_only = true;
            let response = client.range(request).await?;
            let elements = response
                .kvs
                .iter()
                .map(|kv| wire::text(&kv.key)[set.len()..].to_owned());
            Ok(answer_from_header(
                response.header,
                Reply::SetRead(elements.collect()),
            ))
        }
        Request::LeaseGrant { lease, ttl_s } => {
            let response = client.lease_grant(ttl_s.cast_signed(), *lease).await?;
            Ok(answer_from_header(
                response.header,
                lease_reply(response.ttl),
            ))
        }
        Request::LeaseKeepAlive { lease } => {
            let response = client.lease_keep_alive_once(*lease).await?;
            Ok(answer_from_header(
                response.header,
                lease_reply(response.ttl),
            ))
        }
        Request::LeaseTimeToLive { lease } => {
            let with_keys = false;
            let response = client.lease_time_to_live(*lease, with_keys).await?;
            // The API returns 0 in the last second of a lease, but in a history, 0 means that the
            // lease does not exist.
            let ttl_s = if response.ttl == 0 { 1 } else { response.ttl };
            Ok(answer_from_header(response.header, lease_reply(ttl_s)))
        }
        Request::Watch { .. }
        | Request::LockAcquire { .. }
        | Request::LockRelease { .. }
        | Request::LeaseRevoke { .. }
        | Request::Hash { .. }
        | Request::Compact { .. } => unreachable!("the clients record these operations themselves"),
    }
}

/// A response with the revision from its header.
pub(crate) fn answer_from_header(header: Option<ResponseHeader>, reply: Reply) -> Answer {
    let revision = header.map_or(0, |header| header.revision);
    Answer {
        revision: revision.cast_unsigned(),
        reply,
    }
}

/// A reply with this TTL. The API's -1 for a lease that does not exist becomes 0.
fn lease_reply(ttl_s: i64) -> Reply {
    Reply::Lease {
        ttl_s: u64::try_from(ttl_s).unwrap_or(0),
    }
}
