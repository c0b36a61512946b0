//! How the command line escapes names that it prints.

use quorate_harness::{DEADLINE, Execute, quorate_path, reserve_ports};

use super::{SHELLS, TestNode, random_names};

/// Sets the title and a colour, forges a line, and reverses the text after it.
const HOSTILE_NAME: &str = "a\x1b]0;t\x07\u{9b}31m\nforged\u{202e}z";
const ESCAPED_NAME: &str = r"a\x1b]0;t\x07\u009b31m\nforged\u202ez";

fn assert_escaped(context: &str, printed: &[u8]) {
    let printed = std::str::from_utf8(printed).unwrap();
    let is_raw =
        printed.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']) || printed.contains("\nforged");
    assert!(!is_raw, "{context}: {printed:?}");
}

#[tokio::test]
async fn names_are_escaped_in_terminal_output() {
    let mut node = TestNode::start(HOSTILE_NAME, &[&format!("--zone={HOSTILE_NAME}")]).await;
    let args_with_hostile_name = |line: &'static str| -> Vec<&str> {
        line.split(' ')
            .map(|word| if word == "NAME" { HOSTILE_NAME } else { word })
            .collect()
    };
    let assert_shows_name = |line| {
        let printed = node.output(&args_with_hostile_name(line));
        assert_escaped(line, printed.as_bytes());
        assert!(printed.contains(ESCAPED_NAME), "{line}: {printed}");
    };

    // The key U+202E is the right-to-left override, which would reverse the text after it.
    let setup_commands = [
        "user add NAME --no-password",
        "role add NAME",
        "user grant-role NAME NAME",
        "role grant-permission NAME read \u{202e}",
        "top --once",
        "user get NAME --detail",
    ];
    setup_commands.into_iter().for_each(assert_shows_name);

    for line in [
        "status",
        "member list",
        "cluster autopilot",
        "user list",
        "user get NAME",
        "role list",
        "role get NAME",
    ] {
        for output_format in ["simple", "table", "json", "fields"] {
            let output =
                node.run(&[&args_with_hostile_name(line)[..], &["-w", output_format]].concat());
            assert_escaped(line, &output.stdout);
            let printed = String::from_utf8(output.stdout).unwrap();
            match output_format {
                // The JSON of a role has its permissions, but not its name.
                "json" if line != "role get NAME" => {
                    let value: serde_json::Value = serde_json::from_str(&printed).unwrap();
                    assert!(
                        value
                            .to_string()
                            .contains(&serde_json::json!(HOSTILE_NAME).to_string()),
                        "{line}: {printed}"
                    );
                }
                "simple" | "table" => assert!(printed.contains(ESCAPED_NAME), "{line}: {printed}"),
                _ => {}
            }
        }
    }

    let cleanup_commands = [
        "role revoke-permission NAME \u{202e}",
        "user revoke-role NAME NAME",
        "user delete NAME",
        "role delete NAME",
    ];
    cleanup_commands.into_iter().for_each(assert_shows_name);

    node.process.terminate(DEADLINE).await;
    assert_escaped("the log", node.process.log().as_bytes());
    assert!(node.process.log().contains(ESCAPED_NAME));

    let recover = node.command(quorate_path()).args(["recover", "data"]).run();
    for printed in [recover.stdout, recover.stderr] {
        assert_escaped("recover", &printed);
        assert!(String::from_utf8(printed).unwrap().contains(ESCAPED_NAME));
    }
}

#[tokio::test]
async fn errors_are_escaped_in_terminal_output() {
    let node = TestNode::start("n1", &[]).await;
    let [endpoint, url] = ["endpoints", "peer-urls"].map(|flag| format!("--{flag}={HOSTILE_NAME}"));

    for args in [
        &["member", "add", "n2", &url][..],
        &["endpoint", "health", &endpoint],
        &["get", HOSTILE_NAME],
    ] {
        let output = node.run(args);
        assert_escaped(args[0], &output.stdout);
        assert_escaped(args[0], &output.stderr);
        // An unescaped newline in the name would add a line.
        assert_eq!(
            String::from_utf8(output.stderr).unwrap().lines().count(),
            2,
            "{args:?}"
        );
    }
}

#[tokio::test]
async fn the_settings_of_a_new_member_can_be_pasted() {
    let first_name = "n1$(echo x)";
    let node = TestNode::start(first_name, &[]).await;
    let linearizable = true;
    let members = node.client.member_list(linearizable).await.unwrap().members;
    let peer = format!("http://127.0.0.1:{}", reserve_ports(1));

    let (seed, name_count) = (1, 16);
    for name in random_names(seed, name_count) {
        let printed = node.output(&[
            "member",
            "add",
            "--learner",
            "--peer-urls",
            &peer,
            "--",
            &name,
        ]);
        assert_escaped("member add", printed.as_bytes());

        let (confirmation, settings) = printed.split_once("\n\n").unwrap();
        let expected_members = [
            format!("{first_name}={}", members[0].peer_ur_ls[0]),
            format!("{name}={peer}"),
        ];
        for shell in SHELLS {
            let (member_name, cluster) = node.eval_member_settings(shell, settings);
            assert_eq!(member_name, name);
            let mut cluster: Vec<&str> = cluster.split(',').collect();
            // The order depends on the member IDs, so move the first member to the front.
            cluster.sort_by_key(|member| *member != expected_members[0]);
            assert_eq!(cluster, expected_members);
        }

        let member_id = confirmation.split_whitespace().nth(1).unwrap();
        node.output(&["member", "remove", member_id]);
    }
}

#[tokio::test]
async fn commas_in_names_do_not_split_the_member_list() {
    let node = TestNode::start("dc=1,rack=2", &[]).await;
    let peer = format!("http://127.0.0.1:{}", reserve_ports(1));
    let add = |name| ["member", "add", name, "--learner", "--peer-urls", &peer];

    // A new name with a comma is a usage error.
    assert_eq!(node.run(&add("a,b")).status.code(), Some(2));
    let linearizable = true;
    let members = node.client.member_list(linearizable).await.unwrap().members;
    assert_eq!(members.len(), 1);

    // The existing name has a comma, so the printed settings use the member's ID in its place.
    let printed = node.output(&add("Zoë 2"));
    assert!(printed.contains("\nETCD_NAME=\"Zoë 2\"\n"), "{printed}");
    assert!(
        printed.contains(&format!("{:x}={}", members[0].id, members[0].peer_ur_ls[0])),
        "{printed}"
    );
}
