//! `kv-client names`, through the balancer, beside running web apps.

use std::process::Command;

use jiff::Timestamp;
use kv_names::{Name, StoredEntry, name_key};
use kv_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op::Request};
use quorate_harness::{
    Execute, Finished, Outcome, System, client_command, eventually, http_client, put_request,
    run_client,
};
use serde_json::Value;

/// 2026-03-01T00:00:00Z, the time of the first name of a flood.
const FLOOD_START_S: i64 = 1_772_323_200;

async fn start_with_names(names: &[&str]) -> System {
    let system = System::start(1).await;
    let browser = system.browser();
    eventually("the site", || browser.names()).await;
    for name in names {
        assert_eq!(browser.register(name).await, Outcome::Registered, "{name}");
    }
    system
}

/// Runs `names` with these words, followed by arguments that may contain spaces.
fn names(system: &System, words: &str, arguments: &[&str]) -> Finished {
    let mut command = client_command(&system.kv_address(), &format!("names {words}"));
    command.args(arguments).run()
}

/// Registers a name through the JSON API, and returns the entry or the error.
async fn post(system: &System, name: &str) -> Value {
    let http = http_client();
    let request = http.post(format!("{}/api/names", system.site()));
    let response = request.json(&serde_json::json!({"name": name})).send();
    response.await.unwrap().json().await.unwrap()
}

/// Runs the command that a removal has printed.
fn paste_undo_hint(removal: &Finished) {
    let errors = removal.stderr_text();
    let hint = errors
        .lines()
        .find_map(|line| line.strip_prefix("to undo this: "));
    let script = hint.unwrap_or_else(|| panic!("no hint in {errors}"));
    Command::new("sh")
        .args(["-ec", script])
        .run()
        .assert_success();
}

async fn key_count(system: &System) -> i64 {
    let request = RangeRequest {
        key: "names/".into(),
        range_end: "names0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    system.client().range(request).await.unwrap().count
}

/// Writes the keys of `count` names, one second apart, more quickly than the form could.
async fn write_flood(system: &System, count: i64) {
    let mut puts = Vec::new();
    for number in 0..count {
        let name = Name::parse(&format!("Spam {number}")).unwrap();
        let time = Timestamp::from_second(FLOOD_START_S + number).unwrap();
        let stored = StoredEntry::new(&name, time, "web1", number as u128);
        let [newest_first, oldest_first] = stored.row_keys();
        puts.push(put_request(name_key(name.display_name()), stored.encode()));
        puts.push(put_request(newest_first, stored.encode()));
        puts.push(put_request(oldest_first, ""));
    }

    for puts in puts.chunks(120) {
        let success = puts.iter().map(|put| RequestOp {
            request: Some(Request::RequestPut(put.clone())),
        });
        let request = TxnRequest {
            success: success.collect(),
            ..TxnRequest::default()
        };
        system.client().txn(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_are_listed_exported_and_removed_as_people_type_them() {
    let quoted = r#"Grace "Amazing" Hopper"#;
    let system = start_with_names(&["Carl Gauß"]).await;
    for name in [quoted, "=1+1"] {
        assert_eq!(post(&system, name).await["name"], name);
    }

    let list = names(&system, "list", &[]).assert_success();
    let listed: Vec<_> = list
        .lines()
        .map(|line| line.split_once("  ").unwrap().1)
        .collect();
    assert_eq!(listed, ["=1+1", "Carl Gauß", quoted]);
    let newest = names(&system, "list --newest 1", &[]).assert_success();
    assert!(newest.ends_with("  =1+1\n") && newest.lines().count() == 1);

    let csv = names(&system, "export", &[]).assert_success();
    assert!(
        csv.starts_with("name,registered_at,host\n\"'=1+1\",\""),
        "{csv}"
    );
    let json = names(&system, "export -w json", &[]).assert_success();
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["names"][0]["name"], "=1+1");

    names(&system, "remove CARL GAUSS --dry-run", &[]).assert_success();
    assert_eq!(key_count(&system).await, 9);
    names(&system, "remove CARL GAUSS", &[]).assert_success();
    let removal = names(&system, "remove", &["\u{feff} grace  \"amazing\" hopper\r"]);
    assert_eq!(key_count(&system).await, 3);
    assert_eq!(system.browser().names().await.unwrap(), ["=1+1"]);

    paste_undo_hint(&removal);
    assert_eq!(key_count(&system).await, 6);
    names(&system, "remove nobody", &[]).assert_failure(3, "is not registered");
    names(&system, "remove", &[" "]).assert_failure(2, "the name is empty");
    names(&system, "remove --match=", &[]).assert_failure(2, "must not be empty");
    names(&system, "remove --since 10", &[]).assert_failure(2, "needs a unit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_is_removed_after_a_preview_and_restored_by_the_printed_command() {
    const FLOOD_LEN: i64 = 1500;
    let system = start_with_names(&["Ada", "Spam Smith"]).await;
    write_flood(&system, FLOOD_LEN).await;

    // Both ends of a time range belong to it.
    let range = "--since 2026-03-01T00:00:10Z --until 2026-03-01T00:00:19Z";
    let preview = names(&system, &format!("remove {range} --dry-run"), &[]).assert_success();
    assert!(
        preview.ends_with("Spam 19\n10 names would be removed\n"),
        "{preview}"
    );
    let selection = "remove --match SPAM* --until 2026-03-02T00:00:00Z";
    names(&system, selection, &[]).assert_failure(2, "pass --yes");
    assert_eq!(key_count(&system).await, 3 * (FLOOD_LEN + 2));

    let removal = names(&system, selection, &["--yes"]);
    assert!(
        removal.stdout.ends_with(b"1500 names removed\n"),
        "{removal:?}"
    );
    assert_eq!(key_count(&system).await, 6);
    assert_eq!(
        system.browser().names().await.unwrap(),
        ["Spam Smith", "Ada"]
    );

    // A name that has a new owner keeps it.
    assert_eq!(
        system.browser().register("spam 7").await,
        Outcome::Registered
    );
    paste_undo_hint(&removal);
    let list = names(&system, "list", &[]).assert_success();
    assert_eq!(list.lines().count() as i64, FLOOD_LEN + 2);
    assert!(list.contains("  spam 7\n") && !list.contains("  Spam 7\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_repairs_what_deleting_single_keys_has_left() {
    let system = start_with_names(&["Ada", "Grace", "Alan"]).await;
    write_flood(&system, 150).await;
    run_client(&system.kv_address(), "del --prefix names/by-name/spam");
    let deletion = run_client(&system.kv_address(), "del names/by-name/grace -w json");
    let revision = &serde_json::from_str::<Value>(&deletion).unwrap()["header"]["revision"];

    let output = names(&system, "remove alan", &[]).assert_success();
    assert!(
        output.ends_with("cleaned up the rows of 151 names deleted earlier\n"),
        "{output}"
    );
    assert_eq!(key_count(&system).await, 3);

    // The undo restores only the primary key. The list shows the name all the same.
    run_client(&system.kv_address(), &format!("undo {revision} --yes"));
    assert_eq!(system.browser().names().await.unwrap(), ["Grace", "Ada"]);
    let output = names(&system, "remove --leftovers", &[]).assert_success();
    assert!(
        output.ends_with("restored the missing rows of 1 name\n"),
        "{output}"
    );
    assert_eq!(key_count(&system).await, 6);

    run_client(&system.kv_address(), "del --prefix names/by-name/");
    run_client(&system.kv_address(), "del --prefix names/by-time/");
    names(&system, "remove --leftovers", &[]).assert_success();
    assert_eq!(key_count(&system).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_name_cannot_be_registered_in_any_spelling() {
    let system = start_with_names(&["Straße"]).await;

    let output = names(&system, "block STRASSE", &[]).assert_success();
    assert_eq!(output, "STRASSE removed and blocked\n");
    assert_eq!(key_count(&system).await, 1);
    assert_eq!(post(&system, "ｓｔｒａｓｓｅ").await["error"], "blocked");
    assert_eq!(
        names(&system, "list --blocked", &[]).assert_success(),
        "STRASSE\n"
    );

    names(&system, "unblock straße", &[]).assert_success();
    names(&system, "unblock straße", &[]).assert_failure(3, "is not blocked");
    assert_eq!(post(&system, "Straße").await["name"], "Straße");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_would_leave_the_intended_name_on_the_page_is_refused() {
    let system = start_with_names(&["O’Brien"]).await;
    names(&system, "block O'Brien", &[]).assert_failure(1, "“O’Brien” is registered");
    names(&system, "block O*", &[]).assert_failure(1, "not a pattern");
    assert_eq!(names(&system, "list --blocked", &[]).assert_success(), "");

    names(&system, "block O'Brien --exact", &[]).assert_success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_take_only_their_share_of_the_quota_by_default() {
    let system = System::start_with_flags(1, &["--quota-backend-bytes=1048576"], &[], &[]).await;
    let browser = system.browser();
    eventually("the site", || browser.names()).await;
    for web_app in &system.web {
        web_app.wait_until_logged("names_max=64").await;
    }

    // Each of the two web apps may accept a few names without counting.
    let mut accepted = 0;
    while post(&system, &format!("Spam {accepted}")).await["error"] != "closed" {
        accepted += 1;
        assert!(accepted <= 64 + 2 * 4);
    }
    assert!(accepted >= 64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_name_stays_hidden_after_an_undo_of_its_removal() {
    let system = start_with_names(&["Ada", "Adam"]).await;
    let get = async |path: &str| {
        let request = http_client().get(format!("{}{path}", system.site()));
        request.send().await.unwrap()
    };
    let removal = names(&system, "remove adam", &[]);
    let block = names(&system, "block adam -w json", &[]).assert_success();
    let block: Value = serde_json::from_str(&block).unwrap();
    let mut events = get(&format!("/events?after={}", block["revision"])).await;

    paste_undo_hint(&removal);
    let mut received = String::new();
    while let Some(chunk) = events.chunk().await.unwrap() {
        received += &String::from_utf8_lossy(&chunk);
        assert!(!received.contains("Adam"), "{received}");
    }
    assert!(received.contains("event: missed"), "{received}");

    for path in ["/", "/?registered=adam", "/names/ad", "/api/names"] {
        let text = get(path).await.text().await.unwrap();
        assert!(text.contains("Ada") && !text.contains("Adam"), "{text}");
    }
    for path in ["/names/adam", "/api/names/adam"] {
        assert_eq!(get(path).await.status(), 404, "{path}");
    }
    assert_eq!(post(&system, "adam").await["error"], "blocked");
    for command in ["list", "export"] {
        let output = names(&system, command, &[]).assert_success();
        assert!(!output.contains("Adam"), "{output}");
    }

    names(&system, "unblock adam", &[]).assert_success();
    assert_eq!(get("/api/names/adam").await.status(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_role_of_the_web_app_is_enough_even_in_a_full_store() {
    let system = start_with_names(&["Ada", "Grace"]).await;
    for line in [
        "quota set names/ --keys 1",
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "user add ann:secret",
        "role add names",
        "role grant-permission names readwrite names/ --prefix",
        "user grant-role ann names",
        "user add bob:secret",
        "auth enable",
    ] {
        run_client(&system.kv_address(), line);
    }

    names(&system, "list --user bob:secret", &[]).assert_failure(1, "grant-permission");
    let removal = names(&system, "remove --match * --yes --user ann:secret", &[]);
    assert!(removal.assert_success().ends_with("2 names removed\n"));
}
