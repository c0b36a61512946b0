//! Undoes changes that are too large for one revision, or older than the history, through the
//! command line. With `--in-parts`, a change is split into *parts* of one revision each.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use bytes::Bytes;
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Cluster, Execute, Launcher, eventually, put, quorate};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// Together, `KEY_COUNT` values of `VALUE_BYTES` each exceed the size limit of one revision.
const KEY_COUNT: usize = 320;
const VALUE_BYTES: usize = 100_000;

fn client_command(cluster: &Cluster, line: &str) -> Command {
    let mut command = quorate();
    command.args(line.split(' ')).args([
        "--endpoints",
        &cluster.endpoints(),
        "--command-timeout",
        "30s",
    ]);
    command
        .current_dir(cluster.dir())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn run(cluster: &Cluster, line: &str) -> String {
    client_command(cluster, line).run().assert_success()
}

fn run_json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -w json"))).unwrap()
}

fn run_expecting_error(cluster: &Cluster, line: &str) -> String {
    let output = client_command(cluster, line).run();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    output.text()
}

/// A value of `VALUE_BYTES` that repeats the four digits of `number`.
fn large_value(number: usize) -> String {
    format!("{number:04}").repeat(VALUE_BYTES / 4)
}

async fn put_large_values(cluster: &Cluster) {
    let client = cluster.client();
    for number in 0..KEY_COUNT {
        put(&client, format!("app/{number:04}"), large_value(number))
            .await
            .unwrap();
    }
}

async fn count_keys(cluster: &Cluster) -> Result<usize, String> {
    let request = RangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = cluster
        .client()
        .range(request)
        .await
        .map_err(|error| error.to_string())?;
    Ok(response.count as usize)
}

async fn read_key_values(cluster: &Cluster) -> Vec<(Bytes, Bytes)> {
    let request = RangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        ..RangeRequest::default()
    };
    let kvs = cluster.client().range(request).await.unwrap().kvs;
    kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

/// Waits until an undo in parts has made the number of keys under `app/` meet `condition`.
async fn wait_for_key_count(cluster: &Cluster, condition: fn(usize) -> bool) {
    eventually("a part", || async {
        if condition(count_keys(cluster).await?) {
            Ok(())
        } else {
            Err("none yet".to_owned())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_is_undone_despite_an_interruption_a_later_write_and_a_new_leader() {
    let mut cluster = Launcher::new(3).start().await;
    put_large_values(&cluster).await;
    let delete_revision = run_json(&cluster, "del app/ --prefix")["header"]["revision"].clone();
    // The deleted values do not fit into one revision, so a plain undo restores nothing.
    assert!(
        run_expecting_error(&cluster, &format!("undo {delete_revision} --yes"))
            .contains("--in-parts")
    );
    assert_eq!(count_keys(&cluster).await, Ok(0));

    // A later write to one of the keys stops the undo, unless `--keep-later` is passed.
    run(&cluster, "put app/0300 newer");
    let undo = format!("undo {delete_revision} --yes --in-parts");
    let error = run_expecting_error(&cluster, &undo);
    assert!(
        error.contains("app/0300") && error.contains("--keep-later"),
        "{error}"
    );

    let leader = cluster.leader().await;
    let child = client_command(&cluster, &format!("{undo} --keep-later -w json"))
        .spawn()
        .unwrap();
    // Kills the leader once the undo has begun to restore keys.
    wait_for_key_count(&cluster, |count| count > 3).await;
    cluster.nodes[leader].kill();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // The undo has left the later write to `app/0300` in place, and restored all other keys.
    assert_eq!(report["kept"], 1);
    let expected = (0..KEY_COUNT).map(|n| {
        if n == 300 {
            "newer".to_owned()
        } else {
            large_value(n)
        }
    });
    assert!(
        read_key_values(&cluster)
            .await
            .into_iter()
            .map(|(_, value)| value)
            .eq(expected)
    );

    // The history labels the undo's revisions, and a second undo of the deletion recognizes them.
    assert!(
        run(&cluster, "history app/ --prefix --limit 1")
            .contains(&format!("(undo of {delete_revision}, in parts)"))
    );
    assert!(
        run_expecting_error(&cluster, &format!("undo {delete_revision} --yes"))
            .contains("a part of the same undo")
    );

    // Reverse the undo itself, interrupt that once it has begun, and run it again to finish. Only
    // the later write remains.
    let undo_all_parts = format!("undo {} --all-parts --yes", report["revision"]);
    let child = client_command(&cluster, &undo_all_parts).spawn().unwrap();
    wait_for_key_count(&cluster, |count| count < KEY_COUNT).await;
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let interrupted_output = combined_output(&child.wait_with_output().unwrap());
    assert!(
        interrupted_output.contains("stopped halfway"),
        "{interrupted_output}"
    );

    run(&cluster, &undo_all_parts);
    assert_eq!(
        read_key_values(&cluster).await,
        [("app/0300".into(), "newer".into())]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_too_large_to_undo_within_the_quota_is_exported_and_imported() {
    // The quota has room for the 32 MB of values once, but not for a second copy from the undo.
    let source = Launcher::new(1)
        .flags(["--quota-backend-bytes=50000000"])
        .start()
        .await;
    put_large_values(&source).await;
    let expected = read_key_values(&source).await;
    let file = source.dir().join("app.json");

    let delete_revision = run_json(&source, "del app/ --prefix")["header"]["revision"]
        .as_i64()
        .unwrap();
    assert!(
        run_expecting_error(&source, &format!("undo {delete_revision} --yes --in-parts"))
            .contains("of the quota are free")
    );
    assert_eq!(count_keys(&source).await, Ok(0));

    // Export the keys as they were before the deletion, and import them into another cluster.
    fs::write(
        &file,
        run(
            &source,
            &format!("export app/ --rev {}", delete_revision - 1),
        ),
    )
    .unwrap();
    let import = format!("import {} --prune --yes --in-parts", file.display());

    let target = Launcher::new(1).start().await;
    // `--prune` must delete keys that sort before, between and after the imported ones.
    for extra_key in ["app/", "app/0100x", "app/z"] {
        run(&target, &format!("put {extra_key} 1"));
    }

    let report = run_json(&target, &import);
    assert_eq!(
        (&report["created"], &report["deleted"]),
        (&json!(KEY_COUNT), &json!(3))
    );
    assert!(read_key_values(&target).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_reverted_from_a_quorate_or_etcd_backup() {
    let cluster = Launcher::new(1).start().await;
    let mut sources = vec![Launcher::new(1)];
    if quorate_oracle::is_installed() {
        sources.push(Launcher::new(1).etcd());
    }

    for source in sources {
        // The backup comes from `source`. `cluster` has other values for the same keys.
        let source = source.start().await;
        for line in [
            "put app/a old",
            "put app/a good",
            "put app/b good",
            "put other good",
            "snapshot save night.db",
        ] {
            run(&source, line);
        }
        for line in [
            "del app/b",
            "put app/a bad --ttl 1h",
            "put app/c bad",
            "put other newer",
        ] {
            run(&cluster, line);
        }

        let file = source.dir().join("night.db");
        let revert = |selector: &str, file: &Path| {
            format!("revert {selector} --from {} --yes", file.display())
        };
        // Only the keys under `app/` are reverted, and `app/a` loses its lease.
        run(&cluster, &revert("app/ --prefix", &file));
        assert_eq!(
            run(&cluster, "get a --from-key"),
            "app/a\ngood\napp/b\ngood\nother\nnewer\n"
        );
        assert_eq!(
            run_json(&cluster, "get app/a")["kvs"][0]["lease"],
            Value::Null
        );
        // `--to` selects a revision of the backup, in which revision 2 is the first put.
        assert!(
            run(&cluster, &revert("*/a --glob --to 2", &file))
                .starts_with("~ app/a: \"good\" -> \"old\"")
        );

        // A damaged backup is rejected.
        let mut corrupt = fs::read(&file).unwrap();
        *corrupt.last_mut().unwrap() ^= 1;
        fs::write(&file, corrupt).unwrap();
        assert!(run_expecting_error(&cluster, &revert("app/ --prefix", &file)).contains("hash"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ineffective_undo_fails_and_dry_run_requires_write_permission() {
    let cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    let lease = format!(
        "{:x}",
        run_json(&cluster, "lease grant 3600")["ID"]
            .as_i64()
            .unwrap()
    );
    run(&cluster, &format!("put app/a 1 --lease {lease}"));
    run(&cluster, &format!("lease revoke {lease}"));

    // Revision 3 deleted `app/a` with its lease, which no longer exists.
    assert!(run_expecting_error(&cluster, "undo 3 --yes").contains("nothing was restored"));
    // A misspelled pattern is an error.
    assert!(
        run_expecting_error(&cluster, "revert */confg --glob --to 2 --yes")
            .contains("no key matches")
    );
    // This revision looks like a Unix time, so the error suggests the syntax for times.
    assert!(run_expecting_error(&cluster, "watch app/a --rev 1772375400").contains("@1772375400"));

    for line in [
        "put app/b 1",
        "user add root:pw",
        "user grant-role root root",
        "user add ada:pw",
        "role add reader",
    ] {
        run(&cluster, line);
    }
    for line in [
        "role grant-permission reader read app/ --prefix",
        "user grant-role ada reader",
        "auth enable",
    ] {
        run(&cluster, line);
    }

    // Each command would delete `app/b`, which revision 4 created and which `ada` may only read.
    for line in ["del app/ --prefix", "undo 4", "revert app/ --prefix --to 1"] {
        assert!(
            run_expecting_error(&cluster, &format!("{line} --dry-run --user ada:pw"))
                .contains("permission denied"),
            "{line}"
        );
        assert!(
            run(&cluster, &format!("{line} --dry-run --user root:pw"))
                .contains("1 key would be deleted"),
            "{line}"
        );
    }
    assert_eq!(
        run(&cluster, "get app/b --print-value-only --user ada:pw"),
        "1\n"
    );
}
