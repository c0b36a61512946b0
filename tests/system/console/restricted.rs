//! The console for a user who may read only some keys.

use kv_client::{Client, Credentials};
use kv_proto::authpb::{Permission, permission::Type};
use kv_proto::etcdserverpb::{AuthRoleAddRequest, AuthUserGrantRoleRequest, PutRequest};
use quorate_harness::put_request;
use serde_json::json;

use super::{ConsoleFixture, ROW_NAMES, enable_auth};

const ROWS: &str =
    "return [...document.querySelectorAll('.tree li')].map((row) => row.textContent)";
const VISIBLE_ERROR_COUNT: &str = "return [...document.querySelectorAll('main .bad')].filter((it) => it.checkVisibility()).length";
/// Too large for a number in JavaScript.
const LEASE: i64 = 0x7fff_ffff_ffff_fff1;

async fn write_keys(root: &Client) {
    for id in [LEASE, 2] {
        root.lease_grant(3600, id).await.unwrap();
    }

    for (key, lease) in [
        ("app/web/lock/7ffffffffffffff1", LEASE),
        ("app/secret", LEASE),
        ("inbox", 2),
        ("motd", 0),
        ("x/1", 0),
        ("x/2", 0),
        ("z", 0),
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
    if !quorate_browser::exists() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    browser.go("about:blank").await;
    enable_auth(&console.client(), &["root"], &["bob"]).await;
    let root = console.client_with(Some(Credentials::new("root", Some("secret"))));
    write_keys(&root).await;
    grant_permissions(&root).await;

    // Bob does not see `inbox`, which he may only write. `z` appears once, although two of his
    // permissions cover it.
    browser.go(&console.url("keys")).await;
    console.log_in("bob", "secret").await;
    console
        .wait_for_value(ROWS, json!(["app/", "motd", "x/", "z"]))
        .await;
    assert_eq!(browser.run(VISIBLE_ERROR_COUNT).await, 0);

    browser.press("app/").await;
    console.wait_for_value(ROWS, json!(["web/"])).await;
    browser.press("web/").await;
    browser.press("lock/7ffffffffffffff1").await;
    browser.wait_for_text("lease 7ffffffffffffff1: ").await;

    // Lease 2 is not listed, because its only key is `inbox`.
    browser.press("Leases & locks").await;
    console
        .wait_for_value(ROW_NAMES, json!(["7ffffffffffffff1"]))
        .await;
    browser.wait_for_text("worker has held it for").await;
    assert_eq!(browser.run(VISIBLE_ERROR_COUNT).await, 0);

    browser.press("Users").await;
    console
        .wait_for_value(ROW_NAMES, json!(["bob", "web"]))
        .await;
    console.stop().await;
}
