//! Undoes changes that are too large for one revision, or older than the history, through the
//! command line.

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

/// Together, they exceed the limit of one revision.
const KEYS: usize = 320;
const VALUE_BYTES: usize = 100_000;

fn command(cluster: &Cluster, line: &str) -> Command {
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

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn run(cluster: &Cluster, line: &str) -> String {
    command(cluster, line).run().assert_success()
}

fn json_of(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -w json"))).unwrap()
}

fn fail(cluster: &Cluster, line: &str) -> String {
    let output = command(cluster, line).run();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    output.text()
}

fn value(number: usize) -> String {
    format!("{number:04}").repeat(VALUE_BYTES / 4)
}

async fn fill(cluster: &Cluster) {
    let client = cluster.client();
    for number in 0..KEYS {
        put(&client, format!("app/{number:04}"), value(number))
            .await
            .unwrap();
    }
}

async fn count(cluster: &Cluster) -> Result<usize, String> {
    let all = RangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(cluster
        .client()
        .range(all)
        .await
        .map_err(|error| error.to_string())?
        .count as usize)
}

async fn keys(cluster: &Cluster) -> Vec<(Bytes, Bytes)> {
    let all = RangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        ..RangeRequest::default()
    };
    let found = cluster.client().range(all).await.unwrap().kvs;
    found.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

async fn wait_for(cluster: &Cluster, is_enough: fn(usize) -> bool) {
    eventually("a part", || async {
        is_enough(count(cluster).await?)
            .then_some(())
            .ok_or("none yet".to_owned())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_is_undone_despite_an_interruption_a_later_write_and_a_new_leader() {
    let mut cluster = Launcher::new(3).start().await;
    fill(&cluster).await;
    let mistake = json_of(&cluster, "del app/ --prefix")["header"]["revision"].clone();
    assert!(fail(&cluster, &format!("undo {mistake} --yes")).contains("--in-parts"));
    assert_eq!(count(&cluster).await, Ok(0));

    run(&cluster, "put app/0300 newer");
    let undo = format!("undo {mistake} --yes --in-parts");
    let refused = fail(&cluster, &undo);
    assert!(
        refused.contains("app/0300") && refused.contains("--keep-later"),
        "{refused}"
    );
    let leader = cluster.leader().await;
    let running = command(&cluster, &format!("{undo} --keep-later -w json"))
        .spawn()
        .unwrap();
    wait_for(&cluster, |keys| keys > 3).await;
    cluster.nodes[leader].kill();
    let output = running.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["kept"], 1);
    let expected = (0..KEYS).map(|n| {
        if n == 300 {
            "newer".to_owned()
        } else {
            value(n)
        }
    });
    assert!(
        keys(&cluster)
            .await
            .into_iter()
            .map(|(_, value)| value)
            .eq(expected)
    );
    assert!(
        run(&cluster, "history app/ --prefix --limit 1")
            .contains(&format!("(undo of {mistake}, in parts)"))
    );
    assert!(fail(&cluster, &format!("undo {mistake} --yes")).contains("a part of the same undo"));

    let back = format!("undo {} --all-parts --yes", report["revision"]);
    let running = command(&cluster, &back).spawn().unwrap();
    wait_for(&cluster, |keys| keys < KEYS).await;
    kill_process(Pid::from_child(&running), Signal::INT).unwrap();
    let interrupted = text(&running.wait_with_output().unwrap());
    assert!(interrupted.contains("stopped halfway"), "{interrupted}");
    run(&cluster, &back);
    assert_eq!(keys(&cluster).await, [("app/0300".into(), "newer".into())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_quota_cannot_hold_twice_is_exported_and_imported() {
    let source = Launcher::new(1)
        .flags(["--quota-backend-bytes=50000000"])
        .start()
        .await;
    fill(&source).await;
    let expected = keys(&source).await;
    let file = source.dir().join("app.json");
    let mistake = json_of(&source, "del app/ --prefix")["header"]["revision"]
        .as_i64()
        .unwrap();
    assert!(
        fail(&source, &format!("undo {mistake} --yes --in-parts"))
            .contains("of the quota are free")
    );
    assert_eq!(count(&source).await, Ok(0));
    fs::write(
        &file,
        run(&source, &format!("export app/ --rev {}", mistake - 1)),
    )
    .unwrap();
    let import = format!("import {} --prune --yes --in-parts", file.display());

    let target = Launcher::new(1).start().await;
    for surplus in ["app/", "app/0100x", "app/z"] {
        run(&target, &format!("put {surplus} 1"));
    }
    let report = json_of(&target, &import);
    assert_eq!(
        (&report["created"], &report["deleted"]),
        (&json!(KEYS), &json!(3))
    );
    assert!(keys(&target).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_return_from_a_backup_of_either_store() {
    let cluster = Launcher::new(1).start().await;
    let mut sources = vec![Launcher::new(1)];
    sources.extend(quorate_oracle::is_installed().then(|| Launcher::new(1).etcd()));
    for source in sources {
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
        let revert =
            |what: &str, file: &Path| format!("revert {what} --from {} --yes", file.display());
        run(&cluster, &revert("app/ --prefix", &file));
        assert_eq!(
            run(&cluster, "get a --from-key"),
            "app/a\ngood\napp/b\ngood\nother\nnewer\n"
        );
        assert_eq!(
            json_of(&cluster, "get app/a")["kvs"][0]["lease"],
            Value::Null
        );
        assert!(
            run(&cluster, &revert("*/a --glob --to 2", &file))
                .starts_with("~ app/a: \"good\" -> \"old\"")
        );

        let mut damaged = fs::read(&file).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(&file, damaged).unwrap();
        assert!(fail(&cluster, &revert("app/ --prefix", &file)).contains("hash"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn success_means_that_the_mistake_is_gone_and_a_dry_run_needs_the_same_rights() {
    let cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    let lease = format!(
        "{:x}",
        json_of(&cluster, "lease grant 3600")["ID"]
            .as_i64()
            .unwrap()
    );
    run(&cluster, &format!("put app/a 1 --lease {lease}"));
    run(&cluster, &format!("lease revoke {lease}"));
    assert!(fail(&cluster, "undo 3 --yes").contains("nothing was restored"));
    assert!(fail(&cluster, "revert */confg --glob --to 2 --yes").contains("no key matches"));
    assert!(fail(&cluster, "watch app/a --rev 1772375400").contains("@1772375400"));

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
    for line in ["del app/ --prefix", "undo 4", "revert app/ --prefix --to 1"] {
        assert!(
            fail(&cluster, &format!("{line} --dry-run --user ada:pw"))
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
