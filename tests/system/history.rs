//! Key history with authors, times in place of revisions, the audit log and usage reports, through
//! the command line.

use std::{fs, path::Path, process::Command};

use quorate_harness::{
    Execute, Finished, Launcher, System, client_command, eventually, http_client, quorate_path,
};
use serde_json::{Value, json};

const ANONYMOUS: &str = "";

/// Runs client commands against an endpoint, as a user.
struct Cli<'a> {
    endpoint: &'a str,
    user: &'a str,
}

impl<'a> Cli<'a> {
    fn new(endpoint: &'a str, user: &'a str) -> Self {
        Self { endpoint, user }
    }

    /// Runs a command that may fail.
    fn run_unchecked(&self, line: &str) -> Finished {
        let mut command = client_command(self.endpoint, line);
        if self.user != ANONYMOUS {
            command.args(["--user", &format!("{0}:password-of-{0}", self.user)]);
        }
        command.env("TZ", "UTC").run()
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run(&self, line: &str) -> String {
        self.run_unchecked(line).assert_success()
    }

    fn run_expecting_error(&self, line: &str) -> String {
        let output = self.run_unchecked(line);
        assert!(!output.status.success(), "{line}");
        String::from_utf8(output.stderr).unwrap()
    }

    fn history(&self, line: &str) -> Vec<Value> {
        let history: Value =
            serde_json::from_str(&self.run(&format!("history {line} -w json"))).unwrap();
        history["revisions"].as_array().unwrap().clone()
    }

    /// Enables authentication. `ada` and `bob` may use the keys below `app/`.
    fn enable_auth_with_users(&self) {
        self.run("role add app");
        self.run("role grant-permission app readwrite app/ --prefix");
        for (user, role) in [("root", "root"), ("ada", "app"), ("bob", "app")] {
            self.run(&format!("user add {user}:password-of-{user}"));
            self.run(&format!("user grant-role {user} {role}"));
        }
        self.run("auth enable");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_deletes_a_prefix_and_another_finds_out_who_and_undoes_it() {
    let node_count = 3;
    let system = System::start(node_count).await;
    let balancer = system.kv_address();
    let nodes = system.cluster.urls();
    let root = Cli::new(&balancer, "root");
    let ada = Cli::new(&balancer, "ada");
    let bob = Cli::new(&balancer, "bob");

    let dir = tempfile::tempdir().unwrap();
    let keys: Vec<Value> = (0..1_000)
        .map(|n| json!({"key": format!("app/{n:03}"), "value": "1"}))
        .collect();
    let file = dir.path().join("keys.json");
    fs::write(&file, json!({ "keys": keys }).to_string()).unwrap();
    let anonymous = Cli::new(&balancer, ANONYMOUS);
    anonymous.run(&format!("import {} --yes", file.display()));

    // A deletion by an expired lease has the lease as its author.
    anonymous.run("put app/lock held --ttl 2s");
    eventually("the expiry", || async {
        let author = anonymous.history("app/lock")[0]["author"].clone();
        if author["kind"] == "lease" {
            Ok(())
        } else {
            Err(author.to_string())
        }
    })
    .await;

    anonymous.enable_auth_with_users();
    bob.run("put app/007 2");
    ada.run("del app/ --prefix");

    // The history is newest first: the deletion by `ada`, and then the put by `bob`.
    let revisions = bob.history("app/ --prefix --since 1h --limit 2");
    assert_eq!(
        revisions[0]["author"],
        json!({"kind": "client", "user": "ada"})
    );
    assert_eq!(
        (&revisions[0]["deleted"], &revisions[1]["author"]["user"]),
        (&json!(1_000), &json!("bob"))
    );

    let output = root.run("history app/007 --diff");
    let lines: Vec<String> = output
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    let revision = &revisions[1]["revision"];
    let time = revisions[1]["time"].as_str().unwrap();
    let row = format!("{revision} {time} bob from 127.0.0.1 through 127.0.0.1 updated app/007");
    assert_eq!(lines[3..6], [&row, "- 1", "+ 2"], "{output}");
    assert!(
        bob.run_expecting_error("history services/ --prefix")
            .contains("permission denied")
    );

    // A time can be used in place of a revision.
    assert_eq!(
        bob.run(&format!("get app/007 --at {time} --print-value-only")),
        "2\n"
    );
    assert!(
        bob.run_expecting_error("get app/007 --at 2999-01-01")
            .contains("in the future")
    );

    // `undo` brings all keys back. `revert` then resets only the key that has changed since.
    bob.run(&format!("undo {} --yes", revisions[0]["revision"]));
    assert_eq!(bob.history("app/ --prefix")[0]["created"], 1_000);
    bob.run("put app/007 3");
    assert!(
        bob.run(&format!("revert app/ --prefix --to {time} --yes"))
            .contains("1 key updated")
    );

    // The history, with its authors and times, is the same on every node and after a restore.
    let full_history = root.history("app/ --prefix");
    for node in &nodes {
        assert_eq!(
            Cli::new(node, "root").history("app/ --prefix"),
            full_history
        );
    }

    let backup = dir.path().join("backup");
    let restored_dir = dir.path().join("n1");
    root.run(&format!("snapshot save {}", backup.display()));
    anonymous.run(&format!(
        "snapshot restore {} --data-dir {}",
        backup.display(),
        restored_dir.display()
    ));
    let node = Launcher::new(1).in_dir(dir.path()).start().await;
    let url = node.endpoints();
    let root = Cli::new(&url, "root");
    assert_eq!(root.history("app/ --prefix"), full_history);

    root.run(&format!(
        "compact {}",
        full_history[0]["time"].as_str().unwrap()
    ));
    let notes = String::from_utf8(root.run_unchecked("history app/ --since 1h").stderr).unwrap();
    assert!(
        notes.contains("without --prefix") && notes.contains("is compacted"),
        "{notes}"
    );

    // The compaction has removed the author and the time of the older of the two revisions.
    let remaining = root.history("app/00 --prefix");
    assert_eq!(
        (
            remaining.len(),
            &remaining[1]["author"]["kind"],
            &remaining[1]["time"]
        ),
        (2, &json!("unknown"), &Value::Null)
    );
    assert!(
        root.run_expecting_error(&format!("get app/007 --at {time}"))
            .contains("the oldest known time is")
    );
}

/// Waits until the audit log has a line for `key`, and returns all of its lines. Also checks that
/// the log contains no password or value.
async fn wait_for_audit_line(file: &Path, key: &str) -> Vec<Value> {
    eventually("a line of the audit log", || async {
        let text = fs::read_to_string(file).map_err(|error| error.to_string())?;
        let lines: Result<Vec<Value>, _> = text.lines().map(serde_json::from_str).collect();
        let lines = lines.map_err(|error| error.to_string())?;
        assert!(
            !text.contains("password-of") && !text.contains("secret"),
            "{text}"
        );

        if lines.iter().any(|line| line["key"] == key) {
            Ok(lines)
        } else {
            Err(text)
        }
    })
    .await
}

/// Joins the main fields of a line of the audit log with spaces.
fn summarize_audit_line(line: &Value) -> String {
    let fields = ["user", "action", "key", "detail", "outcome", "error"];
    let words: Vec<&str> = fields
        .iter()
        .filter_map(|field| line[field].as_str())
        .collect();
    words.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_has_changes_and_refusals_but_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.log");
    let node = Launcher::new(1)
        .in_dir(dir.path())
        .flags([format!("--audit-log={}", file.display())])
        .start()
        .await;
    let url = node.endpoints();
    let root = Cli::new(&url, "root");
    let ada = Cli::new(&url, "ada");
    Cli::new(&url, ANONYMOUS).enable_auth_with_users();

    // The put is revision 2 and the deletion revision 3. The successful read is not logged.
    ada.run("put app/a secret");
    ada.run("get app/a");
    ada.run("del app/ --prefix");
    ada.run("undo 3 --yes");
    ada.run_expecting_error("undo 2 --yes");
    ada.run_expecting_error("put other secret");
    ada.run_expecting_error("get other");
    ada.run_expecting_error("defrag");
    // Both logins fail. An unknown user name is not logged, because it may be a password.
    Cli::new(&url, ANONYMOUS).run_expecting_error("get app/a --user ada:secret");
    Cli::new(&url, ANONYMOUS).run_expecting_error("get app/a --user secret:x");
    ada.run_expecting_error("compact 2");
    root.run_expecting_error("member remove 1");
    root.run("put last secret");

    let lines = wait_for_audit_line(&file, "last").await;
    let mut summaries: Vec<String> = lines.iter().map(summarize_audit_line).collect();
    summaries.dedup();
    let expected = [
        "auth authentication enabled ok",
        "ada put app/a ok",
        "ada delete app/ ok",
        "ada undo revision 3 ok",
        "ada undo revision 2 refused changed",
        "ada put other refused permission_denied",
        "ada get other refused permission_denied",
        "ada Defragment refused permission_denied",
        "ada login refused authentication_failed",
        "login refused authentication_failed",
        "ada compact refused permission_denied",
        "root MemberRemove member 1 refused member_not_found",
        "root put last ok",
    ];
    assert_eq!(summaries[summaries.len() - expected.len()..], expected);
    assert!(
        lines.iter().all(|line| line["address"] == "127.0.0.1"),
        "{lines:?}"
    );

    // After the log is rotated, the node creates a new file.
    fs::rename(&file, dir.path().join("audit.log.1")).unwrap();
    eventually("a new file", || async {
        root.run("put rotated secret");
        fs::metadata(&file).map_err(|error| error.to_string())
    })
    .await;
    wait_for_audit_line(&file, "rotated").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_audited_on_request_and_busy_clients_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.log");
    let flags = [
        format!("--audit-log={}", file.display()),
        "--audit-reads".to_owned(),
    ];
    let node = Launcher::new(1)
        .in_dir(dir.path())
        .flags(flags)
        .start()
        .await;
    let url = node.endpoints();
    Cli::new(&url, ANONYMOUS).run("put app/large/1 secret");

    let client = kv_client::Client::new(kv_client::Config::new([url.clone()])).unwrap();
    let http = http_client();
    let usage = eventually("a busy client", || async {
        let read = http
            .get(format!("{url}/v1/kv/app/large/1"))
            .header("x-forwarded-for", "192.0.2.7");
        assert_eq!(read.send().await.unwrap().status(), 200);

        let usage = client.usage().await.unwrap();
        let is_counted = usage
            .addresses
            .first()
            .is_some_and(|busiest| busiest.name == "192.0.2.7" && busiest.reads_per_s > 0.0);
        if is_counted {
            Ok(usage)
        } else {
            Err("not counted".to_owned())
        }
    })
    .await;

    assert_eq!(
        (&*usage.prefixes[0].name, &*usage.users[0].name),
        ("app/large/", ANONYMOUS)
    );
    let largest: Vec<_> = usage
        .largest
        .iter()
        .map(|size| (&*size.prefix, size.keys, size.bytes))
        .collect();
    // The key and its value have 17 bytes together.
    assert_eq!(largest, [("app/", 1, 17), ("app/large/", 1, 17)]);
    assert!(
        Cli::new(&url, ANONYMOUS)
            .run("top --once")
            .contains("app/large/")
    );

    eventually("a line for the read", || async {
        let lines = wait_for_audit_line(&file, "app/large/1").await;
        let has_read = lines.iter().any(|line| {
            line["action"] == "get"
                && line["address"] == "192.0.2.7"
                && line["through"] == "127.0.0.1"
        });
        if has_read {
            Ok(())
        } else {
            Err(format!("{lines:?}"))
        }
    })
    .await;
}

#[tokio::test]
async fn range_hint_for_two_arguments_is_shown_only_on_a_terminal() {
    let cluster = Launcher::new(1).start().await;
    let url = cluster.urls().remove(0);
    let cli = Cli::new(&url, ANONYMOUS);

    for line in ["get alan turing", "get alan turing --count-only"] {
        assert_eq!(cli.run_unchecked(line).stderr, b"");

        // util-linux's `script` runs a command in a pseudoterminal.
        let command = format!("\"$PROGRAM\" {line} --endpoints {url} --command-timeout 60s");
        let mut script = Command::new("script");
        script
            .args(["-qec", &command, "/dev/null"])
            .env("PROGRAM", quorate_path());
        let output = String::from_utf8(script.run().stdout).unwrap();
        assert!(
            output.contains(r#"all keys from "alan" up to "turing""#),
            "{output}"
        );
    }
}

#[tokio::test]
async fn accidental_range_and_parsed_time_are_reported_on_stderr() {
    let mut cluster = Launcher::new(1).prepare();
    cluster.nodes[0].start_or_restart();
    cluster.ready().await;
    let url = cluster.urls().remove(0);
    let cli = Cli::new(&url, ANONYMOUS);

    let stdout_and_stderr = |line: &str| {
        let output = cli.run_unchecked(line);
        assert!(output.status.success(), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    };

    for key in [
        "names/by-name/ada",
        "names/by-name/grace",
        "names/by-name/radia",
        "x1",
        "x2",
    ] {
        cli.run(&format!("put {key} 1"));
    }

    assert_eq!(stdout_and_stderr("del x1 x9 --range"), ["2\n", ""]);
    // The unquoted key `names/by-name/alan turing` would be a range with `grace` and `radia`.
    let refused = cli.run_unchecked("del names/by-name/alan turing");
    let error = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{error}");
    assert!(error.contains(r#"from "names/by-name/alan" up to "turing""#));

    let history = cli.history("names/ --prefix");
    let time = history[0]["time"].as_str().unwrap();
    for command in ["undo", "revert names/ --prefix --to"] {
        let [_, note] = stdout_and_stderr(&format!("{command} {time} --dry-run"));
        assert!(
            note.contains(&format!("note: the time is read as {time}\n")),
            "{note}"
        );
    }
}
