//! The lines in which two values differ.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use similar::{Algorithm, ChangeTag, DiffOp};

use crate::{kubernetes, lines};

/// The number of unchanged lines that are shown before and after a difference.
const CONTEXT_LINES: usize = 2;
/// Once a diff is this long, further lines are only counted.
const DIFF_BYTES_MAX: usize = 256 << 10;
/// Values with many edits take quadratic time. After this time, the rest is reported as replaced,
/// which is correct but longer. Unit tests expect the shortest diff, however busy the machine is.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 50 });

/// Renders the difference between two values of a key, where `None` means that it does not exist.
///
/// As in a unified diff, each line begins with `- `, `+ ` or two spaces. `…` stands for lines that
/// are left out, and remarks are in parentheses.
pub fn diff(before: Option<&[u8]>, after: Option<&[u8]>) -> String {
    let values = [before, after];
    let [mut old, mut new] = values.map(|value| value.map(lines::split_value).unwrap_or_default());
    let is_json = values
        .into_iter()
        .flatten()
        .all(|value| value.starts_with(b"{"));
    if old == new && is_json {
        // Kubernetes objects in JSON are shown with one line per field, which looks the same for
        // `"a":1` and `"a":[1]`. Compare their JSON text instead.
        [old, new] = values.map(|value| value.map(lines::split_raw_value).unwrap_or_default());
    }

    // Hide carriage returns if all lines end in CRLF. Otherwise they are shown, because they may be
    // what has changed.
    if values.into_iter().flatten().all(has_only_crlf) {
        for line in old
            .iter_mut()
            .chain(&mut new)
            .filter(|line| line.ends_with('\r'))
        {
            line.pop();
        }
    }

    let output = render_hunks(&old, &new) + &describe_hidden_differences(before, after);
    if !output.is_empty() {
        return output;
    }

    // No line differs, so a remark says why. Only Kubernetes objects have a title.
    let remark = match (before, after) {
        (None, None) => return String::new(),
        (None, _) | (_, None) => "an empty value",
        (Some(before), Some(after)) if before == after => "the same value",
        (Some(before), _) if kubernetes::title(before).is_some() => {
            "only managedFields or the encoding differ"
        }
        _ => "only the encoding or the layout differs",
    };
    format!("({remark})\n")
}

/// Whether a value is text in which every line break is CRLF.
fn has_only_crlf(value: &[u8]) -> bool {
    lines::decode_text(value)
        .is_some_and(|text| !text.split("\r\n").any(|line| line.contains(['\r', '\n'])))
}

/// The properties of a text that its lines do not show.
#[derive(Clone, Copy)]
struct TextFormat {
    encoding: &'static str,
    has_final_newline: bool,
}

impl TextFormat {
    /// Returns `None` for binary values and objects of Kubernetes.
    fn detect(value: &[u8]) -> Option<TextFormat> {
        let is_kubernetes_object = kubernetes::title(value).is_some();
        if is_kubernetes_object {
            return None;
        }
        Some(TextFormat {
            encoding: lines::detect_encoding(value),
            has_final_newline: lines::decode_text(value)?.ends_with('\n'),
        })
    }
}

/// The differences between two texts that their lines do not show.
fn describe_hidden_differences(before: Option<&[u8]>, after: Option<&[u8]>) -> String {
    let formats = [before, after].map(|value| value.and_then(TextFormat::detect));

    let encoding_remark = match formats.map(|side| side.map(|format| format.encoding)) {
        [Some(old), Some(new)] if old != new => format!("(encoding: {old} -> {new})\n"),
        [Some(only), None] | [None, Some(only)] if only != lines::UTF_8 => {
            format!("(encoding: {only})\n")
        }
        _ => String::new(),
    };
    let newline_remark = match formats.map(|side| side.map(|format| format.has_final_newline)) {
        [Some(false), Some(true)] => "(a line break is added at the end)\n",
        [Some(true), Some(false)] => "(the line break at the end is removed)\n",
        _ => "",
    };
    encoding_remark + newline_remark
}

/// Finds the removed and added lines of an edit that differ, but would look the same on a terminal,
/// such as `a` with and without a trailing space. Returns both lines of each such pair.
fn find_lookalike_lines<'a>(
    edit: &DiffOp,
    old: &'a [String],
    new: &'a [String],
) -> HashSet<&'a String> {
    if !matches!(edit, DiffOp::Replace { .. }) {
        return HashSet::new();
    }

    let appearance = |line: &str| lines::escape_line(line).trim_end().replace('\t', " ");
    let removed: HashMap<_, _> = old[edit.old_range()]
        .iter()
        .map(|line| (appearance(line), line))
        .collect();
    let pairs = new[edit.new_range()]
        .iter()
        .filter_map(|line| Some([*removed.get(&appearance(line))?, line]));
    pairs.filter(|[old, new]| old != new).flatten().collect()
}

/// Renders the changed lines with their context, up to `DIFF_BYTES_MAX`. Lines that differ but
/// would look the same are quoted.
fn render_hunks(old: &[String], new: &[String]) -> String {
    let deadline = Some(Instant::now() + SEARCH_TIME_MAX);
    let edits = similar::capture_diff_slices_deadline(Algorithm::Myers, old, new, deadline);

    let mut out = String::new();
    let mut omitted_lines = 0;
    for hunk in similar::group_diff_ops(edits, CONTEXT_LINES) {
        if !out.is_empty() && omitted_lines == 0 {
            out += "…\n";
        }

        let lookalikes: HashSet<_> = hunk
            .iter()
            .flat_map(|edit| find_lookalike_lines(edit, old, new))
            .collect();
        for (tag, lines) in hunk.iter().flat_map(|edit| edit.iter_slices(old, new)) {
            for line in lines {
                if out.len() < DIFF_BYTES_MAX {
                    let render = if lookalikes.contains(line) {
                        lines::quote_line
                    } else {
                        lines::escape_line
                    };
                    out += &format!("{tag} {}\n", render(line));
                } else if tag != ChangeTag::Equal {
                    omitted_lines += 1;
                }
            }
        }
    }

    match omitted_lines {
        0 => out,
        lines => format!("{out}(too long: {lines} more lines differ)\n"),
    }
}

#[cfg(test)]
mod tests {
    use kv_process::plain::is_control;
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn diff_values(before: impl AsRef<[u8]>, after: impl AsRef<[u8]>) -> String {
        diff(Some(before.as_ref()), Some(after.as_ref()))
    }

    fn changed_lines(diff: &str) -> Vec<&str> {
        diff.lines()
            .filter(|line| line.starts_with(['-', '+']))
            .collect()
    }

    #[test]
    fn edits_of_a_long_file_are_shown_in_every_encoding() {
        fn utf16(text: String) -> Vec<u8> {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        }
        fn latin1(text: String) -> Vec<u8> {
            [b"# caf\xe9\n", text.as_bytes()].concat()
        }

        let encoders: [fn(String) -> Vec<u8>; 4] = [
            String::into_bytes,
            |text| text.replace('\n', "\r\n").into_bytes(),
            utf16,
            latin1,
        ];
        let before: String = (0..10_000).map(|n| format!("key_{n}: {n};\n")).collect();
        let after = before.replace(" 1;", " one;").replace(" 9990;", " many;");

        for encode in encoders {
            let diff = diff_values(encode(before.clone()), encode(after.clone()));
            assert_eq!(
                changed_lines(&diff),
                [
                    "- key_1: 1;",
                    "+ key_1: one;",
                    "- key_9990: 9990;",
                    "+ key_9990: many;"
                ]
            );
        }
    }

    #[test]
    fn edits_in_one_long_line_are_found() {
        let before: String = (0..1_000).map(|n| format!("\"k{n}\":{n},")).collect();
        let after = before.replace(":3,", ":333,").replace(":900,", ":9,");
        assert_eq!(
            changed_lines(&diff_values(before, after)),
            [
                "- \"k3\":3,",
                "+ \"k3\":333,",
                "- \"k900\":900,",
                "+ \"k900\":9,"
            ]
        );
    }

    #[test]
    fn invisible_differences_are_described() {
        assert_eq!(diff_values("a\n", "a\r\n"), "- a\n+ a\\r\n");
        assert_eq!(diff_values("a", "a\r"), "- a\n+ a\\r\n");
        assert_eq!(
            diff_values("a", "a\n"),
            "(a line break is added at the end)\n"
        );
        assert_eq!(
            diff_values("a\n", "b"),
            "- a\n+ b\n(the line break at the end is removed)\n"
        );

        assert_eq!(
            diff_values("a", "\u{feff}b"),
            "- a\n+ b\n(encoding: UTF-8 -> UTF-8 with a byte order mark)\n"
        );
        assert_eq!(
            diff(None, Some(b"\xff\xfea\0")),
            "+ a\n(encoding: UTF-16LE)\n"
        );

        assert_eq!(
            diff_values("a b", "a\u{a0}b\u{200b}"),
            "- a b\n+ a\\u00a0b\\u200b\n"
        );
        assert_eq!(diff_values("a", "a "), "- \"a\"\n+ \"a \"\n");
        assert_eq!(diff_values("a\\r", "a\r"), "- \"a\\\\r\"\n+ \"a\\r\"\n");

        assert_eq!(diff_values("a", "a"), "(the same value)\n");
        assert_eq!(diff(None, Some(b"")), "(an empty value)\n");
        assert_eq!(diff(Some(b"\0\xff"), None), "- base64:AP8=\n");
    }

    #[test]
    fn long_diff_is_truncated_with_a_count_of_omitted_lines() {
        let diff = diff(None, Some("123456\n".repeat(100_000).as_bytes()));
        let omitted = 100_000 - changed_lines(&diff).len();
        assert!(diff.ends_with(&format!("(too long: {omitted} more lines differ)\n")));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_difference_is_never_empty_and_safe_for_a_terminal(
            start in prop::sample::select(vec!["", "k8s\0", "k8s:enc:", "{"]),
            before in "(?s)[a\r\n\u{1b}\u{202e}]{0,20}",
            after: Vec<u8>,
        ) {
            let diff = diff_values([start.as_bytes(), before.as_bytes()].concat(), [start.as_bytes(), &after].concat());
            prop_assert!(!diff.is_empty() && !diff.contains(|c| is_control(c) && c != '\n' && c != '\t'), "{diff:?}");
        }
    }
}
