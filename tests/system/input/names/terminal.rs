//! How the command line escapes names that it prints.

use quorate_harness::{DEADLINE, Execute, free_ports, quorate_path};

use super::{SHELLS, Store, generated};

/// Sets the title and a colour, forges a line, and reverses the text after it.
const NAME: &str = "a\x1b]0;t\x07\u{9b}31m\nforged\u{202e}z";
const ESCAPED: &str = r"a\x1b]0;t\x07\u009b31m\nforged\u202ez";

fn assert_is_text(what: &str, printed: &[u8]) {
    let printed = std::str::from_utf8(printed).unwrap();
    let is_raw =
        printed.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']) || printed.contains("\nforged");
    assert!(!is_raw, "{what}: {printed:?}");
}

#[tokio::test]
async fn names_reach_the_terminal_as_text() {
    let mut store = Store::start(NAME, &[&format!("--zone={NAME}")]).await;
    let words = |line: &'static str| -> Vec<&str> {
        line.split(' ')
            .map(|word| if word == "NAME" { NAME } else { word })
            .collect()
    };
    let assert_shows = |line| {
        let printed = store.output(&words(line));
        assert_is_text(line, printed.as_bytes());
        assert!(printed.contains(ESCAPED), "{line}: {printed}");
    };
    let shown = [
        "user add NAME --no-password",
        "role add NAME",
        "user grant-role NAME NAME",
        "role grant-permission NAME read \u{202e}",
        "top --once",
        "user get NAME --detail",
    ];
    shown.into_iter().for_each(assert_shows);
    for line in [
        "status",
        "member list",
        "cluster autopilot",
        "user list",
        "user get NAME",
        "role list",
        "role get NAME",
    ] {
        for form in ["simple", "table", "json", "fields"] {
            let output = store.run(&[&words(line)[..], &["-w", form]].concat());
            assert_is_text(line, &output.stdout);
            let printed = String::from_utf8(output.stdout).unwrap();
            match form {
                "json" if line != "role get NAME" => {
                    let value: serde_json::Value = serde_json::from_str(&printed).unwrap();
                    assert!(
                        value
                            .to_string()
                            .contains(&serde_json::json!(NAME).to_string()),
                        "{line}: {printed}"
                    );
                }
                "simple" | "table" => assert!(printed.contains(ESCAPED), "{line}: {printed}"),
                _ => {}
            }
        }
    }
    let revoked = [
        "role revoke-permission NAME \u{202e}",
        "user revoke-role NAME NAME",
        "user delete NAME",
        "role delete NAME",
    ];
    revoked.into_iter().for_each(assert_shows);

    store.node.terminate(DEADLINE).await;
    assert_is_text("the log", store.node.log().as_bytes());
    assert!(store.node.log().contains(ESCAPED));
    let recover = store
        .command(quorate_path())
        .args(["recover", "data"])
        .run();
    for printed in [recover.stdout, recover.stderr] {
        assert_is_text("recover", &printed);
        assert!(String::from_utf8(printed).unwrap().contains(ESCAPED));
    }
}

#[tokio::test]
async fn errors_reach_the_terminal_as_text() {
    let store = Store::start("n1", &[]).await;
    let [endpoint, url] = ["endpoints", "peer-urls"].map(|flag| format!("--{flag}={NAME}"));
    for args in [
        &["member", "add", "n2", &url][..],
        &["endpoint", "health", &endpoint],
        &["get", NAME],
    ] {
        let output = store.run(args);
        assert_is_text(args[0], &output.stdout);
        assert_is_text(args[0], &output.stderr);
        assert_eq!(
            String::from_utf8(output.stderr).unwrap().lines().count(),
            2,
            "{args:?}"
        );
    }
}

#[tokio::test]
async fn the_settings_of_a_new_member_can_be_pasted() {
    let first = "n1$(echo x)";
    let store = Store::start(first, &[]).await;
    let members = store.client.member_list(true).await.unwrap().members;
    let peer = format!("http://127.0.0.1:{}", free_ports(1));
    for name in generated(1, 16) {
        let printed = store.output(&[
            "member",
            "add",
            "--learner",
            "--peer-urls",
            &peer,
            "--",
            &name,
        ]);
        assert_is_text("member add", printed.as_bytes());
        let (added, lines) = printed.split_once("\n\n").unwrap();
        let both = [
            format!("{first}={}", members[0].peer_ur_ls[0]),
            format!("{name}={peer}"),
        ];
        for shell in SHELLS {
            let (own, cluster) = store.settings(shell, lines);
            assert_eq!(own, name);
            let mut cluster: Vec<&str> = cluster.split(',').collect();
            cluster.sort_by_key(|member| *member != both[0]);
            assert_eq!(cluster, both);
        }
        store.output(&["member", "remove", added.split_whitespace().nth(1).unwrap()]);
    }
}

#[tokio::test]
async fn a_name_never_splits_the_list_of_members() {
    let store = Store::start("dc=1,rack=2", &[]).await;
    let peer = format!("http://127.0.0.1:{}", free_ports(1));
    let add = |name| ["member", "add", name, "--learner", "--peer-urls", &peer];
    assert_eq!(store.run(&add("a,b")).status.code(), Some(2));
    let members = store.client.member_list(true).await.unwrap().members;
    assert_eq!(members.len(), 1);
    let printed = store.output(&add("Zoë 2"));
    assert!(printed.contains("\nETCD_NAME=\"Zoë 2\"\n"), "{printed}");
    assert!(
        printed.contains(&format!("{:x}={}", members[0].id, members[0].peer_ur_ls[0])),
        "{printed}"
    );
}
