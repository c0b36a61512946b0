//! Responses as lines and as tables.
//!
//! Text from servers passes through `escape_controls` or `EscapeControls`, which escape control
//! characters. Keys and values are printed in the selected `Notation`: as text, or in hexadecimal
//! with `--hex`.

use std::io::IsTerminal;

use comfy_table::{ContentArrangement, Table, presets};
use kv_process::plain::{EscapeControls, escape_controls};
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
pub(crate) fn new_table<const N: usize>(headings: [&str; N]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_FULL_CONDENSED)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(headings);
    table
}

/// Formats a table, and escapes the control characters in its cells.
pub fn format_table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = new_table(headings);
    table.add_rows(rows.into_iter().map(|row| row.map(escape_controls)));
    format!("{table}\n")
}

/// Appends key and value, each on its own line.
pub(super) fn push_kv(out: &mut String, kv: &KeyValue, notation: Notation) {
    out.push_str(&notation.key(&kv.key));
    out.push('\n');
    out.push_str(&notation.value(&kv.value));
    out.push('\n');
}

/// The flags of a range request that determine how its response is printed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RangeView {
    pub(super) keys_only: bool,
    pub(super) count_only: bool,
}

pub(super) fn format_range(
    response: &RangeResponse,
    view: RangeView,
    notation: Notation,
) -> String {
    if view.count_only {
        return format!("{}\n", response.count);
    }

    let mut out = String::new();
    for kv in &response.kvs {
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
pub(super) fn raw_values(response: &RangeResponse) -> Vec<u8> {
    let mut out = Vec::new();
    for kv in &response.kvs {
        out.extend_from_slice(&kv.value);
        out.push(b'\n');
    }
    out
}

/// Like [`raw_values`], but with each value encoded so that a terminal can show it.
pub(super) fn readable_values(response: &RangeResponse, notation: Notation) -> String {
    response
        .kvs
        .iter()
        .map(|kv| format!("{}\n", notation.value(&kv.value)))
        .collect()
}

pub(super) fn kv_table(kvs: &[KeyValue]) -> String {
    let mut table = new_table([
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
            text::format_id(kv.lease.cast_unsigned())
        };
        table.add_row([
            text::format_key(&kv.key).into_owned(),
            text::format_value(&kv.value).replace("\r\n", "\n"),
            kv.version.to_string(),
            kv.create_revision.to_string(),
            kv.mod_revision.to_string(),
            lease,
        ]);
    }

    format!("{table}\n")
}

pub(super) fn format_put(response: &PutResponse, notation: Notation) -> String {
    let mut out = "OK\n".to_owned();
    if let Some(kv) = &response.prev_kv {
        push_kv(&mut out, kv, notation);
    }
    out
}

pub(super) fn format_delete(response: &DeleteRangeResponse, notation: Notation) -> String {
    let mut out = format!("{}\n", response.deleted);
    for kv in &response.prev_kvs {
        push_kv(&mut out, kv, notation);
    }
    out
}

/// The branch that was run, then the response of each of its requests after an empty line, as in
/// etcdctl. `views` has an entry for each of those requests.
pub(super) fn format_txn(
    response: &TxnResponse,
    views: &[RangeView],
    notation: Notation,
) -> String {
    let mut out = if response.succeeded {
        "SUCCESS\n"
    } else {
        "FAILURE\n"
    }
    .to_owned();

    for (index, op) in response.responses.iter().enumerate() {
        out.push('\n');
        out.push_str(&format_response_op(
            op,
            views.get(index).copied().unwrap_or_default(),
            notation,
        ));
    }
    out
}

fn format_response_op(op: &ResponseOp, view: RangeView, notation: Notation) -> String {
    match &op.response {
        Some(Op::ResponseRange(response)) => format_range(response, view, notation),
        Some(Op::ResponsePut(response)) => format_put(response, notation),
        Some(Op::ResponseDeleteRange(response)) => format_delete(response, notation),
        Some(Op::ResponseTxn(response)) => format_txn(response, &[], notation),
        None => String::new(),
    }
}

/// Why an endpoint did not respond, as it is printed next to the endpoint's name.
#[derive(Debug, thiserror::Error)]
#[error("{}", EscapeControls(.0))]
pub(super) struct NoResponse(pub(super) String);

/// The name of an endpoint, with its response or the reason why there is none.
pub(super) type EndpointStatus<'a> = (&'a str, Result<&'a StatusResponse, NoResponse>);

pub(super) fn status_table(statuses: &[EndpointStatus<'_>]) -> String {
    let mut table = new_table([
        "ENDPOINT", "ID", "VERSION", "DB SIZE", "LEADER", "LEARNER", "TERM", "INDEX", "APPLIED",
        "ERRORS",
    ]);
    for (endpoint, response) in statuses {
        table.add_row(status_cells(endpoint, response));
    }
    format!("{table}\n")
}

pub(super) fn status_lines(statuses: &[EndpointStatus<'_>]) -> String {
    statuses
        .iter()
        .map(|(endpoint, response)| format!("{}\n", status_cells(endpoint, response).join(", ")))
        .collect()
}

fn status_cells(endpoint: &str, response: &Result<&StatusResponse, NoResponse>) -> [String; 10] {
    let response = match response {
        Ok(response) => response,
        Err(error) => {
            let mut cells: [String; 10] = std::array::from_fn(|_| String::new());
            let [endpoint_cell, .., errors_cell] = &mut cells;
            *endpoint_cell = escape_controls(endpoint);
            *errors_cell = error.to_string();
            return cells;
        }
    };

    let id = response
        .header
        .as_ref()
        .map_or(0, |header| header.member_id);
    let is_leader = response.leader == id && id != 0;
    let mut errors = response.errors.clone();
    if response.leader == 0 && errors.is_empty() {
        errors.push("no leader".to_owned());
    }

    [
        endpoint.to_owned(),
        text::format_id(id),
        response.version.clone(),
        text::format_size(response.db_size.cast_unsigned()),
        is_leader.to_string(),
        response.is_learner.to_string(),
        response.raft_term.to_string(),
        response.raft_index.to_string(),
        response.raft_applied_index.to_string(),
        errors.join("; "),
    ]
    .map(escape_controls)
}

fn member_cells(members: &[Member]) -> impl Iterator<Item = [String; 6]> {
    members.iter().map(|member| {
        // A member that has never been started has no name yet.
        let status = if member.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        [
            text::format_id(member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
        .map(escape_controls)
    })
}

pub(super) fn member_table(members: &[Member]) -> String {
    let mut table = new_table([
        "ID",
        "STATUS",
        "NAME",
        "PEER ADDRS",
        "CLIENT ADDRS",
        "LEARNER",
    ]);

    for cells in member_cells(members) {
        table.add_row(cells);
    }
    format!("{table}\n")
}

pub(super) fn member_lines(members: &[Member]) -> String {
    member_cells(members)
        .map(|cells| format!("{}\n", cells.join(", ")))
        .collect()
}

/// Writes to standard output. It is not an error if the reader closes it early, as in `| head`.
pub(crate) fn print(out: impl AsRef<[u8]>) -> Result<(), Failure> {
    // Keys and values can contain Unicode controls that change the direction of the text around
    // them. For a terminal, `plain::escape_json_controls` replaces these with `\u` escapes, in any
    // output format. Programs get the exact bytes.
    let text_to_escape = str::from_utf8(out.as_ref())
        .ok()
        .filter(|text| !text.is_ascii() && std::io::stdout().is_terminal());
    let escaped = text_to_escape.map(kv_process::plain::escape_json_controls);
    let bytes = escaped.as_ref().map_or(out.as_ref(), String::as_bytes);

    kv_process::output::print(bytes).map_err(|error| {
        Failure::new(
            Exit::Other,
            format!("cannot write to standard output: {error}"),
            "the request itself was executed; only its output is missing",
        )
    })
}

#[cfg(test)]
mod tests;
