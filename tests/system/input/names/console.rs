//! The commands that the console shows, taken from a real browser and run in a shell.

use std::collections::BTreeMap;
use std::process::Command;

use kv_client::prefix_end;
use kv_proto::authpb::{Permission, UserAddOptions};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleListRequest, AuthUserAddRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, RangeRequest,
};
use quorate_browser::Browser;
use quorate_harness::reserve_ports;
use quorate_needs::Need;
use serde_json::json;

use super::{SHELLS, TestNode, random_names};

const NO_LEASE: i64 = 0;
const LEASE_TTL_S: i64 = 3600;

fn has_curl() -> bool {
    let need = Need {
        what: "curl",
        how_to_get: "install it",
    };
    need.is_met(Command::new("curl").arg("--version").output().is_ok())
}

/// Opens a page, and allows changes.
async fn open_for_editing(node: &TestNode, page: &str) -> Browser {
    let width = 1280;
    let has_scripts = true;
    let browser = Browser::open(width, has_scripts).await;
    browser.go(&format!("{}/console/#/{page}", node.url)).await;
    browser.press("Enable editing").await;
    browser.press("Allow changes").await;
    browser
        .wait_for_element("//button[.='Disable editing']")
        .await;
    browser
}

/// The command in the open dialog, which is then closed.
async fn read_dialog_command(browser: &Browser) -> String {
    browser.wait_for_element("//dialog[@open]//code").await;
    let script = "const dialog = document.querySelector('dialog'), line = dialog.querySelector('code').textContent;
        return new Promise((done) => (dialog.addEventListener('close', () => done(line), { once: true }), dialog.close()))";
    browser.run(script).await.as_str().unwrap().to_owned()
}

/// Selects each of `entries` in the menu of a table row, and returns the commands that their
/// dialogs show. An entry is named by its first word, and its command is empty if none is shown.
async fn read_menu_commands(
    browser: &Browser,
    table: &str,
    row: usize,
    entries: &[&str],
) -> BTreeMap<String, String> {
    // XPath positions start at 1.
    let row = format!("//section[@aria-label='{table}']//tbody/tr[{}]", row + 1);
    // The script reads `innerText`, which is the text that a user would copy.
    let script = "const dialog = document.querySelector('dialog'), line = dialog.querySelector('code')?.innerText ?? '';
        return new Promise((done) => (dialog.addEventListener('close', () => done(line), { once: true }), dialog.close()))";

    let mut commands = BTreeMap::new();
    for entry in entries {
        // Open the menu, and then select the entry.
        for button in [
            "@aria-haspopup".to_owned(),
            format!("starts-with(., '{entry}')"),
        ] {
            browser
                .act(&format!("{row}//button[{button}]"), "click", json!({}))
                .await;
        }

        browser.wait_for_element("//dialog[@open]").await;
        let line = browser.run(script).await;
        commands.insert((*entry).to_owned(), line.as_str().unwrap().to_owned());
    }
    commands
}

/// All keys, each with its value and its lease.
async fn read_all_keys(node: &TestNode) -> BTreeMap<Vec<u8>, (Vec<u8>, i64)> {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let kvs = node.client.range(request).await.unwrap().kvs.into_iter();
    kvs.map(|kv| (kv.key.to_vec(), (kv.value.to_vec(), kv.lease)))
        .collect()
}

#[tokio::test]
async fn commands_change_exactly_their_key() {
    if !quorate_browser::is_installed() || !has_curl() {
        return;
    }

    let node = TestNode::start("n1", &[]).await;
    let special_keys: [&[u8]; 10] = [
        b"my quorate notes",
        b"-draft",
        b"--",
        b"caf\xe9",
        b"caf\\xe9",
        b"k",
        b"k ",
        b"\xef\xbb\xbfk",
        b"k\n",
        b"k\0'",
    ];
    let (seed, count) = (2, 8);
    let mut keys: Vec<Vec<u8>> = special_keys.map(Vec::from).into();
    // The suffix keeps the random names distinct from the special keys.
    keys.extend(
        random_names(seed, count)
            .into_iter()
            .map(|name| (name + "g").into_bytes()),
    );

    let lease_id = 7;
    node.client
        .lease_grant(LEASE_TTL_S, lease_id)
        .await
        .unwrap();
    for (index, key) in keys.iter().enumerate() {
        // The page cannot edit a value with a carriage return, so it shows a command.
        node.put(
            key,
            &format!("{index}\r"),
            if index == 0 { lease_id } else { NO_LEASE },
        )
        .await;
    }
    // The console's commands read the new value from a file with this name.
    std::fs::write(node.dir.path().join("FILE"), "new").unwrap();
    let mut expected = read_all_keys(&node).await;

    let browser = open_for_editing(&node, "keys").await;
    browser.wait_for_element(r"//button[.='\ufeffk']").await;
    browser.wait_for_element(r"//button[.='k\u0020']").await;
    let mut commands = Vec::new();
    // Collect the put and delete commands that the console shows for each key.
    for row in 1..=keys.len() {
        // Clear the details of the previous key, so that its buttons are not pressed again.
        browser
            .run("document.querySelector('.detail').replaceChildren()")
            .await;
        browser
            .act(
                &format!("(//button[@class='key'])[{row}]"),
                "click",
                json!({}),
            )
            .await;

        browser.press("Edit").await;
        let put = read_dialog_command(&browser).await;
        // The page orders the keys differently, but each value has the index of its key.
        let index = browser
            .run("return parseInt(document.querySelector('.viewer pre').textContent)")
            .await;
        let key = &keys[index.as_u64().unwrap() as usize];
        browser.press("Delete").await;
        commands.push((key, put, read_dialog_command(&browser).await));
    }

    // Each command must change its own key and no other.
    for ((key, put, del), shell) in commands.into_iter().zip(SHELLS.iter().cycle()) {
        node.run_in_shell(shell, &put);
        let (expected_value, _lease) = expected.get_mut(key).unwrap();
        *expected_value = b"new".into();
        assert_eq!(read_all_keys(&node).await, expected, "{put}");

        node.run_in_shell(shell, &del);
        expected.remove(key);
        assert_eq!(read_all_keys(&node).await, expected, "{del}");
    }
    assert!(expected.is_empty());
}

/// Gives each name a user, and a role with one permission. The first roles get unusual ranges, and
/// the others their name as a prefix.
async fn add_accounts(node: &TestNode, names: &[String]) {
    let ranges: [(&[u8], &[u8]); 8] = [
        (b"\0", b"\0"),
        (b"-k", b"\0"),
        (b"caf\xe9", b"caf\xea"),
        (b"a\xff", b"b"),
        (b"k", b"k\0"),
        (b"\0", b"m"),
        (b"-a", b"my quorate z"),
        (b"\xef\xbb\xbfk", b""),
    ];

    for (index, name) in names.iter().enumerate() {
        let user = AuthUserAddRequest {
            name: name.clone(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        node.client.user_add(user).await.unwrap();
        node.client
            .role_add(AuthRoleAddRequest { name: name.clone() })
            .await
            .unwrap();

        let end = prefix_end(name.as_bytes());
        let (key, range_end) = ranges
            .get(index)
            .copied()
            .unwrap_or((name.as_bytes(), &end));
        let permission = Permission {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            ..Permission::default()
        };
        node.client
            .role_grant_permission(name, permission)
            .await
            .unwrap();

        let user = name.clone();
        let role = name.clone();
        node.client
            .user_grant_role(AuthUserGrantRoleRequest { user, role })
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn commands_change_exactly_their_user_or_role() {
    if !quorate_browser::is_installed() || !has_curl() {
        return;
    }

    let node = TestNode::start("n1", &[]).await;
    let client = &node.client;
    let (seed, count) = (3, 9);
    let mut names = random_names(seed, count);
    names.extend(["-ann", "two  spaces", "a\0b"].map(str::to_owned));
    add_accounts(&node, &names).await;

    let browser = open_for_editing(&node, "users").await;
    for table in ["users", "roles"] {
        browser
            .wait_for_element(&format!("//section[@aria-label='{table}']//td"))
            .await;
    }
    let fits_window_script = "return document.documentElement.scrollWidth <= innerWidth";
    assert_eq!(
        browser.run(fits_window_script).await,
        true,
        "long names are wrapped"
    );

    let listed_users = client
        .user_list(AuthUserListRequest {})
        .await
        .unwrap()
        .users;
    assert_eq!(listed_users.len(), names.len());

    // Each role has the name of its user, so both tables have the same order.
    let mut users = Vec::new();
    let mut roles = Vec::new();
    for (index, name) in listed_users.iter().enumerate() {
        let commands = read_menu_commands(&browser, "users", index, &["Revoke", "Delete"]).await;
        users.push((name.clone(), commands));
        let commands =
            read_menu_commands(&browser, "roles", index, &["Revoke", "Add", "Delete"]).await;
        roles.push((name.clone(), commands));
    }

    // Run the commands, alternating between the shells. A deletion must leave exactly the users or
    // roles of the later rows.
    let paste = |index: usize, line: &str| node.run_in_shell(SHELLS[index % SHELLS.len()], line);
    for (index, (name, commands)) in users.iter().enumerate() {
        paste(index, &commands["Revoke"]);
        let user = client
            .user_get(AuthUserGetRequest { name: name.clone() })
            .await;
        assert!(user.unwrap().roles.is_empty(), "{commands:?}");

        paste(index, &commands["Delete"]);
        let remaining = client
            .user_list(AuthUserListRequest {})
            .await
            .unwrap()
            .users;
        assert!(
            remaining
                .iter()
                .eq(users[index + 1..].iter().map(|(name, _)| name)),
            "{commands:?}"
        );
    }

    for (index, (name, commands)) in roles.iter().enumerate() {
        paste(
            index,
            &format!("{}\n{}", commands["Revoke"], commands["Add"]),
        );
        let role = client
            .role_get(AuthRoleGetRequest { role: name.clone() })
            .await;
        let keys: Vec<_> = role
            .unwrap()
            .perm
            .into_iter()
            .map(|permission| (permission.key, permission.range_end))
            .collect();
        // The command for `Add` grants the prefix `KEY`. There is none for a name with a NUL byte,
        // which cannot be passed as an argument.
        let added = (!name.contains('\0')).then(|| ("KEY".into(), "KEZ".into()));
        assert_eq!(keys, Vec::from_iter(added), "{commands:?}");

        paste(index, &commands["Delete"]);
        let remaining = client
            .role_list(AuthRoleListRequest {})
            .await
            .unwrap()
            .roles;
        assert!(
            remaining
                .iter()
                .eq(roles[index + 1..].iter().map(|(name, _)| name)),
            "{commands:?}"
        );
    }
}

#[tokio::test]
async fn commands_for_members_and_leases_can_be_pasted() {
    if !quorate_browser::is_installed() {
        return;
    }

    let first_name = "n1 `echo x` \x1b";
    let node = TestNode::start(first_name, &[]).await;
    let browser = open_for_editing(&node, "members").await;

    let name = "my quorate \"$HOME\" it's";
    let peer = format!("http://127.0.0.1:{}", reserve_ports(1));
    browser.press("Add a member").await;
    for (field, text) in [("name", name), ("url", &peer), ("role", "learner")] {
        browser
            .act(
                &format!("//dialog//*[@name='{field}']"),
                "value",
                json!({ "text": text }),
            )
            .await;
    }
    browser.press("Add").await;
    browser.wait_for_text("Start it with these").await;

    let lines = read_dialog_command(&browser).await;
    for shell in SHELLS {
        // The values that the lines give to `ETCD_NAME` and `ETCD_INITIAL_CLUSTER`.
        let (member_name, cluster) = node.eval_member_settings(shell, &lines);
        assert_eq!(member_name, name);
        let mut names: Vec<&str> = cluster
            .split(',')
            .map(|member| member.split_once('=').unwrap().0)
            .collect();
        names.sort_unstable();
        assert_eq!(names, [name, first_name]);
    }

    browser
        .act(
            "//tr[td[.='learner']]//button[@aria-haspopup]",
            "click",
            json!({}),
        )
        .await;
    browser.press("Remove the member").await;
    node.run_in_shell("sh", &read_dialog_command(&browser).await);
    let is_linearizable = true;
    let list = node.client.member_list(is_linearizable).await.unwrap();
    assert_eq!(list.members.len(), 1);

    // The command must also work for a negative lease ID.
    let lease_id = -5;
    node.client
        .lease_grant(LEASE_TTL_S, lease_id)
        .await
        .unwrap();
    browser.go(&format!("{}/console/#/leases", node.url)).await;
    browser.press("Revoke").await;
    node.run_in_shell("sh", &read_dialog_command(&browser).await);
    assert!(node.client.lease_leases().await.unwrap().leases.is_empty());
}
