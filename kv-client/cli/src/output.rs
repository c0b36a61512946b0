//! Responses as lines and as tables.

use std::io::IsTerminal;

use comfy_table::{ContentArrangement, Table, presets};
use kv_process::plain::{Plain, plain};
use kv_proto::etcdserverpb::response_op::Response as Op;
use kv_proto::etcdserverpb::{
    DeleteRangeResponse, Member, PutResponse, RangeResponse, ResponseOp, StatusResponse,
    TxnResponse,
};
use kv_proto::mvccpb::KeyValue;

use super::exit::{Exit, Failure};
use super::text::{self, Notation};

/// An empty table with these headings. It is as wide as its content, so that cells are not cut off
/// in pipes.
pub(crate) fn table<const N: usize>(headings: [&str; N]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_FULL_CONDENSED)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(headings);
    table
}

/// Appends key and value, each on its own line.
pub(super) fn push_kv(out: &mut String, kv: &KeyValue, notation: Notation) {
    out.push_str(&notation.key(&kv.key));
    out.push('\n');
    out.push_str(&notation.value(&kv.value));
    out.push('\n');
}

/// The parts of its response that a range request leaves out.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RangeView {
    pub(super) keys_only: bool,
    pub(super) count_only: bool,
}

pub(super) fn range(answer: &RangeResponse, view: RangeView, notation: Notation) -> String {
    if view.count_only {
        return format!("{}\n", answer.count);
    }
    let mut out = String::new();
    for kv in &answer.kvs {
        if view.keys_only {
            out.push_str(&notation.key(&kv.key));
            out.push('\n');
        } else {
            push_kv(&mut out, kv, notation);
        }
    }
    out
}

/// Exactly the stored bytes, each value followed by a newline.
pub(super) fn raw_values(answer: &RangeResponse) -> Vec<u8> {
    let mut out = Vec::new();
    for kv in &answer.kvs {
        out.extend_from_slice(&kv.value);
        out.push(b'\n');
    }
    out
}

pub(super) fn readable_values(answer: &RangeResponse, notation: Notation) -> String {
    answer
        .kvs
        .iter()
        .map(|kv| format!("{}\n", notation.value(&kv.value)))
        .collect()
}

pub(super) fn kv_table(kvs: &[KeyValue]) -> String {
    let mut table = table([
        "KEY",
        "VALUE",
        "VERSION",
        "CREATED AT",
        "MODIFIED AT",
        "LEASE",
    ]);
    for kv in kvs {
        let lease = if kv.lease == 0 {
            String::new()
        } else {
            text::hex(kv.lease.cast_unsigned())
        };
        table.add_row([
            text::key(&kv.key).into_owned(),
            text::value(&kv.value).replace("\r\n", "\n"),
            kv.version.to_string(),
            kv.create_revision.to_string(),
            kv.mod_revision.to_string(),
            lease,
        ]);
    }
    format!("{table}\n")
}

pub(super) fn put(answer: &PutResponse, notation: Notation) -> String {
    let mut out = "OK\n".to_owned();
    if let Some(kv) = &answer.prev_kv {
        push_kv(&mut out, kv, notation);
    }
    out
}

pub(super) fn del(answer: &DeleteRangeResponse, notation: Notation) -> String {
    let mut out = format!("{}\n", answer.deleted);
    answer
        .prev_kvs
        .iter()
        .for_each(|kv| push_kv(&mut out, kv, notation));
    out
}

/// The branch that was run, then the response of each of its requests after an empty line, as in
/// etcdctl.
pub(super) fn txn(answer: &TxnResponse, views: &[RangeView], notation: Notation) -> String {
    let mut out = if answer.succeeded {
        "SUCCESS\n"
    } else {
        "FAILURE\n"
    }
    .to_owned();
    for (index, op) in answer.responses.iter().enumerate() {
        out.push('\n');
        out.push_str(&op_answer(
            op,
            views.get(index).copied().unwrap_or_default(),
            notation,
        ));
    }
    out
}

fn op_answer(op: &ResponseOp, view: RangeView, notation: Notation) -> String {
    match &op.response {
        Some(Op::ResponseRange(answer)) => range(answer, view, notation),
        Some(Op::ResponsePut(answer)) => put(answer, notation),
        Some(Op::ResponseDeleteRange(answer)) => del(answer, notation),
        Some(Op::ResponseTxn(answer)) => txn(answer, &[], notation),
        None => String::new(),
    }
}

/// Why an endpoint did not respond, as it is printed next to the endpoint's name.
#[derive(Debug, thiserror::Error)]
#[error("{}", Plain(.0))]
pub(super) struct NoResponse(pub(super) String);

/// The response of one endpoint, or why there is none.
pub(super) type StatusOf<'a> = (&'a str, Result<&'a StatusResponse, NoResponse>);

pub(super) fn status_table(all: &[StatusOf<'_>]) -> String {
    let mut table = table([
        "ENDPOINT", "ID", "VERSION", "DB SIZE", "LEADER", "LEARNER", "TERM", "INDEX", "APPLIED",
        "ERRORS",
    ]);
    for (endpoint, answer) in all {
        table.add_row(status_cells(endpoint, answer));
    }
    format!("{table}\n")
}

pub(super) fn status_lines(all: &[StatusOf<'_>]) -> String {
    all.iter()
        .map(|(endpoint, answer)| format!("{}\n", status_cells(endpoint, answer).join(", ")))
        .collect()
}

fn status_cells(endpoint: &str, answer: &Result<&StatusResponse, NoResponse>) -> [String; 10] {
    let unknown = String::new;
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => {
            let mut cells: [String; 10] = std::array::from_fn(|_| unknown());
            cells[0] = plain(endpoint);
            cells[9] = error.to_string();
            return cells;
        }
    };
    let id = answer.header.as_ref().map_or(0, |header| header.member_id);
    let mut errors = answer.errors.clone();
    if answer.leader == 0 && errors.is_empty() {
        errors.push("no leader".to_owned());
    }
    [
        endpoint.to_owned(),
        text::hex(id),
        answer.version.clone(),
        text::size(answer.db_size.cast_unsigned()),
        (answer.leader == id && id != 0).to_string(),
        answer.is_learner.to_string(),
        answer.raft_term.to_string(),
        answer.raft_index.to_string(),
        answer.raft_applied_index.to_string(),
        errors.join("; "),
    ]
    .map(plain)
}

/// A member that has never been started has no name yet.
fn member_cells(members: &[Member]) -> impl Iterator<Item = [String; 6]> {
    members.iter().map(|member| {
        let status = if member.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        [
            text::hex(member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
        .map(plain)
    })
}

pub(super) fn member_table(members: &[Member]) -> String {
    let mut table = table([
        "ID",
        "STATUS",
        "NAME",
        "PEER ADDRS",
        "CLIENT ADDRS",
        "LEARNER",
    ]);
    member_cells(members).for_each(|cells| {
        table.add_row(cells);
    });
    format!("{table}\n")
}

pub(super) fn member_lines(members: &[Member]) -> String {
    member_cells(members)
        .map(|cells| format!("{}\n", cells.join(", ")))
        .collect()
}

/// Writes to standard output. It is not an error if the reader closes it early, as in `| head`.
pub(crate) fn print(out: impl AsRef<[u8]>) -> Result<(), Failure> {
    // Keys and values can change the direction of the text around them. Programs get the exact
    // bytes.
    let text = str::from_utf8(out.as_ref())
        .ok()
        .filter(|text| !text.is_ascii() && std::io::stdout().is_terminal());
    let escaped = text.map(kv_process::plain::json);
    kv_process::output::print(escaped.as_ref().map_or(out.as_ref(), String::as_bytes)).map_err(
        |error| {
            let what = format!("cannot write to standard output: {error}");
            Failure::new(
                Exit::Other,
                what,
                "the request itself was executed; only its output is missing",
            )
        },
    )
}

#[cfg(test)]
mod tests;
