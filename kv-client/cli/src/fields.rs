//! `-w fields`: one line per field, with etcdctl's names and order.

use std::fmt::{Display, Write};
use std::ops::Range;

use kv_client::internals::Downgrade;
use kv_process::plain::Plain;
use kv_proto::authpb::Permission;
use kv_proto::etcdserverpb::response_op::Response as Op;
use kv_proto::etcdserverpb::{
    AlarmResponse, AlarmType, DeleteRangeResponse, HashKvResponse, Member, PutResponse,
    RangeResponse, ResponseHeader, StatusResponse, TxnResponse, WatchResponse,
};
use kv_proto::mvccpb::KeyValue;

use super::text::{Notation, quoted};

/// Lines of the form `"Name" : value`.
#[derive(Debug, Default)]
pub(super) struct Fields {
    text: String,
    /// Where the text has IDs, and their hexadecimal forms.
    ids: Vec<(Range<usize>, String)>,
}

impl Fields {
    /// Starts with the fields of a header, as most responses do.
    pub(super) fn of(header: Option<&ResponseHeader>) -> Fields {
        Fields::default().header(header)
    }

    fn header(self, header: Option<&ResponseHeader>) -> Fields {
        let header = header.copied().unwrap_or_default();
        self.member("ClusterID", header.cluster_id)
            .member("MemberID", header.member_id)
            .plain("Revision", header.revision)
            .plain("RaftTerm", header.raft_term)
    }

    /// A number or a word.
    pub(super) fn plain(mut self, name: &str, value: impl Display) -> Fields {
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "\"{name}\" : {}", Plain(value));
        self
    }

    /// Text or bytes, in quotes.
    pub(super) fn quoted(self, name: &str, bytes: &[u8]) -> Fields {
        self.plain(name, quoted(bytes))
    }

    /// Adds the fields of each item.
    pub(super) fn each<T>(
        self,
        items: impl IntoIterator<Item = T>,
        add: impl FnMut(Fields, T) -> Fields,
    ) -> Fields {
        items.into_iter().fold(self, add)
    }

    /// Adds the empty line that ends an item.
    pub(super) fn end(mut self) -> Fields {
        self.text.push('\n');
        self
    }

    /// The ID of a cluster or a member.
    fn member(self, name: &str, id: u64) -> Fields {
        self.id(name, id.to_string(), format!("{id:x}"))
    }

    /// The ID of a lease.
    pub(super) fn lease(self, name: &str, id: i64) -> Fields {
        self.id(name, id.to_string(), format!("{id:016x}"))
    }

    fn id(self, name: &str, decimal: String, hex: String) -> Fields {
        let mut fields = self.plain(name, &decimal);
        let line_end = fields.text.len() - 1;
        fields.ids.push((line_end - decimal.len()..line_end, hex));
        fields
    }

    pub(super) fn written(self, notation: Notation) -> String {
        if notation == Notation::Usual {
            return self.text;
        }
        let mut written = String::new();
        let mut copied = 0;
        for (place, hex) in self.ids {
            written.extend([&self.text[copied..place.start], &hex]);
            copied = place.end;
        }
        written + &self.text[copied..]
    }

    /// The fields of a key-value pair, whose names start with `prefix`.
    fn key_value(self, prefix: &str, kv: &KeyValue) -> Fields {
        let name = |field: &str| format!("{prefix}{field}");
        self.quoted(&name("Key"), &kv.key)
            .plain(&name("CreateRevision"), kv.create_revision)
            .plain(&name("ModRevision"), kv.mod_revision)
            .plain(&name("Version"), kv.version)
            .quoted(&name("Value"), &kv.value)
            .lease(&name("Lease"), kv.lease)
    }

    fn previous<'a>(self, kvs: impl IntoIterator<Item = &'a KeyValue>) -> Fields {
        self.each(kvs, |fields, kv| fields.key_value("Prev", kv))
    }

    fn range(self, answer: &RangeResponse) -> Fields {
        self.header(answer.header.as_ref())
            .each(&answer.kvs, |fields, kv| fields.key_value("", kv))
            .plain("More", answer.more)
            .plain("Count", answer.count)
    }

    fn put(self, answer: &PutResponse) -> Fields {
        self.header(answer.header.as_ref())
            .previous(&answer.prev_kv)
    }

    fn del(self, answer: &DeleteRangeResponse) -> Fields {
        self.header(answer.header.as_ref())
            .plain("Deleted", answer.deleted)
            .previous(&answer.prev_kvs)
    }

    /// One endpoint's status.
    pub(super) fn status(
        self,
        endpoint: &str,
        (answer, downgrade): &(StatusResponse, Downgrade),
    ) -> Fields {
        self.header(answer.header.as_ref())
            .quoted("Version", answer.version.as_bytes())
            .quoted("StorageVersion", answer.storage_version.as_bytes())
            .plain("DBSize", answer.db_size)
            .plain("DBSizeInUse", answer.db_size_in_use)
            .plain("DBSizeQuota", answer.db_size_quota)
            .plain("Leader", answer.leader)
            .plain("IsLearner", answer.is_learner)
            .plain("RaftIndex", answer.raft_index)
            .plain("RaftTerm", answer.raft_term)
            .plain("RaftAppliedIndex", answer.raft_applied_index)
            .plain("Errors", format_args!("[{}]", answer.errors.join(" ")))
            .quoted("Endpoint", endpoint.as_bytes())
            .quoted(
                "DowngradeTargetVersion",
                downgrade.target_version.as_bytes(),
            )
            .plain("DowngradeEnabled", downgrade.enabled)
            .end()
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
            .plain("Health", is_healthy)
            .plain("Took", took)
            .plain("Error", error)
            .end()
    }

    /// One endpoint's hash.
    pub(super) fn hash_kv(self, endpoint: &str, answer: &HashKvResponse) -> Fields {
        self.header(answer.header.as_ref())
            .quoted("Endpoint", endpoint.as_bytes())
            .plain("Hash", answer.hash)
            .end()
    }

    fn txn(self, answer: &TxnResponse) -> Fields {
        let operations = answer
            .responses
            .iter()
            .filter_map(|op| op.response.as_ref());
        self.header(answer.header.as_ref())
            .plain("Succeeded", answer.succeeded)
            .each(operations, |fields, op| match op {
                Op::ResponseRange(answer) => fields.range(answer),
                Op::ResponsePut(answer) => fields.put(answer),
                Op::ResponseDeleteRange(answer) => fields.del(answer),
                Op::ResponseTxn(answer) => fields.txn(answer),
            })
    }
}

pub(super) fn range(answer: &RangeResponse) -> Fields {
    Fields::default().range(answer)
}

pub(super) fn put(answer: &PutResponse) -> Fields {
    Fields::default().put(answer)
}

pub(super) fn del(answer: &DeleteRangeResponse) -> Fields {
    Fields::default().del(answer)
}

pub(super) fn txn(answer: &TxnResponse) -> Fields {
    Fields::default().txn(answer)
}

pub(super) fn watch(answer: &WatchResponse) -> Fields {
    Fields::of(answer.header.as_ref()).each(&answer.events, |fields, event| {
        fields
            .plain("Type", event.r#type().as_str_name())
            .previous(&event.prev_kv)
            .each(&event.kv, |fields, kv| fields.key_value("", kv))
    })
}

pub(super) fn members(header: Option<&ResponseHeader>, members: &[Member]) -> Fields {
    Fields::of(header).each(members, |fields, member| {
        fields
            .member("ID", member.id)
            .quoted("Name", member.name.as_bytes())
            .each(&member.peer_ur_ls, |fields, url| {
                fields.quoted("PeerURL", url.as_bytes())
            })
            .each(&member.client_ur_ls, |fields, url| {
                fields.quoted("ClientURL", url.as_bytes())
            })
            .plain("IsLearner", member.is_learner)
            .end()
    })
}

pub(super) fn alarms(answer: &AlarmResponse) -> Fields {
    Fields::of(answer.header.as_ref()).each(&answer.alarms, |fields, alarm| {
        let kind = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        fields
            .member("MemberID", alarm.member_id)
            .plain("AlarmType", kind)
            .end()
    })
}

pub(super) fn role(header: Option<&ResponseHeader>, permissions: &[Permission]) -> Fields {
    Fields::of(header).each(permissions, |fields, permission| {
        fields
            // etcdctl prints two spaces here.
            .plain(
                "PermType",
                format_args!(" {}", permission.perm_type().as_str_name()),
            )
            .quoted("Key", &permission.key)
            .quoted("RangeEnd", &permission.range_end)
    })
}

pub(super) fn roles(header: Option<&ResponseHeader>, names: &[String]) -> Fields {
    let mut fields = Fields::of(header);
    fields.text.push_str("\"Roles\" :");
    for name in names {
        fields.text.push(' ');
        fields.text.push_str(&quoted(name.as_bytes()));
    }
    fields.end()
}
