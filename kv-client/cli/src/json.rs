//! The JSON format of responses, with the same fields as etcdctl, so that scripts can read either.
//! Keys, values and other bytes are base64, IDs are decimal numbers, and most zero fields are
//! omitted.

use kv_process::plain::escape_json_controls;
use kv_proto::etcdserverpb::response_op::Response as Op;
use kv_proto::etcdserverpb::{
    DeleteRangeResponse, Member, PutResponse, RangeResponse, ResponseHeader, StatusResponse,
    TxnResponse, WatchResponse,
};
use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};
use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use super::output::NoResponse;
use super::text::{Notation, base64};

/// A JSON value whose fields keep their order.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Json {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Text(String),
    List(Vec<Json>),
    Object(Vec<(&'static str, Json)>),
}

impl Json {
    /// Applies `--hex`. As in etcdctl, it changes only the IDs in responses that list members.
    pub(super) fn with_notation(mut self, notation: Notation) -> Json {
        if let Json::Object(fields) = &self
            && notation == Notation::Hex
            && fields.iter().any(|(name, _)| *name == "members")
        {
            self.write_ids_in_hex();
        }
        self
    }

    fn write_ids_in_hex(&mut self) {
        match self {
            Json::List(items) => items.iter_mut().for_each(Json::write_ids_in_hex),
            Json::Object(fields) => {
                for (name, value) in fields {
                    match (*name, &*value) {
                        ("ID" | "cluster_id" | "member_id", Json::Uint(id)) => {
                            *value = Json::Text(format!("{id:x}"))
                        }
                        _ => value.write_ids_in_hex(),
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether etcdctl omits a field with this value.
    fn is_zero(&self) -> bool {
        match self {
            Json::Null => true,
            Json::Bool(value) => !value,
            Json::Int(value) => *value == 0,
            Json::Uint(value) => *value == 0,
            Json::Text(value) => value.is_empty(),
            Json::List(value) => value.is_empty(),
            Json::Object(_) => false,
        }
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Json::Null => serializer.serialize_unit(),
            Json::Bool(value) => serializer.serialize_bool(*value),
            Json::Int(value) => serializer.serialize_i64(*value),
            Json::Uint(value) => serializer.serialize_u64(*value),
            Json::Text(value) => serializer.serialize_str(value),
            Json::List(values) => {
                let mut list = serializer.serialize_seq(Some(values.len()))?;
                for value in values {
                    list.serialize_element(value)?;
                }
                list.end()
            }
            Json::Object(fields) => {
                let mut map = serializer.serialize_map(Some(fields.len()))?;
                for (name, value) in fields {
                    map.serialize_entry(name, value)?;
                }
                map.end()
            }
        }
    }
}

impl From<bool> for Json {
    fn from(value: bool) -> Json {
        Json::Bool(value)
    }
}

impl From<i64> for Json {
    fn from(value: i64) -> Json {
        Json::Int(value)
    }
}

impl From<u64> for Json {
    fn from(value: u64) -> Json {
        Json::Uint(value)
    }
}

impl From<&str> for Json {
    fn from(value: &str) -> Json {
        Json::Text(value.to_owned())
    }
}

impl From<&[String]> for Json {
    fn from(values: &[String]) -> Json {
        values
            .iter()
            .map(|value| Json::from(value.as_str()))
            .collect()
    }
}

impl<T: Into<Json>> From<Option<T>> for Json {
    fn from(value: Option<T>) -> Json {
        value.map_or(Json::Null, Into::into)
    }
}

impl FromIterator<Json> for Json {
    fn from_iter<I: IntoIterator<Item = Json>>(values: I) -> Json {
        Json::List(values.into_iter().collect())
    }
}

/// Bytes as base64.
pub(super) fn bytes(bytes: &[u8]) -> Json {
    Json::Text(base64(bytes))
}

/// An object without the fields that are null, zero, false or empty, like Go's `omitempty`.
pub(super) fn sparse_object(fields: impl IntoIterator<Item = (&'static str, Json)>) -> Json {
    Json::Object(
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_zero())
            .collect(),
    )
}

/// An object with all fields.
pub(super) fn object(fields: impl IntoIterator<Item = (&'static str, Json)>) -> Json {
    Json::Object(fields.into_iter().collect())
}

/// One line of JSON.
pub(super) fn to_line(json: &Json) -> String {
    // Fails only if a map has keys that are not strings. There are no such maps here.
    let line =
        serde_json::to_string(json).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"));
    let with_escaped_controls = escape_json_controls(&line);
    with_escaped_controls + "\n"
}

/// The fields of a header, except those that are zero.
pub(super) fn header_fields(header: Option<&ResponseHeader>) -> Vec<(&'static str, Json)> {
    let header = header.copied().unwrap_or_default();
    let fields = [
        ("cluster_id", header.cluster_id.into()),
        ("member_id", header.member_id.into()),
        ("revision", header.revision.into()),
        ("raft_term", header.raft_term.into()),
    ];

    fields
        .into_iter()
        .filter(|(_, value)| !Json::is_zero(value))
        .collect()
}

pub(super) fn header(header: Option<&ResponseHeader>) -> Json {
    header.map_or(Json::Null, |header| {
        Json::Object(header_fields(Some(header)))
    })
}

/// A response that contains only a header.
pub(super) fn header_only(response_header: Option<&ResponseHeader>) -> Json {
    sparse_object([("header", header(response_header))])
}

pub(super) fn key_value(kv: &KeyValue) -> Json {
    sparse_object([
        ("key", bytes(&kv.key)),
        ("create_revision", kv.create_revision.into()),
        ("mod_revision", kv.mod_revision.into()),
        ("version", kv.version.into()),
        ("value", bytes(&kv.value)),
        ("lease", kv.lease.into()),
    ])
}

pub(super) fn range(response: &RangeResponse) -> Json {
    sparse_object([
        ("header", header(response.header.as_ref())),
        ("kvs", response.kvs.iter().map(key_value).collect()),
        ("more", response.more.into()),
        ("count", response.count.into()),
    ])
}

pub(super) fn put(response: &PutResponse) -> Json {
    sparse_object([
        ("header", header(response.header.as_ref())),
        ("prev_kv", response.prev_kv.as_ref().map(key_value).into()),
    ])
}

pub(super) fn del(response: &DeleteRangeResponse) -> Json {
    sparse_object([
        ("header", header(response.header.as_ref())),
        ("deleted", response.deleted.into()),
        (
            "prev_kvs",
            response.prev_kvs.iter().map(key_value).collect(),
        ),
    ])
}

pub(super) fn txn(response: &TxnResponse) -> Json {
    let responses = response
        .responses
        .iter()
        .filter_map(|op| op.response.as_ref());

    sparse_object([
        ("header", header(response.header.as_ref())),
        ("succeeded", response.succeeded.into()),
        (
            "responses",
            responses
                .map(|op| object([("Response", txn_op_response(op))]))
                .collect(),
        ),
    ])
}

fn txn_op_response(op: &Op) -> Json {
    object([match op {
        Op::ResponseRange(response) => ("response_range", range(response)),
        Op::ResponsePut(response) => ("response_put", put(response)),
        Op::ResponseDeleteRange(response) => ("response_delete_range", del(response)),
        Op::ResponseTxn(response) => ("response_txn", txn(response)),
    }])
}

/// The response of one endpoint, or why there is none. (etcdctl omits such endpoints.)
pub(super) fn status(endpoint: &str, response: &Result<&StatusResponse, NoResponse>) -> Json {
    object([
        ("Endpoint", endpoint.into()),
        match response {
            Ok(response) => ("Status", status_response(response)),
            Err(NoResponse(error)) => ("Error", error.as_str().into()),
        },
    ])
}

fn status_response(response: &StatusResponse) -> Json {
    sparse_object([
        ("header", header(response.header.as_ref())),
        ("version", response.version.as_str().into()),
        ("dbSize", response.db_size.into()),
        ("leader", response.leader.into()),
        ("raftIndex", response.raft_index.into()),
        ("raftTerm", response.raft_term.into()),
        ("raftAppliedIndex", response.raft_applied_index.into()),
        ("errors", response.errors.as_slice().into()),
        ("dbSizeInUse", response.db_size_in_use.into()),
        ("isLearner", response.is_learner.into()),
        ("storageVersion", response.storage_version.as_str().into()),
        ("dbSizeQuota", response.db_size_quota.into()),
    ])
}

pub(super) fn member(member: &Member) -> Json {
    sparse_object([
        ("ID", member.id.into()),
        ("name", member.name.as_str().into()),
        ("peerURLs", member.peer_ur_ls.as_slice().into()),
        ("clientURLs", member.client_ur_ls.as_slice().into()),
        ("isLearner", member.is_learner.into()),
    ])
}

pub(super) fn members(response_header: Option<&ResponseHeader>, members: &[Member]) -> Json {
    sparse_object([
        ("header", header(response_header)),
        ("members", members.iter().map(member).collect()),
    ])
}

/// Events of a watch, or the reason why it has ended.
pub(super) fn watch(response: &WatchResponse) -> Json {
    object([
        ("Header", header(response.header.as_ref())),
        ("Events", response.events.iter().map(event).collect()),
        ("CompactRevision", response.compact_revision.into()),
        ("Canceled", response.canceled.into()),
        ("Created", response.created.into()),
    ])
}

fn event(event: &Event) -> Json {
    let is_delete = event.r#type() == EventType::Delete;
    sparse_object([
        // The protobuf enum has 0 for a put, and 1 for a delete.
        ("type", i64::from(is_delete).into()),
        ("kv", event.kv.as_ref().map(key_value).into()),
        ("prev_kv", event.prev_kv.as_ref().map(key_value).into()),
    ])
}
