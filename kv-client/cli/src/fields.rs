//! `-w fields`: one line per field, with etcdctl's names and order.

use std::fmt::{Display, Write};
use std::ops::Range;

use kv_process::plain::EscapeControls;
use kv_proto::authpb::Permission;
use kv_proto::etcdserverpb::response_op::Response as Op;
use kv_proto::etcdserverpb::{
    AlarmResponse, AlarmType, DeleteRangeResponse, HashKvResponse, Member, PutResponse,
    RangeResponse, ResponseHeader, StatusResponse, TxnResponse, WatchResponse,
};
use kv_proto::mvccpb::KeyValue;

use super::text::{Notation, quoted};

/// A builder for lines of the form `"Name" : value`. Each method appends one or more fields.
#[derive(Debug, Default)]
pub(super) struct Fields {
    text: String,
    /// The IDs in `text`, which `--hex` prints differently.
    ids: Vec<IdSpan>,
}

/// The position of a decimal ID in the text, and its hexadecimal form.
#[derive(Debug)]
struct IdSpan {
    range: Range<usize>,
    hex: String,
}

impl Fields {
    /// Starts with the fields of a header, as most responses do.
    pub(super) fn from_header(header: Option<&ResponseHeader>) -> Fields {
        Fields::default().header(header)
    }

    fn header(self, header: Option<&ResponseHeader>) -> Fields {
        let header = header.copied().unwrap_or_default();
        self.member_or_cluster_id("ClusterID", header.cluster_id)
            .member_or_cluster_id("MemberID", header.member_id)
            .unquoted("Revision", header.revision)
            .unquoted("RaftTerm", header.raft_term)
    }

    /// Adds a number or a word.
    pub(super) fn unquoted(mut self, name: &str, value: impl Display) -> Fields {
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "\"{name}\" : {}", EscapeControls(value));
        self
    }

    /// Adds text or bytes, in quotes.
    pub(super) fn quoted(self, name: &str, bytes: &[u8]) -> Fields {
        self.unquoted(name, quoted(bytes))
    }

    /// Adds the fields of each item.
    pub(super) fn add_each<T>(
        self,
        items: impl IntoIterator<Item = T>,
        add: impl FnMut(Fields, T) -> Fields,
    ) -> Fields {
        items.into_iter().fold(self, add)
    }

    /// Adds the empty line that ends an item.
    pub(super) fn end_item(mut self) -> Fields {
        self.text.push('\n');
        self
    }

    fn member_or_cluster_id(self, name: &str, id: u64) -> Fields {
        self.id(name, id.to_string(), format!("{id:x}"))
    }

    pub(super) fn lease_id(self, name: &str, id: i64) -> Fields {
        self.id(name, id.to_string(), format!("{id:016x}"))
    }

    /// Adds an ID in decimal, and records its position, so that `render` can replace it with `hex`.
    fn id(self, name: &str, decimal: String, hex: String) -> Fields {
        let mut fields = self.unquoted(name, &decimal);
        let line_end = fields.text.len() - 1;
        let range = line_end - decimal.len()..line_end;
        fields.ids.push(IdSpan { range, hex });
        fields
    }

    /// The text, with the IDs in hexadecimal if `notation` asks for that.
    pub(super) fn render(self, notation: Notation) -> String {
        if notation == Notation::Text {
            return self.text;
        }

        let mut output = String::new();
        let mut copied_up_to = 0;
        for IdSpan { range, hex } in self.ids {
            output.extend([&self.text[copied_up_to..range.start], &hex]);
            copied_up_to = range.end;
        }
        output + &self.text[copied_up_to..]
    }

    fn key_value(self, kv: &KeyValue) -> Fields {
        self.key_value_with_prefix("", kv)
    }

    /// Adds the fields of a key-value pair, with `prefix` before the name of each field.
    fn key_value_with_prefix(self, prefix: &str, kv: &KeyValue) -> Fields {
        let name = |field: &str| format!("{prefix}{field}");
        self.quoted(&name("Key"), &kv.key)
            .unquoted(&name("CreateRevision"), kv.create_revision)
            .unquoted(&name("ModRevision"), kv.mod_revision)
            .unquoted(&name("Version"), kv.version)
            .quoted(&name("Value"), &kv.value)
            .lease_id(&name("Lease"), kv.lease)
    }

    fn prev_kvs<'a>(self, kvs: impl IntoIterator<Item = &'a KeyValue>) -> Fields {
        self.add_each(kvs, |fields, kv| fields.key_value_with_prefix("Prev", kv))
    }

    fn range(self, response: &RangeResponse) -> Fields {
        self.header(response.header.as_ref())
            .add_each(&response.kvs, Fields::key_value)
            .unquoted("More", response.more)
            .unquoted("Count", response.count)
    }

    fn put(self, response: &PutResponse) -> Fields {
        self.header(response.header.as_ref())
            .prev_kvs(&response.prev_kv)
    }

    fn del(self, response: &DeleteRangeResponse) -> Fields {
        self.header(response.header.as_ref())
            .unquoted("Deleted", response.deleted)
            .prev_kvs(&response.prev_kvs)
    }

    /// One endpoint's status.
    pub(super) fn status(self, endpoint: &str, response: &StatusResponse) -> Fields {
        let downgrade = response.downgrade_info.clone().unwrap_or_default();

        self.header(response.header.as_ref())
            .quoted("Version", response.version.as_bytes())
            .quoted("StorageVersion", response.storage_version.as_bytes())
            .unquoted("DBSize", response.db_size)
            .unquoted("DBSizeInUse", response.db_size_in_use)
            .unquoted("DBSizeQuota", response.db_size_quota)
            .unquoted("Leader", response.leader)
            .unquoted("IsLearner", response.is_learner)
            .unquoted("RaftIndex", response.raft_index)
            .unquoted("RaftTerm", response.raft_term)
            .unquoted("RaftAppliedIndex", response.raft_applied_index)
            .unquoted("Errors", format_args!("[{}]", response.errors.join(" ")))
            .quoted("Endpoint", endpoint.as_bytes())
            .quoted(
                "DowngradeTargetVersion",
                downgrade.target_version.as_bytes(),
            )
            .unquoted("DowngradeEnabled", downgrade.enabled)
            .end_item()
    }

    /// One endpoint's health, with the time that the read took or the error.
    pub(super) fn health(
        self,
        endpoint: &str,
        is_healthy: bool,
        took: &str,
        error: &str,
    ) -> Fields {
        self.quoted("Endpoint", endpoint.as_bytes())
            .unquoted("Health", is_healthy)
            .unquoted("Took", took)
            .unquoted("Error", error)
            .end_item()
    }

    /// One endpoint's hash.
    pub(super) fn hash_kv(self, endpoint: &str, response: &HashKvResponse) -> Fields {
        self.header(response.header.as_ref())
            .quoted("Endpoint", endpoint.as_bytes())
            .unquoted("Hash", response.hash)
            .end_item()
    }

    fn txn(self, response: &TxnResponse) -> Fields {
        let operations = response
            .responses
            .iter()
            .filter_map(|op| op.response.as_ref());

        self.header(response.header.as_ref())
            .unquoted("Succeeded", response.succeeded)
            .add_each(operations, |fields, op| match op {
                Op::ResponseRange(response) => fields.range(response),
                Op::ResponsePut(response) => fields.put(response),
                Op::ResponseDeleteRange(response) => fields.del(response),
                Op::ResponseTxn(response) => fields.txn(response),
            })
    }
}

pub(super) fn range(response: &RangeResponse) -> Fields {
    Fields::default().range(response)
}

pub(super) fn put(response: &PutResponse) -> Fields {
    Fields::default().put(response)
}

pub(super) fn del(response: &DeleteRangeResponse) -> Fields {
    Fields::default().del(response)
}

pub(super) fn txn(response: &TxnResponse) -> Fields {
    Fields::default().txn(response)
}

pub(super) fn watch(response: &WatchResponse) -> Fields {
    Fields::from_header(response.header.as_ref()).add_each(&response.events, |fields, event| {
        fields
            .unquoted("Type", event.r#type().as_str_name())
            .prev_kvs(&event.prev_kv)
            .add_each(&event.kv, Fields::key_value)
    })
}

pub(super) fn members(header: Option<&ResponseHeader>, members: &[Member]) -> Fields {
    Fields::from_header(header).add_each(members, |fields, member| {
        fields
            .member_or_cluster_id("ID", member.id)
            .quoted("Name", member.name.as_bytes())
            .add_each(&member.peer_ur_ls, |fields, url| {
                fields.quoted("PeerURL", url.as_bytes())
            })
            .add_each(&member.client_ur_ls, |fields, url| {
                fields.quoted("ClientURL", url.as_bytes())
            })
            .unquoted("IsLearner", member.is_learner)
            .end_item()
    })
}

pub(super) fn alarms(response: &AlarmResponse) -> Fields {
    Fields::from_header(response.header.as_ref()).add_each(&response.alarms, |fields, alarm| {
        let kind = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        fields
            .member_or_cluster_id("MemberID", alarm.member_id)
            .unquoted("AlarmType", kind)
            .end_item()
    })
}

pub(super) fn role(header: Option<&ResponseHeader>, permissions: &[Permission]) -> Fields {
    Fields::from_header(header).add_each(permissions, |fields, permission| {
        fields
            // etcdctl prints two spaces here.
            .unquoted(
                "PermType",
                format_args!(" {}", permission.perm_type().as_str_name()),
            )
            .quoted("Key", &permission.key)
            .quoted("RangeEnd", &permission.range_end)
    })
}

pub(super) fn roles(header: Option<&ResponseHeader>, names: &[String]) -> Fields {
    let mut fields = Fields::from_header(header);
    fields.text.push_str("\"Roles\" :");
    for name in names {
        fields.text.push(' ');
        fields.text.push_str(&quoted(name.as_bytes()));
    }
    fields.end_item()
}
