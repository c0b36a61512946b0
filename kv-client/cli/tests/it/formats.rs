//! Compares `-w fields` and `-w protobuf` with etcdctl, if it is installed (`scripts/oracle`).

use std::process::Stdio;

use kv_proto::etcdserverpb::{
    DeleteRangeResponse, MemberAddResponse, PutResponse, TxnResponse, WatchResponse,
};
use kv_proto::mvccpb::event::EventType;
use prost::Message;
use quorate_oracle::Etcd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdout, Command};

use crate::commands::{client_command, run_ok};
use crate::process::run_to_completion;

const FORMATS: [&str; 2] = ["fields", "protobuf"];
/// An empty standard input.
const NO_INPUT: &str = "";
/// For a command that need not be undone before it runs again.
const NO_UNDO: &[&str] = &[];

fn etcdctl_command(etcd: &Etcd, args: &[&str]) -> Command {
    let mut command = Command::new(quorate_oracle::dir().join("etcdctl"));
    command
        .args(args)
        .env_clear()
        .env("ETCDCTL_ENDPOINTS", &etcd.address)
        .kill_on_drop(true);
    command
}

/// Two commands, the second of which undoes the first.
type CommandPair<'a> = (&'a [&'a str], &'a [&'a str]);

/// Runs our command, undoes it, runs etcdctl's, and asserts that both print the same, apart from
/// what `normalize` hides.
async fn assert_same_normalized<T: PartialEq + std::fmt::Debug>(
    etcd: &Etcd,
    args: &[&str],
    undo: &[&str],
    input: &str,
    normalize: impl Fn(&[u8]) -> T,
) {
    let actual = run_to_completion(&mut client_command(etcd, args), input).await;
    if !undo.is_empty() {
        run_ok(etcd, undo).await;
    }
    let expected = run_to_completion(&mut etcdctl_command(etcd, args), input).await;

    assert!(!expected.stdout.is_empty(), "{args:?}: {expected:?}");
    assert_eq!(
        normalize(&actual.stdout),
        normalize(&expected.stdout),
        "{args:?}: {}",
        lossy_text(&actual.stderr)
    );
}

/// Asserts that both commands print the same.
async fn assert_same_output(etcd: &Etcd, args: &[&str]) {
    assert_same_normalized(etcd, args, NO_UNDO, NO_INPUT, escape_bytes).await;
}

fn escape_bytes(printed: &[u8]) -> String {
    printed.escape_ascii().to_string()
}

fn lossy_text(printed: &[u8]) -> String {
    String::from_utf8_lossy(printed).into_owned()
}

/// For output with numbers that differ between runs.
fn without_digits(printed: &[u8]) -> String {
    lossy_text(printed).replace(|c: char| c.is_ascii_digit(), "")
}

/// The fields of a status that etcdctl 3.5 has, without digits. The newer fields are checked in
/// `tests/system/etcd_3_7.rs`.
fn status_fields_in_3_5(printed: &[u8]) -> String {
    let newer_fields = [
        "\"StorageVersion\"",
        "\"DBSizeInUse\"",
        "\"DBSizeQuota\"",
        "\"DowngradeTargetVersion\"",
        "\"DowngradeEnabled\"",
    ];

    without_digits(printed)
        .split_inclusive('\n')
        .filter(|line| !newer_fields.into_iter().any(|name| line.starts_with(name)))
        .collect()
}

/// Returns only the names of the fields, for output whose values differ between runs.
fn field_names(printed: &[u8]) -> Vec<String> {
    lossy_text(printed)
        .lines()
        .filter_map(|line| line.split(" : ").next().map(str::to_owned))
        .collect()
}

/// The message without digits. Also checks that it has no unknown fields.
fn normalize_message<M: Message + Default + std::fmt::Debug>(printed: &[u8]) -> String {
    let message = M::decode(printed).unwrap();
    assert_eq!(message.encode_to_vec(), printed);
    without_digits(format!("{message:?}").as_bytes())
}

/// An etcd with unprintable keys and values, a lease, and a user with two roles.
async fn start_populated_etcd() -> Option<Etcd> {
    let etcd = Etcd::start().await?;
    for args in [
        &["put", "a/1", "one \"quoted\"\n\u{e9}\u{a0}\u{200b}\u{7}"][..],
        &["put", "a/\u{1f980}", "two"],
        &["lease", "grant", "600000", "--id", "1a2b"],
        &["put", "a/2", "zwei", "--lease", "1a2b"],
        &["user", "add", "u:pw"],
        &["role", "add", "r"],
        &["role", "add", "s"],
        &["user", "grant-role", "u", "r"],
        &["user", "grant-role", "u", "s"],
        &[
            "role",
            "grant-permission",
            "r",
            "readwrite",
            "a/",
            "--prefix",
        ],
        &["role", "grant-permission", "r", "read", "k"],
    ] {
        run_ok(&etcd, args).await;
    }
    Some(etcd)
}

#[tokio::test]
async fn reads_are_shown_as_by_etcdctl() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };

    for args in [
        &["get", "a/", "--prefix"][..],
        &["get", "missing"],
        &["get", "a/", "--prefix", "--limit", "1"],
        &["get", "a/1", "--keys-only"],
        &["lease", "list"],
        &["lease", "keep-alive", "--once", "1a2b"],
        &["lease", "timetolive", "77"],
        &["member", "list"],
        &["alarm", "list"],
        &["role", "list"],
        &["role", "get", "r"],
        &["role", "get", "s"],
        &["user", "get", "u", "--detail"],
        &["defrag"],
    ] {
        for format in FORMATS {
            assert_same_output(&etcd, &[args, &["-w", format]].concat()).await;
        }
    }

    for args in [
        &["get", "a/", "--prefix", "--count-only", "-w", "fields"][..],
        &["endpoint", "hashkv", "-w", "fields"],
        &["user", "list", "-w", "protobuf"],
        &["user", "get", "u", "-w", "protobuf"],
        &["auth", "status", "-w", "protobuf"],
        &["lease", "timetolive", "1a2b", "--keys", "-w", "protobuf"],
    ] {
        assert_same_output(&etcd, args).await;
    }

    for (args, normalize) in [
        // The remaining TTL and the log index can change between our command and etcdctl's.
        (
            &["lease", "timetolive", "1a2b", "--keys"][..],
            without_digits as fn(&[u8]) -> String,
        ),
        (&["endpoint", "status"], status_fields_in_3_5),
        (&["endpoint", "health"], |printed| {
            field_names(printed).join("\n")
        }),
    ] {
        let args = [args, &["-w", "fields"]].concat();
        assert_same_normalized(&etcd, &args, NO_UNDO, NO_INPUT, normalize).await;
    }
}

/// Account changes do not change the revision, so the output is identical.
#[tokio::test]
async fn changes_of_accounts_are_shown_as_by_etcdctl() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };
    let pairs: [CommandPair<'_>; 4] = [
        (&["user", "add", "v:pw"], &["user", "delete", "v"]),
        (&["role", "add", "t"], &["role", "delete", "t"]),
        (
            &["user", "grant-role", "v", "t"],
            &["user", "revoke-role", "v", "t"],
        ),
        (
            &["role", "grant-permission", "t", "write", "m", "--prefix"],
            &["role", "revoke-permission", "t", "m", "--prefix"],
        ),
    ];

    // Each comparison leaves its command applied, and later pairs depend on earlier ones. The undo
    // commands are therefore compared in reverse order, which also restores the initial state.
    for format in FORMATS {
        for (apply, undo) in pairs {
            let apply = [apply, &["-w", format]].concat();
            assert_same_normalized(&etcd, &apply, undo, NO_INPUT, escape_bytes).await;
        }
        let passwd = ["user", "passwd", "v", "--interactive=false", "-w", format];
        assert_same_normalized(&etcd, &passwd, NO_UNDO, "new\n", escape_bytes).await;
        for (apply, undo) in pairs.into_iter().rev() {
            let undo = [undo, &["-w", format]].concat();
            assert_same_normalized(&etcd, &undo, apply, NO_INPUT, escape_bytes).await;
        }
    }

    // Authentication can be enabled only if the user `root` has the role `root`.
    for args in [
        &["user", "add", "root:r"][..],
        &["role", "add", "root"],
        &["user", "grant-role", "root", "root"],
    ] {
        run_ok(&etcd, args).await;
    }

    for format in FORMATS {
        let as_root = ["--user", "root:r", "-w", format];
        let [enable, disable] =
            ["enable", "disable"].map(|word| [&["auth", word][..], &as_root].concat());
        assert_same_normalized(&etcd, &enable, &disable, NO_INPUT, escape_bytes).await;
        assert_same_normalized(&etcd, &disable, &enable, NO_INPUT, escape_bytes).await;
    }
}

#[tokio::test]
async fn changes_of_keys_and_leases_are_shown_as_by_etcdctl() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };
    // Scripts for `txn`: a compare, the success requests and the failure requests, separated by
    // empty lines. `a/1` exists, so its modification revision is above 0.
    let failing = "mod(\"a/1\") = \"0\"\n\nget a/1\n\nget a/2\n\n";
    let succeeding = "mod(\"a/1\") > \"0\"\n\nput a/3 x --prev-kv\nget a/1\ndel nothing --prev-kv\n\nget a/1\n\n";
    let put = ["put", "a/1", "x", "--prev-kv", "-w"];
    let del = ["del", "a/1", "--prev-kv", "-w"];
    let with_format = |args: &[&'static str], format| [args, &[format]].concat();

    for (format, normalizers) in [
        ("fields", [without_digits as fn(&[u8]) -> String; 3]),
        (
            "protobuf",
            [
                normalize_message::<PutResponse>,
                normalize_message::<DeleteRangeResponse>,
                normalize_message::<TxnResponse>,
            ],
        ),
    ] {
        let [normalize_put, normalize_del, normalize_txn] = normalizers;
        run_ok(&etcd, &["put", "a/1", "x"]).await;
        assert_same_normalized(
            &etcd,
            &with_format(&put, format),
            NO_UNDO,
            NO_INPUT,
            normalize_put,
        )
        .await;
        assert_same_normalized(
            &etcd,
            &with_format(&del, format),
            &["put", "a/1", "x"],
            NO_INPUT,
            normalize_del,
        )
        .await;

        run_ok(&etcd, &["put", "a/1", "x"]).await;
        let txn = ["txn", "-w", format];
        assert_same_normalized(&etcd, &txn, NO_UNDO, failing, escape_bytes).await;
        assert_same_normalized(&etcd, &txn, &["del", "a/3"], succeeding, normalize_txn).await;
        run_ok(&etcd, &["del", "a/3"]).await;
    }

    let grant = ["lease", "grant", "60", "-w"];
    assert_same_normalized(
        &etcd,
        &with_format(&grant, "fields"),
        NO_UNDO,
        NO_INPUT,
        without_digits,
    )
    .await;
    // This format prints only the header, so the different lease IDs do not show.
    assert_same_output(&etcd, &with_format(&grant, "protobuf")).await;

    let revoke = ["lease", "revoke", "77", "-w", "fields"];
    let grant_again = ["lease", "grant", "600", "--id", "77"];
    run_ok(&etcd, &grant_again).await;
    assert_same_normalized(&etcd, &revoke, &grant_again, NO_INPUT, escape_bytes).await;

    // etcdctl prints text in every format.
    for (revision, format) in [(2, "fields"), (4, "protobuf")] {
        // A revision can be compacted only once, so etcdctl compacts the next one.
        let [first, second] = [revision, revision + 1].map(|revision| revision.to_string());
        let first = ["compaction", &first, "-w", format];
        assert_eq!(
            run_ok(&etcd, &first).await,
            format!("compacted revision {revision}\n")
        );
        let second = run_to_completion(
            &mut etcdctl_command(&etcd, &["compaction", &second, "-w", format]),
            NO_INPUT,
        )
        .await;
        assert_eq!(
            lossy_text(&second.stdout),
            format!("compacted revision {}\n", revision + 1)
        );
    }
}

#[tokio::test]
async fn changes_of_members_are_shown_as_by_etcdctl() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };
    let add = |url: &'static str| {
        let add = ["member", "add", "n", "--peer-urls", url];
        [&add[..], &["--learner", "-w", "protobuf"]].concat()
    };
    // Members are sorted by their IDs, which are random.
    let decode_sorted = |printed: &[u8]| {
        let mut response = MemberAddResponse::decode(printed).unwrap();
        assert_eq!(response.encode_to_vec(), printed);
        response
            .members
            .sort_by(|left, right| left.name.cmp(&right.name));
        (
            response.member.as_ref().unwrap().id,
            without_digits(format!("{response:?}").as_bytes()),
        )
    };

    let actual = run_to_completion(
        &mut client_command(&etcd, &add("http://127.0.0.1:8")),
        NO_INPUT,
    )
    .await;
    let (id, actual) = decode_sorted(&actual.stdout);

    // The response to a removal encodes the same fields as a member list.
    let remove = ["member", "remove", &format!("{id:x}"), "-w", "protobuf"];
    let removed = run_to_completion(&mut client_command(&etcd, &remove), NO_INPUT)
        .await
        .stdout;
    let list = run_to_completion(
        &mut etcdctl_command(&etcd, &["member", "list", "-w", "protobuf"]),
        NO_INPUT,
    )
    .await;
    assert_eq!(escape_bytes(&removed), escape_bytes(&list.stdout));

    // Use another address: etcd derives IDs from addresses and the time in seconds, and rejects the
    // ID of a removed member.
    let expected = run_to_completion(
        &mut etcdctl_command(&etcd, &add("http://127.0.0.1:9")),
        NO_INPUT,
    )
    .await;
    let (id, expected) = decode_sorted(&expected.stdout);
    assert_eq!(actual, expected);

    let id = format!("{id:x}");
    let update = [
        "member",
        "update",
        &id,
        "--peer-urls",
        "http://127.0.0.1:7",
        "-w",
        "protobuf",
    ];
    assert_same_output(&etcd, &update).await;
}

/// etcdctl runs these commands and then fails to print the response. Ours must not run them at all.
#[tokio::test]
async fn unsupported_formats_are_rejected_before_the_request_is_sent() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };
    let members = run_ok(&etcd, &["member", "list", "-w", "simple"]).await;

    for (args, format) in [
        (&["user", "list"][..], "fields"),
        (&["user", "get", "u"], "fields"),
        (&["auth", "status"], "fields"),
        (&["endpoint", "status"], "protobuf"),
        (&["endpoint", "health"], "protobuf"),
        (&["endpoint", "hashkv"], "protobuf"),
        (&["lease", "revoke", "1a2b"], "protobuf"),
        (
            &[
                "member",
                "add",
                "n",
                "--peer-urls",
                "http://127.0.0.1:9",
                "--learner",
            ],
            "fields",
        ),
    ] {
        let args = [args, &["-w", format]].concat();
        let rejected = run_to_completion(&mut client_command(&etcd, &args), NO_INPUT).await;
        assert_eq!(rejected.status.code(), Some(2), "{args:?}");
        assert_eq!(lossy_text(&rejected.stdout), "");
        let error_text = format!("{format} not supported as output format\n");
        assert!(
            lossy_text(&rejected.stderr).starts_with(&format!("error: {error_text}")),
            "{rejected:?}"
        );

        assert_eq!(
            run_ok(&etcd, &["member", "list", "-w", "simple"]).await,
            members
        );
        assert_eq!(run_ok(&etcd, &["get", "a/2"]).await, "a/2\nzwei\n");

        let etcdctl_output = run_to_completion(&mut etcdctl_command(&etcd, &args), NO_INPUT).await;
        let stderr = lossy_text(&etcdctl_output.stderr);
        assert_eq!(etcdctl_output.status.code(), Some(4), "{args:?}: {stderr}");
        // etcdctl has a different message for the revoked lease.
        assert!(
            stderr.contains(&error_text) || stderr.contains("marshal unsupported"),
            "{args:?}: {stderr}"
        );

        // etcdctl has revoked the lease, which also deleted its key.
        if args[1] == "revoke" {
            run_ok(&etcd, &["lease", "grant", "600", "--id", "1a2b"]).await;
            run_ok(&etcd, &["put", "a/2", "zwei", "--lease", "1a2b"]).await;
        }
    }
}

/// Reads until `is_complete` is true.
async fn read_until(stdout: &mut ChildStdout, is_complete: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut printed = Vec::new();
    while !is_complete(&printed) {
        assert!(
            stdout.read_buf(&mut printed).await.unwrap() > 0,
            "only {:?}",
            lossy_text(&printed)
        );
    }
    printed
}

/// The standard input of a command that keeps running.
#[derive(Clone, Copy)]
struct StagedInput {
    /// Written when the command starts.
    initial: &'static str,
    /// Written once the initial output is complete, to request one more response.
    follow_up: Option<&'static str>,
}

impl StagedInput {
    const EMPTY: StagedInput = StagedInput {
        initial: NO_INPUT,
        follow_up: None,
    };
}

/// Starts a command that keeps running, and reads its output until `is_complete`. After follow-up
/// input, also reads the header of the next response. Kills the command and returns its output.
async fn read_initial_output(
    mut command: Command,
    input: StagedInput,
    is_complete: fn(&[u8]) -> bool,
) -> Vec<u8> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = child.stdout.take().unwrap();

    stdin.write_all(input.initial.as_bytes()).await.unwrap();
    let mut printed = read_until(&mut stdout, is_complete).await;
    if let Some(follow_up) = input.follow_up {
        stdin.write_all(follow_up.as_bytes()).await.unwrap();
        // `RaftTerm` is the last field of a response header.
        printed.extend(
            read_until(&mut stdout, |printed| {
                lossy_text(printed).contains("RaftTerm\" : ")
            })
            .await,
        );
    }

    child.kill().await.unwrap();
    printed
}

/// Whether the output of a watch, as fields or as protobuf, has a complete delete event.
fn has_deletion(printed: &[u8]) -> bool {
    let text = lossy_text(printed);
    let has_deletion_as_fields =
        text.contains("\"Type\" : DELETE\n") && text.ends_with("\"Lease\" : 0\n");
    let last_protobuf_event_type = WatchResponse::decode(printed)
        .ok()
        .and_then(|response| response.events.last().map(|event| event.r#type()));
    has_deletion_as_fields || last_protobuf_event_type == Some(EventType::Delete)
}

/// Whether the output has the last field of a range response.
fn has_complete_range(printed: &[u8]) -> bool {
    lossy_text(printed).contains("\"Count\" : ") && printed.ends_with(b"\n")
}

#[tokio::test]
async fn watches_locks_and_elections_are_shown_as_by_etcdctl() {
    let Some(etcd) = start_populated_etcd().await else {
        return;
    };
    run_ok(&etcd, &["put", "a/1", "y"]).await;
    // The deletion is the last event, so `has_deletion` tells when a watch has printed them all.
    run_ok(&etcd, &["del", "a/1"]).await;

    for format in FORMATS {
        let args = [
            "watch",
            "a/",
            "--prefix",
            "--rev",
            "2",
            "--prev-kv",
            "-w",
            format,
        ];
        let client = client_command(&etcd, &args);
        let etcdctl = etcdctl_command(&etcd, &args);
        let actual = read_initial_output(client, StagedInput::EMPTY, has_deletion).await;
        assert_eq!(
            escape_bytes(&actual),
            escape_bytes(&read_initial_output(etcdctl, StagedInput::EMPTY, has_deletion).await)
        );
    }

    let args = ["watch", "-i", "-w", "fields"];
    let input = StagedInput {
        initial: "watch a/1 --rev 2\n",
        follow_up: Some("progress\n"),
    };
    let client = client_command(&etcd, &args);
    let etcdctl = etcdctl_command(&etcd, &args);
    let actual = read_initial_output(client, input, has_deletion).await;
    assert!(
        lossy_text(&actual).contains("progress notify: "),
        "{}",
        lossy_text(&actual)
    );
    assert_eq!(
        escape_bytes(&actual),
        escape_bytes(&read_initial_output(etcdctl, input, has_deletion).await)
    );

    for args in [
        &["lock", "l", "-w", "fields"][..],
        &["elect", "e", "me", "-w", "fields"],
    ] {
        let client = client_command(&etcd, args);
        let etcdctl = etcdctl_command(&etcd, args);
        let actual = read_initial_output(client, StagedInput::EMPTY, has_complete_range).await;

        // The key of the killed command would block the next one until its lease expires. Revoke
        // all leases except the one from `start_populated_etcd`. The first line is a heading.
        let leases = run_ok(&etcd, &["lease", "list"]).await;
        for lease in leases
            .lines()
            .skip(1)
            .filter(|lease| !lease.ends_with("1a2b"))
        {
            run_ok(&etcd, &["lease", "revoke", lease]).await;
        }

        assert_eq!(
            field_names(&actual),
            field_names(
                &read_initial_output(etcdctl, StagedInput::EMPTY, has_complete_range).await
            )
        );
    }

    // A key below the election's name acts as a candidate, so `elect -l` has a leader to print.
    run_ok(&etcd, &["put", "e/1", "leader"]).await;
    let args = ["elect", "-l", "e", "-w", "fields"];
    let client = client_command(&etcd, &args);
    let etcdctl = etcdctl_command(&etcd, &args);
    let actual = read_initial_output(client, StagedInput::EMPTY, has_complete_range).await;
    assert_eq!(
        field_names(&actual),
        field_names(&read_initial_output(etcdctl, StagedInput::EMPTY, has_complete_range).await)
    );

    // A watch that starts at a compacted revision prints its cancellation and exits.
    run_ok(&etcd, &["compact", "4"]).await;
    for format in FORMATS {
        assert_same_output(&etcd, &["watch", "a/1", "--rev", "2", "-w", format]).await;
    }
}
