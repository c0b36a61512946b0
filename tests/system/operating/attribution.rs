//! `status` and `top` name the key prefix that uses up a quota. `status` prints each problem as a
//! *finding* with a suggested command, which these tests run.

use std::process::Command;

use quorate_harness::{Execute, Launcher, eventually, put, put_eventually, quorate_path};

use super::status::{enable_auth, run_client};

/// Waits until `status` contains a text, and returns its output from that text on.
async fn wait_for_finding(url: &str, text: &str) -> String {
    eventually(text, || async {
        let output = run_client(url, "status").await.text();
        let finding = output.find(text).map(|start| output[start..].to_owned());
        finding.ok_or(output)
    })
    .await
}

/// Waits for a finding that contains `text`, runs its suggested command, and returns the output.
async fn run_suggested_command(url: &str, text: &str) -> String {
    let finding = wait_for_finding(url, text).await;
    let start = finding.find(quorate_path()).expect(&finding);
    let line = finding[start..].lines().next().expect(&finding);

    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("{line} --command-timeout=90s"));
    shell.run_async().await.assert_success()
}

#[tokio::test]
async fn full_store_is_attributed_to_history_and_then_to_current_data() {
    let cluster = Launcher::new(1)
        .flags(["--quota-backend-bytes=1048576"])
        .start()
        .await;
    let (url, client) = (cluster.endpoints(), cluster.client());
    let value = "x".repeat(50_000);

    // These writes total 900 kB, which is close enough to the quota for a finding.
    put(&client, "billing/invoice", value.repeat(2))
        .await
        .unwrap();
    for _ in 0..16 {
        put(&client, "jobs/state", value.as_str()).await.unwrap();
    }
    run_suggested_command(&url, r#"history, 100 % of it under the prefix "jobs/""#).await;

    // The suggested command compacts. That does not change the revision, but must refresh the
    // cached sizes. `jobs/` now holds only the 10-byte key `jobs/state` and its current value.
    let largest_prefixes = client.usage().await.unwrap().largest;
    assert_eq!(largest_prefixes[0].prefix, "billing/");
    let jobs = &largest_prefixes[1];
    assert_eq!((jobs.bytes, jobs.history_bytes), (50_010, 0));

    // Fill the store again, with current data. The command must quote this prefix for the shell.
    for index in 0..15 {
        put_eventually(&client, &format!("it's/{index}"), &value).await;
    }
    let keys = run_suggested_command(&url, r#"of it under the prefix "it's/""#).await;
    assert!(keys.contains("it's/14"), "{keys}");
}

#[tokio::test]
async fn commands_of_prefix_quota_findings_make_room() {
    let cluster = Launcher::new(1).start().await;
    let (url, client) = (cluster.endpoints(), cluster.client());
    let value = "x".repeat(1000);

    // Each quota has room for the first three writes, but not for the fourth.
    for (quota, keys, cause) in [
        (
            "k/ --keys 3",
            ["k/1", "k/2", "k/3", "k/4"],
            "number of keys",
        ),
        (
            "v/ --bytes 3500",
            ["v/1", "v/2", "v/3", "v/4"],
            "by current values",
        ),
        ("h/ --bytes 3500", ["h/1"; 4], "by history"),
    ] {
        for key in &keys[..3] {
            put(&client, *key, value.as_str()).await.unwrap();
        }
        set_quota(&url, quota).await;
        put(&client, keys[3], value.as_str()).await.unwrap_err();

        run_suggested_command(&url, &format!("{cause}. It has rejected writes")).await;
        put(&client, keys[3], value.as_str()).await.unwrap();
    }
}

/// Runs `quota set` with retries, because a new cluster needs a moment to enable quotas.
async fn set_quota(url: &str, arguments: &str) {
    let line = format!("quota set {arguments}");
    eventually("a quota", || async {
        run_client(url, &line).await.into_result()
    })
    .await;
}

#[tokio::test]
async fn only_root_sees_the_prefix_at_its_quota() {
    let cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    let url = cluster.endpoints();
    for line in ["put payroll/a 1", "user add bob:secret", "lease grant 600"] {
        run_client(&url, line).await.assert_success();
    }
    set_quota(&url, "payroll/ --keys 1").await;
    enable_auth(&cluster).await;

    // `--report` writes a file to attach to bug reports. It contains no user data, so it omits the
    // prefix even for root.
    for (line, shows_prefix) in [
        ("status --user root:secret", true),
        ("status -w json --user bob:secret", false),
        ("status --report /dev/stdout --user root:secret", false),
    ] {
        let output = run_client(&url, line).await.assert_success();
        assert!(output.contains("prefix-quota"), "{line}: {output}");
        assert_eq!(output.contains("payroll"), shows_prefix, "{line}: {output}");
    }

    let top = run_client(&url, "top --once --user root:secret")
        .await
        .assert_success();
    for text in ["PREFIX QUOTA", "(leases)", r#"prefix "payroll/""#] {
        assert!(top.contains(text), "{top}");
    }

    let check = run_client(&url, "status --check --user root:secret").await;
    assert_eq!(check.status.code(), Some(1), "{check:?}");
}
