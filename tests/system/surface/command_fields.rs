//! The fields in the output of `-w json`. Those of `status`, `cluster autopilot` and `history` are
//! checked in the module `reports`.
//!
//! As in etcdctl, fields that are zero are omitted. So the commands are chosen to give every field
//! a value.

use quorate_harness::DEADLINE;
use quorate_harness::surface::{Entries, assert_snapshot};
use serde_json::{Value, json};

use super::fields;
use super::servers::{ARCHIVE_FLAG, Node, free_address};

/// Commands, each with its arguments. They run in order, because later ones depend on the data that
/// earlier ones create.
type Commands<'a> = &'a [(&'a str, &'a str)];

const KEY_COMMANDS: Commands<'static> = &[
    ("put", "a 1 --lease {id}"),
    ("put", "a 2 --lease {id} --prev-kv"),
    ("put", "b 1 --lease {id}"),
    ("put", "c 1 --lease {id}"),
    ("get", "'' --prefix --limit 1"),
    ("ls", ""),
    ("lease timetolive", "{id} --keys"),
    ("lease list", ""),
    ("lease keep-alive", "{id} --once"),
    ("del", "b --prev-kv"),
];
const TRANSACTION: &str =
    "\nput a 3 --prev-kv --ignore-lease\nget a z --limit 1\ndel c --prev-kv\n";
const MAINTENANCE_COMMANDS: Commands<'static> = &[
    ("lease revoke", "{id}"),
    ("compact", "2"),
    ("endpoint status", ""),
    ("endpoint health", ""),
    ("endpoint hashkv", ""),
    ("snapshot save", "backup.db"),
    ("snapshot status", "backup.db"),
    ("check perf", "--duration 100ms"),
    ("bench put", "--total 2 --clients 1 --conns 1"),
    ("bench create", "--total 2 --clients 1 --conns 1"),
    (
        "bench update",
        "--total 2 --clients 1 --conns 1 --key-count 2",
    ),
    ("bench lock", "--total 2 --clients 1 --conns 1"),
    (
        "bench range",
        "--total 2 --clients 1 --conns 1 --key-count 2",
    ),
    (
        "bench mixed",
        "--total 2 --clients 1 --conns 1 --key-count 2",
    ),
    (
        "bench watch",
        "--total 2 --writers 1 --watchers 1 --conns 1",
    ),
    (
        "bench lease",
        "--total 2 --keepalives 2 --clients 1 --conns 1",
    ),
    ("bench kube", "create --pods 2 --clients 1 --conns 1"),
    ("bench kube", "list --pods 2 --conns 1"),
    ("bench kube", "compact --pods 2 --conns 1"),
    ("put --ttl", "1h expiring 1"),
    ("lease prune", "--with-keys --idle-for 0 --dry-run"),
    ("quota set", "jobs/ --bytes 1MiB --keys 10"),
    ("quota list", ""),
    ("quota remove", "jobs/"),
    (
        "put",
        r#"names/by-name/ada '{"name":"Ada","registered_at":"2026-03-01T00:00:00Z","host":"a","id":"1"}'"#,
    ),
    ("names list", ""),
    ("names export", ""),
    ("names remove", "ada"),
    ("names block", "ada"),
    ("names unblock", "ada"),
];
const AUTH_COMMANDS: Commands<'static> = &[
    ("user add", "root:secret"),
    ("user add", "ann --no-password"),
    ("role add", "root"),
    ("role add", "staff"),
    ("role grant-permission", "staff readwrite a z --range"),
    ("user grant-role", "root root"),
    ("user grant-role", "ann staff"),
    ("user get", "ann"),
    ("user list", ""),
    ("role get", "staff"),
    ("role list", ""),
    ("auth enable", ""),
    ("auth status", "--user root:secret"),
    ("auth disable", "--user root:secret"),
    ("user passwd", "root --interactive=false"),
    ("user revoke-role", "ann staff"),
    ("role revoke-permission", "staff a z"),
    ("role delete", "staff"),
    ("user delete", "ann"),
];

/// Runs commands on a node, and collects their fields.
struct FieldCollector {
    node: Node,
    /// The fields that each command has printed so far.
    entries: Entries,
}

impl FieldCollector {
    /// Runs a command with empty input, records the fields of its output, and returns the output.
    async fn run(&mut self, command: &str, arguments: &str) -> Value {
        self.run_with_input(command, arguments, "").await
    }

    async fn run_with_input(&mut self, command: &str, arguments: &str, input: &str) -> Value {
        let invocation = self.node.command(&format!("-w json {command} {arguments}"));
        let json = invocation.input(input).json().await;
        self.entries.extend(fields::collect(command, &json));
        json
    }

    /// In the arguments, `{id}` stands for this ID of a lease or member. Every command gets a line
    /// of input, which `user passwd` reads as the password.
    async fn run_all(&mut self, commands: Commands<'_>, id: &Value) {
        let id = format!("{:x}", id.as_u64().unwrap_or_default());
        for (command, arguments) in commands {
            self.run_with_input(command, &arguments.replace("{id}", &id), "a line\n")
                .await;
        }
    }

    /// Collects the first output of commands that keep running. All of them run until the last one
    /// has printed, because `elect --listen` needs the leader from `elect`. The key `b` was
    /// deleted at `deletion_revision`.
    async fn run_streaming_commands(&mut self, deletion_revision: &Value) {
        let mut running = Vec::new();
        for (command, arguments) in [
            ("watch", "a --prev-kv --rev 3"),
            ("watch", &format!("b --prev-kv --rev {deletion_revision}")),
            ("lock", "a-lock"),
            ("elect", "an-election proposal"),
            ("elect --listen", "an-election"),
        ] {
            let invocation = self.node.command(&format!("-w json {command} {arguments}"));
            let (json, child) = invocation.first_json_line().await;
            self.entries.extend(fields::collect(command, &json));
            running.push(child);
        }
    }

    /// Imports, undoes, reverts and exports a long value. Neither it nor its key is text, so the
    /// output has the fields for binary and shortened values.
    async fn rewrite_keys(&mut self) {
        // `AQ==` is the key `\x01` in base64, and `/w==` below is the value `\xff`.
        let import_file = |value: &str| {
            json!({"keys": [{"key": {"base64": "AQ=="}, "value": {"base64": value}}]}).to_string()
        };
        self.run_with_input("import", "- --yes", &import_file("/w=="))
            .await;
        let imported = self
            .run_with_input("import", "- --yes", &import_file(&fields::long_value()))
            .await;

        let revision = &imported["revision"];
        self.run("undo", &format!("{revision} --yes")).await;
        self.run("revert", &format!("\x01 --to {revision} --yes"))
            .await;
        self.run("export", "\x01").await;
        self.run("del --dry-run", "\x01").await;
    }

    async fn list_services(&mut self) {
        let announcement = format!(r#"{{"address": "{}", "unknown": 1}}"#, free_address());
        self.node.put("services/web/1", &announcement).await;
        self.node.put("services/web/2", "invalid").await;
        self.run("services", "").await;
    }

    async fn change_members(&mut self) {
        let urls = format!("--peer-urls http://{}", free_address());
        let added = self
            .run("member add", &format!("new --learner {urls}"))
            .await;

        let update = format!("{{id}} {urls}");
        let commands = [
            ("member list", ""),
            ("member update", update.as_str()),
            ("member remove", "{id}"),
        ];
        self.run_all(&commands, &added["member"]["ID"]).await;
        self.run_all(&[("move-leader", "{id}")], &added["header"]["member_id"])
            .await;
    }

    /// Stops the node, and runs `salvage`, which creates a backup from its data directory.
    async fn salvage(&mut self) {
        self.node.server.process.terminate(DEADLINE).await;
        for line in [
            "salvage data --to salvaged.db -w json",
            "salvage data --to keys.json --keys-since 1 -w json",
        ] {
            let invocation = self.node.command(line);
            self.entries
                .extend(fields::collect("salvage", &invocation.json().await));
        }
    }

    /// Collects the fields that only appear for endpoints that are unreachable, are learners, or
    /// have an alarm.
    async fn query_unusual_endpoints(&mut self) {
        let unreachable_flags = format!("--endpoints {} --dial-timeout 10ms", free_address());
        for command in ["endpoint status", "endpoint health", "endpoint hashkv"] {
            self.run(command, &unreachable_flags).await;
        }

        let learner = self.node.start_learner().await;
        self.run(
            "endpoint status",
            &format!("--endpoints {}", learner.server.address),
        )
        .await;

        self.node.raise_alarm().await;
        for command in ["endpoint status", "alarm list", "alarm disarm"] {
            self.run(command, "").await;
        }
    }
}

#[tokio::test]
async fn command_fields_match_the_snapshot() {
    let mut collector = FieldCollector {
        node: Node::start(ARCHIVE_FLAG).await,
        entries: Entries::new(),
    };

    let lease = collector.run("lease grant", "3600").await;
    collector.run_all(KEY_COMMANDS, &lease["ID"]).await;
    let after_deletion = collector.run("get", "a").await;
    collector
        .run_streaming_commands(&after_deletion["header"]["revision"])
        .await;
    collector.run_with_input("txn", "", TRANSACTION).await;

    let archive = collector.node.wait_for_archive().await;
    collector.run("archive list", &archive).await;
    collector.rewrite_keys().await;
    collector.run_all(MAINTENANCE_COMMANDS, &lease["ID"]).await;
    let no_id = Value::Null;
    collector.run_all(AUTH_COMMANDS, &no_id).await;
    collector.list_services().await;
    collector.change_members().await;
    collector.query_unusual_endpoints().await;
    collector.salvage().await;

    assert_snapshot("command-fields", &collector.entries);
}
