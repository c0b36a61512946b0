//! The console's page Services, in a real browser.

use kv_client::Client;
use kv_proto::authpb::{Permission, permission::Type};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, DeleteRangeRequest,
    PutRequest, RequestOp, request_op::Request as Op,
};
use quorate_browser::Browser;
use quorate_harness::{Process, eventually, put_request, start_single_node};
use serde_json::{Value, json};

use crate::console::type_into;

const LEASE_TTL_S: i64 = 3600;
const NO_LEASE: i64 = 0;
/// Lets the node choose the ID of a new lease.
const ANY_LEASE_ID: i64 = 0;

const MARKUP: &str = "<img src=x onerror=alert(1)>";
/// Returns each service with its paths and instances. The remaining minutes of a lease keep
/// changing, so they are replaced with `N`.
const SERVICE_ROWS_SCRIPT: &str = "const texts = (parent, part) => [...parent.querySelectorAll(part)].map((it) => it.textContent.replace(/^\\d+ min/, 'N min'));
    return [...document.querySelectorAll('.services tbody tr')].map((row) => [
        row.querySelector('.service').textContent,
        texts(row, '.paths li'),
        [...row.querySelectorAll('.instance')].map((instance) => texts(instance, '[data-title]').join(' | ')),
    ])";

/// A node, and a browser that shows its page.
struct ServicesPage {
    browser: Browser,
    client: Client,
    url: String,
    _node: Process,
    _dir: tempfile::TempDir,
}

impl ServicesPage {
    async fn open() -> ServicesPage {
        let dir = tempfile::tempdir().unwrap();
        let (node, client) = start_single_node(dir.path()).await;
        let address = eventually("the node's URL", || async {
            let linearizable = true;
            let mut members = client.member_list(linearizable).await.unwrap().members;
            members[0]
                .client_ur_ls
                .pop()
                .ok_or("not published".to_owned())
        })
        .await;

        let url = format!("{address}/console/#/services");
        let window_width = 1280;
        let has_scripts = true;
        let browser = Browser::open(window_width, has_scripts).await;
        browser.go(&url).await;
        ServicesPage {
            browser,
            client,
            url,
            _node: node,
            _dir: dir,
        }
    }

    /// Writes the key `services/NAME`.
    async fn put(&self, name: &str, value: impl Into<Vec<u8>>, lease: i64) {
        self.client
            .put(announcement_request(name, value, lease))
            .await
            .unwrap();
    }

    /// Waits until `script` returns `expected`.
    async fn wait_for_value(&self, script: &str, expected: Value) {
        eventually("the page", || async {
            match self.browser.run(script).await {
                shown if shown == expected => Ok(()),
                shown => Err(format!("it shows {shown}, not {expected}")),
            }
        })
        .await;
    }

    async fn search(&self, text: &str) {
        type_into(&self.browser, "//input[@type='search']", text).await;
    }
}

fn announcement_request(name: &str, value: impl Into<Vec<u8>>, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put_request(format!("services/{name}"), value)
    }
}

async fn check_instance_updates(page: &ServicesPage) {
    let lease = page
        .client
        .lease_grant(LEASE_TTL_S, ANY_LEASE_ID)
        .await
        .unwrap()
        .id;
    let named_instance = r#"{"address": "http://a:1", "name": "web-10", "host": "a", "path": ["/", "/admin/"], "health": "/up"}"#;
    page.put("web/a", named_instance, lease).await;
    // A file as Windows tools save it: UTF-16 with a byte order mark, and CRLF.
    let saved_by_windows =
        "\u{feff}{\"address\": \"b:2\", \"host\": \"web-2\", \"path\": \"/\"}\r\n";
    let utf16 = saved_by_windows.encode_utf16().flat_map(u16::to_le_bytes);
    page.put("web/b", utf16.collect::<Vec<_>>(), NO_LEASE).await;
    // A key without an instance name reserves paths, so that no other service can claim them.
    page.put("web", r#"{"path": "/admin"}"#, NO_LEASE).await;
    let grpc = r#"{"address": "https://[::1]:3", "protocol": "gRPC"}"#;
    page.put("search/a", grpc, lease).await;

    let instance_without_lease = "web-2 | b:2 | http | default | none, never expires | unknown";
    let search_instance =
        "https://[::1]:3 | https://[::1]:3 | grpc | default | N min of 60 min left | unknown";
    let web_instances = [
        instance_without_lease,
        "web-10 | http://a:1 | http | /up | N min of 60 min left | unknown",
    ];
    let paths = ["/", "/admin reserved"];
    let expected = json!([
        ["search", [], [search_instance]],
        ["web", paths, web_instances]
    ]);
    page.wait_for_value(SERVICE_ROWS_SCRIPT, expected).await;

    // Instances and reservations link to their keys.
    page.browser.press("web-10").await;
    page.browser
        .wait_for_element("//h2[.='services/web/a']")
        .await;
    page.browser.press("Services").await;
    page.browser.press("reserved").await;
    page.browser
        .wait_for_element("//h2[.='services/web']")
        .await;
    page.browser.press("Services").await;

    // The page follows revocations, updates and deletions.
    page.browser.wait_for_text("web-10").await;
    page.client.lease_revoke(lease).await.unwrap();
    page.wait_for_value(
        SERVICE_ROWS_SCRIPT,
        json!([["web", paths, [instance_without_lease]]]),
    )
    .await;

    page.put("web/b", r#"{"address": "c:3"}"#, NO_LEASE).await;
    page.browser.wait_for_text("c:3").await;
    let delete_last = DeleteRangeRequest {
        key: "services/web/b".into(),
        ..DeleteRangeRequest::default()
    };
    page.client.delete_range(delete_last).await.unwrap();
    page.wait_for_value(
        SERVICE_ROWS_SCRIPT,
        json!([["web", ["/admin reserved"], []]]),
    )
    .await;
}

async fn check_invalid_announcements(page: &ServicesPage) {
    // Each case is a key below `services/`, its value, and a part of the reason that is shown.
    let cases = [
        (
            "a b/1",
            r#"{"address": "a:1"}"#,
            "The key must have the form",
        ),
        ("bad", r#"{"address": "a:1"}"#, "This key reserves paths"),
        ("bad/1", "http://a:1", "must be a JSON object"),
        ("bad/2", "null", "must be a JSON object"),
        ("bad/3", r#"{"url": "a:1"}"#, "The address is missing"),
        (
            "bad/4",
            r#"{"address": "javascript:alert(1)"}"#,
            "a host and a port",
        ),
        (
            "bad/5",
            r#"{"address": "http://ann:secret@a"}"#,
            "a host and a port",
        ),
        ("bad/6", r#"{"address": 3000}"#, "a host and a port"),
        (
            "bad/7",
            r#"{"address": "a:1", "path": "admin"}"#,
            "begin with a slash",
        ),
        (
            "bad/8",
            r#"{"address": "a:1", "path": ["/a/*"]}"#,
            "no wildcards",
        ),
        (MARKUP, "{}", "The key must have the form"),
    ];

    for (name, value, _) in cases {
        page.put(name, value, NO_LEASE).await;
    }
    let long = format!("{MARKUP}{}", "W".repeat(5000));
    let with_markup =
        json!({"address": "javascript:1", "name": long, "health": format!("/{long}")});
    page.put(&format!("odd/{MARKUP}"), with_markup.to_string(), NO_LEASE)
        .await;

    for (name, _, reason) in cases {
        let row = format!("//li[a='services/{name}'][contains(span, '{reason}')]");
        page.browser.wait_for_element(&row).await;
    }
    page.browser.wait_for_text(&format!("{MARKUP}WWW")).await;

    let with_ignored_fields =
        r#"{"address": "a:1", "protocol": "ws", "health": "healthz", "paths": "/a"}"#;
    page.put("odd/2", with_ignored_fields, NO_LEASE).await;
    page.browser
        .wait_for_text("The field protocol has no effect")
        .await;
    page.browser
        .wait_for_text("The field health has no effect")
        .await;
    page.browser
        .wait_for_text("The field paths has no effect")
        .await;
    page.put("odd/3", r#"{"address": "a:1", "timeout": 5}"#, NO_LEASE)
        .await;
    page.browser
        .wait_for_text("The timeout must be a string with a unit")
        .await;

    page.browser.resize(360, 800).await;
    // The announcements must not inject an image or a link, reveal the password in an address, or
    // make the page wider than a narrow window.
    let safety_script = "const { scrollWidth, clientWidth } = document.documentElement;
        const foreign = document.querySelectorAll('main img, main a:not([href^=\"#/keys/\"])');
        return [foreign.length, document.body.textContent.includes('secret'), scrollWidth - clientWidth]";
    assert_eq!(page.browser.run(safety_script).await, json!([0, false, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn announcements_are_shown_as_they_come_and_go() {
    if !quorate_browser::is_installed() {
        return;
    }

    let page = ServicesPage::open().await;
    let empty_hint =
        "//*[@class='card'][not(@hidden)]//code[contains(., ' announce NAME --address URL')]";
    page.browser.wait_for_element(empty_hint).await;
    check_instance_updates(&page).await;
    check_invalid_announcements(&page).await;
}

/// Enables authentication. The user `ann` may only read `services/web/`.
async fn enable_auth_with_restricted_user(client: &Client) {
    let role = AuthRoleAddRequest { name: "ann".into() };
    client.role_add(role).await.unwrap();
    let permission = Permission {
        perm_type: Type::Read.into(),
        key: "services/web/".into(),
        range_end: "services/web0".into(),
    };
    client
        .role_grant_permission("ann", permission)
        .await
        .unwrap();

    for name in ["root", "ann"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..AuthUserAddRequest::default()
        };
        client.user_add(user).await.unwrap();
        let user = name.into();
        let role = name.into();
        let grant = AuthUserGrantRoleRequest { user, role };
        client.user_grant_role(grant).await.unwrap();
    }

    client.auth_enable().await.unwrap();
}

/// The search finds a service beyond the 2,000 keys that the page loads, also for a user who may
/// read only that service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_is_found_beyond_the_limit_and_with_few_permissions() {
    if !quorate_browser::is_installed() {
        return;
    }

    let page = ServicesPage::open().await;
    let browser = &page.browser;
    for service in 0..25 {
        let mut instances = Vec::new();
        for number in 0..100 {
            let name = format!("many-{service:02}/{number}");
            let value = format!(r#"{{"address": "host-{service}-{number}:80"}}"#);
            let request = Some(Op::RequestPut(announcement_request(&name, value, NO_LEASE)));
            instances.push(RequestOp { request });
        }
        let no_conditions = vec![];
        page.client
            .change_if(no_conditions, instances)
            .await
            .unwrap();
    }
    let lease = page
        .client
        .lease_grant(LEASE_TTL_S, ANY_LEASE_ID)
        .await
        .unwrap()
        .id;
    page.put("web/a", r#"{"address": "a:1"}"#, lease).await;

    browser.wait_for_text("the first 2,000 of 2,501 keys").await;
    browser.press("Show all 100").await;
    browser.wait_for_text("host-0-99:80").await;
    let web = json!([[
        "web",
        [],
        ["a:1 | a:1 | http | default | N min of 60 min left | unknown"]
    ]]);
    page.search("we").await;
    page.wait_for_value(SERVICE_ROWS_SCRIPT, web.clone()).await;

    enable_auth_with_restricted_user(&page.client).await;
    // Leave the console first, so that it is loaded again and asks for a login.
    browser.go("about:blank").await;
    browser.go(&page.url).await;
    for (field, text) in [("name", "ann"), ("password", "secret")] {
        let path = format!("//dialog//input[@name='{field}']");
        type_into(browser, &path, text).await;
    }
    browser.type_keys(quorate_browser::ENTER).await;

    browser
        .wait_for_text("You may not read all of services/")
        .await;
    page.wait_for_value(SERVICE_ROWS_SCRIPT, web.clone()).await;
    let is_empty_script = "return document.querySelector('.empty').checkVisibility()";
    assert_eq!(
        browser.run(is_empty_script).await,
        false,
        "it claims that there are none"
    );

    page.search("web/").await;
    page.wait_for_value(SERVICE_ROWS_SCRIPT, web).await;
}
