//! The `quota` commands with real nodes, a balancer and web apps.

use std::process::Command;

use quorate_harness::{
    Execute, Launcher, System, client_command, eventually, http_client, put_eventually,
    quorate_path,
};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn quota_commands_and_rejections_pass_through_the_balancer() {
    let system = System::start(1).await;
    let run = |line: &str| client_command(&system.kv_address(), line).run();
    run("put jobs/1 v").assert_success();

    // The put counts 7 bytes for its key and value, and 120 bytes of overhead.
    let set_below_usage = run("quota set jobs/ --bytes 100");
    assert!(set_below_usage.stderr_text().contains("already uses 127 B"));
    set_below_usage.assert_success();
    run("put jobs/2 v").assert_failure(1, "a limit of 100 bytes");
    run("quota set jobs/a --keys 1").assert_failure(1, "cannot be nested");
    // A quota without any limit is a usage error.
    assert_eq!(run("quota set jobs/").status.code(), Some(2));

    // The columns are the prefix, bytes used, byte limit, keys used, key limit and rejected writes.
    // The omitted limit on bytes stays, and the rejected put was sent only once.
    run("quota set jobs/ --keys 50,000").assert_success();
    let listed = run("quota list -w simple").assert_success();
    assert_eq!(listed, "jobs/, 127, 100, 1, 50000, 1\n");

    run("quota set jobs/ --bytes none").assert_success();
    let listed = run("quota list -w simple").assert_success();
    assert_eq!(listed, "jobs/, 127, none, 1, 50000, 1\n");
    run("quota set jobs/ --keys none").assert_failure(2, "quota remove");

    run("quota remove jobs/").assert_success();
    run("quota remove jobs/").assert_failure(1, "no quota has");

    // The web app stores its data under `names/`, and must pass the rejection on to its client.
    run("quota set names/ --keys 0").assert_success();
    let http = http_client();
    let request = http.post(format!("{}/api/names", system.site()));
    let response = request.json(&json!({"name": "Ada"})).send().await.unwrap();
    let body = response.text().await.unwrap();
    for expected in ["prefix quota exceeded", "nothing was stored"] {
        assert!(body.contains(expected), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_after_a_rejected_undo_keeps_the_deleted_values() {
    let cluster = Launcher::new(1).start().await;
    let run = |line: &str| client_command(&cluster.endpoints(), line).run();
    let value = "x".repeat(1000);

    // The error and the finding must each lead to the undo.
    for (prefix, uses_status) in [("error/", false), ("finding/", true)] {
        let mut revision = 0;
        for number in 0..3 {
            revision =
                put_eventually(&cluster.client(), &format!("{prefix}{number}"), &value).await;
        }
        run(&format!("del {prefix} --prefix")).assert_success();
        // The undo exceeds both limits, and the bytes more than twice.
        run(&format!("quota set {prefix} --bytes 2000 --keys 2")).assert_success();

        let undo = format!("undo {} --yes", revision + 1);
        let error = run(&undo).stderr_text();
        let command = if uses_status {
            eventually("the finding", || async {
                let status = run("status").text();
                let start = status.find(&format!("prefix {prefix:?}")).ok_or(&*status)?;
                let mut lines = status[start..].lines();
                let line = lines.find(|line| line.contains(quorate_path()));
                let line = line.ok_or(&*status)?;
                Ok::<_, String>(line[line.find(quorate_path()).unwrap()..].to_owned())
            })
            .await
        } else {
            let command = error.split('`').nth(1).expect(&error);
            command.replacen("quorate", quorate_path(), 1)
        };

        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).run().assert_success();
        run(&undo).assert_success();
        let restored = run(&format!("get {prefix}2 --print-value-only")).assert_success();
        assert_eq!(restored.trim(), value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_are_changed_and_audited_while_a_member_is_down() {
    let mut cluster = Launcher::new(3).start().await;
    let endpoint = cluster.members[0].client_url.clone();
    let run = |line: &str| client_command(&endpoint, line).run();
    run("quota set jobs/ --keys 1").assert_success();

    // Quotas are only enabled once all members support them. They must stay enabled after a
    // restart, although the third member stays down and cannot report its release.
    cluster.kill_all();
    let audit_log = cluster.dir().join("audit.jsonl");
    cluster.nodes[0].add_flags([format!("--audit-log={}", audit_log.display())]);
    cluster.nodes[0].start_or_restart();
    cluster.nodes[1].start_or_restart();
    put_eventually(&cluster.client_of([0]), "jobs/1", "v").await;

    run("put jobs/2 v").assert_failure(1, "prefix quota exceeded");
    run("quota set jobs/ --keys 2").assert_success();
    run("quota remove jobs/").assert_success();

    let log = eventually("the removal is audited", || async {
        let log = std::fs::read_to_string(&audit_log).unwrap_or_default();
        let is_complete = log.contains("quota_remove") && log.ends_with('\n');
        is_complete.then(|| log.clone()).ok_or(log)
    })
    .await;
    let changes: Value = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|line| line["key"] == "jobs/" && line["outcome"] == "ok")
        .map(|line| json!([line["action"], line["detail"]]))
        .collect();
    let expected = json!([["quota_set", "bytes=none keys=2"], ["quota_remove", null]]);
    assert_eq!(changes, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn compatible_with_0_1_4_rejects_quota_set() {
    // This flag keeps a rollback to release 0.1.4 possible, and that release has no quotas.
    let launcher = Launcher::new(1).flags(["--compatible-with=0.1.4"]);
    let cluster = launcher.start().await;
    let run = |line: &str| client_command(&cluster.endpoints(), line).run();

    run("quota set jobs/ --keys 1").assert_failure(1, "uses --compatible-with");
    assert_eq!(run("quota list -w simple").assert_success(), "");
}
