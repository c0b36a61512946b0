//! docs/reference/errors.md: the errors of nodes, the balancer and the command line. The template
//! adds the remedies, and must list every error.

use std::collections::{BTreeMap, BTreeSet};

use kv_cli::EXIT_CODES;
use kv_node::reference::{ERRORS, ErrorInfo, ExecutionStatus, REST_ERRORS};
use loadbalancer::reference::{ErrorRow, all_errors};

use super::markdown::{inline_code, inline_text};
use super::template::{self, TEMPLATE_DIR};

/// The text of an error's placeholder, and the table cells that it stands for.
type Row = (String, Vec<String>);

pub(super) fn render_page() -> String {
    render_rows(all_rows())
}

fn all_rows() -> Vec<Row> {
    let mut rows: Vec<_> = ERRORS.iter().map(node_row).collect();
    rows.extend(all_errors().iter().map(balancer_row));

    for (name, status) in REST_ERRORS {
        let cells = vec![inline_code(name), status.as_str().to_owned()];
        rows.push((format!("rest {name}"), cells));
    }
    for (exit, meaning) in EXIT_CODES {
        let cells = vec![exit.code().to_string(), cell_text(meaning)];
        rows.push((format!("exit {exit:?}"), cells));
    }
    rows
}

/// Fills the template. Panics unless it lists every row.
fn render_rows(rows: Vec<Row>) -> String {
    let mut cells_by_placeholder = BTreeMap::new();
    for (placeholder, cells) in rows {
        let other = cells_by_placeholder.insert(placeholder.clone(), cells);
        assert!(other.is_none(), "two errors are called {placeholder}");
    }

    let mut unlisted: BTreeSet<_> = cells_by_placeholder.keys().cloned().collect();
    let page = template::render("errors.md", |placeholder| {
        unlisted.remove(placeholder);
        match cells_by_placeholder.get(placeholder) {
            Some(cells) => Some(cells.join(" | ")),
            None => quoted_message(placeholder),
        }
    });

    let missing: Vec<_> = unlisted
        .iter()
        .map(|placeholder| format!("| {{{{{placeholder}}}}} | REMEDY |"))
        .collect();
    assert!(
        missing.is_empty(),
        "add these errors to {TEMPLATE_DIR}/errors.md.in:\n{}",
        missing.join("\n")
    );
    page
}

/// The message in `quote CRATE "MESSAGE"`, which is in no table of errors. `scripts/reference`
/// checks that the crate still has it.
fn quoted_message(placeholder: &str) -> Option<String> {
    match shlex::split(placeholder)?.as_slice() {
        [function, _crate, message] if function == "quote" => Some(cell_text(message)),
        _ => None,
    }
}

fn node_row(error: &ErrorInfo) -> Row {
    let mut cells = vec![
        name_and_message(error.name, error.message),
        format!("{:?}", error.code),
    ];
    if !error.is_grpc_only() {
        cells.push(error.http.as_str().to_owned());
    }
    cells.push(error.executed.as_str().to_owned());

    // One name can occur with both outcomes.
    let placeholder = match error.executed {
        ExecutionStatus::NotExecuted => format!("node {}", error.name),
        ExecutionStatus::Unknown => format!("node {} unknown", error.name),
    };
    (placeholder, cells)
}

fn balancer_row(error: &ErrorRow) -> Row {
    let cells = vec![
        name_and_message(error.name, error.mapping.message),
        format!("{:?}", error.mapping.grpc_code),
        error.mapping.http_status.as_str().to_owned(),
        error.mapping.outcome.replace('_', " "),
    ];
    (format!("balancer {}", error.case), cells)
}

fn name_and_message(name: &str, message: &str) -> String {
    if message.is_empty() {
        return inline_code(name);
    }
    format!("{}<br>{}", inline_code(name), cell_text(message))
}

fn cell_text(plain: &str) -> String {
    inline_text(plain).replace('|', r"\|")
}

#[test]
#[should_panic(expected = "| {{node new}} | REMEDY |")]
fn an_error_needs_a_remedy() {
    let mut rows = all_rows();
    rows.push(("node new".to_owned(), Vec::new()));
    render_rows(rows);
}

#[test]
#[should_panic(expected = "the code has no {{node no_leader}}")]
fn a_remedy_needs_its_error() {
    let mut rows = all_rows();
    rows.retain(|(placeholder, _)| placeholder != "node no_leader");
    render_rows(rows);
}
