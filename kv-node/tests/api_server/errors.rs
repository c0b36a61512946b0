//! Checks that each error text of the API is returned to a client in some test, or is listed here
//! with the reason why not. It does so by searching the source code of the API and of the tests.

use std::{fs, path::Path};

/// The source of the tables that map each error to its status code and text. Texts in attributes
/// are for the log and do not count.
const TABLE_SOURCES: [&str; 3] = [
    include_str!("../../src/api/errors.rs"),
    include_str!("../../src/api/errors/cluster.rs"),
    include_str!("../../src/api/errors/table.rs"),
];
/// Begins the last section of the table, whose errors come from the transport instead of the API.
const TRANSPORT_HEADING: &str = "// The transport of gRPC.";
/// The source of the text constants that both the tables and the client library use.
const MESSAGES_SOURCE: &str = include_str!("../../../crates/proto/src/internals/messages.rs");
/// The errors of watches, whose texts are in attributes.
const WATCH_SOURCE: &str = include_str!("../../src/api/etcd/watch/stream.rs");

/// Errors that no request in these tests can cause.
const NOT_TESTED: [(&str, &str); 8] = [
    (
        "etcdserver: member ID already exist",
        "IDs are random: the same 64 bits would have to be chosen twice",
    ),
    (
        "fewer voters than --min-voters would be left, and no learner can take this one's place",
        "only sent to a node that wants to leave, for its log",
    ),
    (
        "quorate: transactions are nested too deeply",
        "decoding such a message fails earlier",
    ),
    (
        "quorate: the read was interrupted by compactions, try again",
        "requires a compaction between each of several attempts",
    ),
    (
        "quorate: the store of this node cannot be read, see its log",
        "requires a failing disk",
    ),
    (
        "quorate: too many logins at once, try again",
        "requires more than a thousand passwords that wait to be checked",
    ),
    (
        "quorate: this node cannot hash passwords now",
        "requires a system without free threads",
    ),
    (
        "quorate: the response does not match the request: do all nodes run the same release?",
        "requires a node with another version",
    ),
];

/// The error texts: all string literals that contain a space.
fn error_texts() -> Vec<&'static str> {
    let table_lines = TABLE_SOURCES.into_iter().flat_map(|source| {
        let before_transport = source.split(TRANSPORT_HEADING).next().unwrap_or_default();
        let lines = non_test_lines(before_transport);
        lines.filter(|line| {
            !["#[", "//", "tracing::"]
                .iter()
                .any(|prefix| line.starts_with(prefix))
        })
    });
    let watch_error_lines =
        non_test_lines(WATCH_SOURCE).filter(|line| line.starts_with("#[error("));

    let mut texts: Vec<&str> = table_lines
        .chain(watch_error_lines)
        .flat_map(string_literals)
        .collect();
    texts.extend(referenced_constant_texts());
    texts.retain(|text| text.contains(' '));
    texts.sort_unstable();
    texts.dedup();
    texts
}

/// The values of those constants in `MESSAGES_SOURCE` that the tables refer to.
fn referenced_constant_texts() -> impl Iterator<Item = &'static str> {
    MESSAGES_SOURCE
        .split("pub const ")
        .skip(1)
        .filter_map(|definition| {
            let (constant_name, _) = definition.split_once(':')?;
            let reference = format!("messages::{constant_name}");
            let is_used = TABLE_SOURCES
                .iter()
                .any(|source| source.contains(&reference));
            is_used.then(|| string_literals(definition)[0])
        })
}

/// The lines of a source file above its unit tests.
fn non_test_lines(source: &str) -> impl Iterator<Item = &str> {
    let before_tests = source.split("#[cfg(test)]").next().unwrap_or_default();
    before_tests.lines().map(str::trim)
}

/// The string literals in a line, with their escapes.
fn string_literals(line: &str) -> Vec<&str> {
    let mut quote_offsets = Vec::new();
    let mut is_escaped = false;
    for (offset, c) in line.char_indices() {
        if c == '"' && !is_escaped {
            quote_offsets.push(offset);
        }
        is_escaped = c == '\\' && !is_escaped;
    }

    let (pairs, _) = quote_offsets.as_chunks();
    pairs
        .iter()
        .map(|&[open, close]| &line[open + 1..close])
        .collect()
}

/// The sources of all tests in a directory, except two files that mention error texts without
/// testing them: this one and `differential/side.rs`.
fn read_test_sources(dir: &Path) -> String {
    let mut contents = String::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            contents += &read_test_sources(&path);
        } else if !path.ends_with("api_server/errors.rs") && !path.ends_with("differential/side.rs")
        {
            contents += &fs::read_to_string(&path).unwrap();
        }
    }
    contents
}

#[test]
fn every_error_message_is_covered_by_a_test() {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dirs = [
        ".",
        "../../tests/sim/src/scenarios",
        "../../tests/system/space",
    ];
    let mut tests = dirs
        .map(|dir| read_test_sources(&manifest_dir.join(dir)))
        .concat();
    tests += include_str!("../../../tests/system/erasing.rs");
    let texts = error_texts();
    // Guards against a change of the sources after which no texts are found.
    assert!(texts.len() > 60, "{texts:?}");

    for text in &texts {
        // Some tests omit the common prefix, and some contain the text in a transcript.
        let spellings = [
            format!("\"{text}\""),
            format!("\"{}\"", text.trim_start_matches("etcdserver: ")),
            format!("({text})"),
        ];
        let is_tested = spellings.iter().any(|spelling| tests.contains(spelling));
        let reason = NOT_TESTED.iter().find(|(untested, _)| untested == text);
        match reason {
            None => assert!(is_tested, "no test receives {text:?}"),
            Some((_, reason)) => {
                assert!(!is_tested, "a test receives {text:?}, although: {reason}")
            }
        }
    }

    for (text, _) in NOT_TESTED {
        assert!(texts.contains(&text), "{text:?} is not in the tables");
    }
}
