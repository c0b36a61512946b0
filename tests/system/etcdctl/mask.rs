//! Masks output that can differ between two systems.

use std::sync::LazyLock;

use regex::Regex;

/// Patterns and their replacements.
const MASKS: [(&str, &str); 31] = [
    // The tables of etcdctl 3.7.
    ("│", "|"),
    ("[─┌┬┐├┼┤└┴┘]", "-"),
    // Log lines of the client, which contain times and memory addresses.
    (r#"(?m)^\{"level".*\n"#, ""),
    (r"(?m)^20[0-9-]+T[0-9:]+Z\t.*\n", ""),
    // Errors that etcd does not translate to gRPC errors.
    (
        r"rpc error: code = Unknown desc = auth: permission denied",
        "etcdserver: permission denied",
    ),
    (
        r"rpc error: code = Unknown desc = auth: authentication failed, password was given for no password user",
        "etcdserver: authentication failed, invalid user ID or password",
    ),
    // Members are sorted by ID.
    (
        r"(?m)^ETCD_INITIAL_CLUSTER=.*$",
        "ETCD_INITIAL_CLUSTER=<members>",
    ),
    // IDs in JSON and with `-w fields`, and hexadecimal IDs.
    (
        r#"("(?:cluster_id|member_id|lease|ID|header_id|leader|ClusterID|MemberID|Lease)" ?: ?)[0-9]{6,}"#,
        "$1<id>",
    ),
    (r#""(?:\\x[0-9a-f]{2}|\\u[0-9a-f]{4})+""#, "<bytes>"),
    // IDs are random and have no leading zeros, so one in 4,096 has fewer than 14 digits. Hashes
    // have up to 10.
    (r"\b[0-9a-f]{11,16}\b", "<id>"),
    (r"\b[0-9]{16,20}\b", "<id>"),
    (
        r#"("raft_term" ?: ?|"RaftTerm" ?: ?|raftTerm" ?: ?)[0-9]+"#,
        "$1<term>",
    ),
    (
        r#"("raftIndex" ?: ?|"raftAppliedIndex" ?: ?|"RaftIndex" ?: ?|"RaftAppliedIndex" ?: ?)[0-9]+"#,
        "$1<index>",
    ),
    (
        r#"("dbSize" ?: ?|"dbSizeInUse" ?: ?|"DBSize" ?: ?)[0-9]+"#,
        "$1<size>",
    ),
    (r#"("hash" ?: ?|"Hash" ?: ?)[0-9]+"#, "$1<hash>"),
    // The lines of `endpoint hashkv`.
    (r"(?m)^(<url>), [0-9]+(, [0-9]+)?$", "$1, <hash>$2"),
    (r"took [0-9.]+(?:µs|ms|s)", "took <time>"),
    // The percentage of the database that is not in use.
    (r"\b[0-9]+%", "<unused>"),
    (r#"("DBSizeInUse" ?: ?)[0-9]+"#, "$1<size>"),
    (r#"("version" ?: ?"|, )3\.[0-9]+\.[0-9]+"#, "$1<version>"),
    (r"\b[0-9]+(?:\.[0-9]+)? (?:B|kB|MB)\b", "<size>"),
    (r"took = [0-9.]+(?:µs|ms|s)", "took = <time>"),
    (r#""took":"[^"]*""#, r#""took":"<time>""#),
    (r"remaining\([0-9]+s\)", "remaining(<time>)"),
    (r"http://(?:127\.0\.0\.1|localhost):[0-9]{2,5}\b", "<url>"),
    // Keys of locks and elections end with the lease ID.
    (r"(mine|shared|post)/[0-9a-f]+", "$1/<id>"),
    // Status lines: "..., true, false, 2, 14, 14, " are leader, learner, term and indexes.
    (
        r", (true|false), (true|false), [0-9]+, [0-9]+, [0-9]+,",
        ", $1, $2, <term>, <index>, <index>,",
    ),
    // The width of table columns depends on masked values.
    (r"-{3,}", "---"),
    (r" {2,}", " "),
    (
        r"\| (true|false) \| (true|false) \| [0-9]+ \| [0-9]+ \| [0-9]+ \|",
        "| $1 | $2 | <term> | <index> | <index> |",
    ),
    (r"\| 3\.[0-9]+\.[0-9]+ \|", "| <version> |"),
];

static COMPILED_MASKS: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    MASKS
        .iter()
        .map(|(pattern, replacement)| (Regex::new(pattern).unwrap(), *replacement))
        .collect()
});

/// Masks output that can differ. `endpoint` is the address of the system, `work_dir` the script's
/// working directory.
pub(crate) fn mask(printed: &str, endpoint: &str, work_dir: &str) -> String {
    let address = endpoint.trim_start_matches("http://");
    let mut text = printed
        .replace(endpoint, "<url>")
        .replace(address, "<url>")
        .replace(work_dir, "<work>");

    for (pattern, replacement) in COMPILED_MASKS.iter() {
        text = pattern.replace_all(&text, *replacement).into_owned();
    }
    text
}

#[test]
fn short_ids_are_masked_and_not_confused_with_hashes() {
    let printed = r#"Member 21072b12d0971, "hash":4294967295, "hash":7"#;
    assert_eq!(
        mask(printed, "http://node", "/work"),
        r#"Member <id>, "hash":<hash>, "hash":<hash>"#
    );
}
