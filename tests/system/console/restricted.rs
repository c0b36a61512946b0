//! The console for a user who may read only some keys.

use kv_client::{Client, Credentials};
use kv_proto::authpb::{Permission, permission::Type};
use kv_proto::etcdserverpb::{AuthRoleAddRequest, AuthUserGrantRoleRequest, PutRequest};
use quorate_harness::put_request;
use serde_json::json;

use super::{ConsoleFixture, ROW_NAMES_SCRIPT, enable_auth};

const KEY_ROWS_SCRIPT: &str =
    "return [...document.querySelectorAll('.tree li')].map((row) => row.textContent)";
const VISIBLE_ERROR_COUNT_SCRIPT: &str = "return [...document.querySelectorAll('main .bad')].filter((it) => it.checkVisibility()).length";
/// Too large for a number in JavaScript.
const LARGE_LEASE_ID: i64 = 0x7fff_ffff_ffff_fff1;
const INBOX_LEASE_ID: i64 = 2;
const NO_LEASE: i64 = 0;
const LEASE_TTL_S: i64 = 3600;

async fn write_keys(root: &Client) {
    for id in [LARGE_LEASE_ID, INBOX_LEASE_ID] {
        root.lease_grant(LEASE_TTL_S, id).await.unwrap();
    }

    for (key, lease) in [
        ("app/web/lock/7ffffffffffffff1", LARGE_LEASE_ID),
        ("app/secret", LARGE_LEASE_ID),
        ("inbox", INBOX_LEASE_ID),
        ("motd", NO_LEASE),
        ("x/1", NO_LEASE),
        ("x/2", NO_LEASE),
        ("z", NO_LEASE),
    ] {
        root.put(PutRequest {
            lease,
            ..put_request(key, "worker")
        })
        .await
        .unwrap();
    }
}

async fn grant_permissions(root: &Client) {
    root.role_add(AuthRoleAddRequest { name: "web".into() })
        .await
        .unwrap();

    for (kind, key, end) in [
        (Type::Readwrite, "app/web/", "app/web0"),
        (Type::Write, "inbox", ""),
        (Type::Read, "motd", ""),
        (Type::Read, "w", "\0"),
        (Type::Read, "z", ""),
    ] {
        let permission = Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: end.into(),
        };
        root.role_grant_permission("web", permission).await.unwrap();
    }

    let grant = AuthUserGrantRoleRequest {
        user: "bob".into(),
        role: "web".into(),
    };
    root.user_grant_role(grant).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_show_what_a_restricted_user_may_read() {
    if !quorate_browser::is_installed() {
        return;
    }

    // The tour is the console's interactive tutorial.
    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    browser.go("about:blank").await;
    // Creates both users with the password `secret`. Only the first gets the root role.
    enable_auth(&console.client(), &["root"], &["bob"]).await;
    let root = console.client_with_credentials(Some(Credentials::new("root", Some("secret"))));
    write_keys(&root).await;
    grant_permissions(&root).await;

    // Bob does not see `inbox`, which he may only write. `z` appears once, although two of his
    // permissions cover it.
    browser.go(&console.url("keys")).await;
    console.log_in("bob", "secret").await;
    console
        .wait_for_value(KEY_ROWS_SCRIPT, json!(["app/", "motd", "x/", "z"]))
        .await;
    assert_eq!(browser.run(VISIBLE_ERROR_COUNT_SCRIPT).await, 0);

    browser.press("app/").await;
    console
        .wait_for_value(KEY_ROWS_SCRIPT, json!(["web/"]))
        .await;
    browser.press("web/").await;
    browser.press("lock/7ffffffffffffff1").await;
    browser.wait_for_text("lease 7ffffffffffffff1: ").await;

    // The search skips `app/secret`, which Bob may not read.
    browser.press("all keys").await;
    browser.wait_for_element("//a[.='x/']").await;
    console.search("e").await;
    browser.press("Search anywhere in the names").await;
    browser.wait_for_text("Found 1 in 5 keys.").await;

    // The lease of `inbox` is not listed, because Bob may read none of its keys.
    browser.press("Leases & locks").await;
    console
        .wait_for_value(ROW_NAMES_SCRIPT, json!(["7ffffffffffffff1"]))
        .await;
    browser.wait_for_text("worker has held it for").await;
    assert_eq!(browser.run(VISIBLE_ERROR_COUNT_SCRIPT).await, 0);

    browser.press("Users").await;
    console
        .wait_for_value(ROW_NAMES_SCRIPT, json!(["bob", "web"]))
        .await;
    console.stop().await;
}
