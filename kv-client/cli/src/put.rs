//! `put`: writes a key, optionally only if it is absent or unchanged.

mod value;

use kv_client::{Client, Error, internals::write_with_ttl};
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    response_op::Response,
};
use kv_proto::mvccpb::KeyValue;

use self::value::ValueSource;
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    fields,
    formats::OutputFormats,
    json,
    key_args::{ABSENT_REVISION, PutArgs},
    output,
    text::quoted,
};

/// The result of a conditional put.
pub(crate) enum PutOutcome {
    Written(PutResponse),
    /// Nothing was written. Contains the key as it is now, if it exists.
    Conflict(Option<KeyValue>),
}

impl Session {
    pub(crate) async fn put(&self, args: &PutArgs) -> CommandResult {
        let source = ValueSource::from_args(args);
        let value = source.read().await?;
        // Empty input usually comes from a failed command or a truncated file.
        if value.is_empty() && !args.yes && !matches!(source, ValueSource::Argument(_)) {
            return Err(Failure::usage(
                format!("put has no value, because {source} is empty"),
                "nothing was sent; to store an empty value, pass '' as the value, or add --yes",
            ));
        }

        let response = Box::pin(self.send_put(args.write.request(value), args)).await;
        // If the lease is not found, the user may have given its ID in decimal, not hexadecimal.
        let response = self
            .add_decimal_lease_id_hint(args.write.lease, response)
            .await?;
        self.show_put(&response, args.write.prev_kv)
    }

    async fn send_put(&self, request: PutRequest, args: &PutArgs) -> Result<PutResponse, Failure> {
        let client = &self.client;
        let Some(expected) = args.expected_revision() else {
            return Ok(match args.ttl_s {
                Some(ttl_s) => client.put_with_ttl(request, ttl_s).await?,
                None => client.put(request).await?,
            });
        };

        let key = request.key.clone();
        let outcome = match args.ttl_s {
            Some(ttl_s) => put_with_ttl_if_unchanged(client, request, ttl_s, expected).await?,
            None => put_if_unchanged(client, request, expected).await?,
        };
        match outcome {
            PutOutcome::Written(response) => Ok(response),
            PutOutcome::Conflict(current) => {
                Err(conflict_failure(&key, expected, current.as_ref()))
            }
        }
    }

    /// Prints the response. It has a table format only if the previous value was requested.
    pub(crate) fn show_put(&self, response: &PutResponse, wants_prev_kv: bool) -> CommandResult {
        let formats = OutputFormats::new(
            || json::put(response),
            || output::format_put(response, self.global.notation()),
        )
        .fields(|| fields::put(response))
        .protobuf(response);

        self.show(if wants_prev_kv {
            formats.table(|| output::kv_table(response.prev_kv.as_slice()))
        } else {
            formats
        })
    }
}

/// Writes a key if its last change has the revision `expected`, which can be [`ABSENT_REVISION`].
pub(crate) async fn put_if_unchanged(
    client: &Client,
    put: PutRequest,
    expected: i64,
) -> Result<PutOutcome, Error> {
    let mut response = client.txn(conditional_put_txn(put, expected)).await?;
    let (prev_kv, current) = match response.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponsePut(put)) => (put.prev_kv, None),
        Some(Response::ResponseRange(mut range)) => (None, range.kvs.pop()),
        _ => (None, None),
    };

    if !response.succeeded {
        return Ok(PutOutcome::Conflict(current));
    }
    // The headers within a transaction have only the revision.
    let header = response.header;
    Ok(PutOutcome::Written(PutResponse { header, prev_kv }))
}

fn conditional_put_txn(put: PutRequest, expected: i64) -> TxnRequest {
    let is_unchanged = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(expected)),
        ..Compare::default()
    };
    let read = RangeRequest {
        key: put.key.clone(),
        ..RangeRequest::default()
    };

    let single_op = |request| {
        vec![RequestOp {
            request: Some(request),
        }]
    };
    TxnRequest {
        compare: vec![is_unchanged],
        success: single_op(Request::RequestPut(put)),
        failure: single_op(Request::RequestRange(read)),
    }
}

async fn put_with_ttl_if_unchanged(
    client: &Client,
    put: PutRequest,
    ttl_s: i64,
    expected: i64,
) -> Result<PutOutcome, Error> {
    let write = |lease| {
        let put = PutRequest {
            lease,
            ..put.clone()
        };
        put_if_unchanged(client, put, expected)
    };
    let is_written = |outcome: &PutOutcome| matches!(outcome, PutOutcome::Written(_));
    write_with_ttl(client, &put.key, ttl_s, write, is_written).await
}

fn conflict_failure(key: &[u8], expected: i64, current: Option<&KeyValue>) -> Failure {
    let read_again = "read the key again; `get -w table` shows its value and revision";
    let (state, advice) = match current.map(|kv| kv.mod_revision) {
        None => ("does not exist".to_owned(), "--if-absent creates it"),
        Some(revision) if expected == ABSENT_REVISION => (
            format!("already exists, at revision {revision}"),
            read_again,
        ),
        Some(revision) => (
            format!("was last changed at revision {revision}, not {expected}"),
            read_again,
        ),
    };

    Failure::new(
        Exit::CompareFailed,
        format!("key {} {state}", quoted(key)),
        format!("nothing was changed; {advice}"),
    )
}
