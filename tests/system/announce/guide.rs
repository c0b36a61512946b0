//! Runs the example in docs/how-to/announce.md as it is printed there, except for its ports, and
//! checks the output of `quorate services`.

use kv_process::child::Signal;
use quorate_harness::reserve_ports;
use serde_json::json;

use super::fixture::{AnnounceFixture, url, wait_for_all_instances};

const NODE_COUNT: usize = 1;
const GUIDE: &str = include_str!("../../../docs/how-to/announce.md");

/// The blocks of code in the section about announcing.
fn code_blocks() -> impl Iterator<Item = &'static str> {
    let (_, section) = GUIDE
        .split_once("# Announcing a service to the balancer")
        .unwrap();
    // Every second part lies between two fences. Its first line names the language.
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1)
}

/// The cells of each row, in all tables that `quorate services` has printed.
fn table_rows(text: &str) -> Vec<Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with("| "));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect())
        .collect()
}

/// Replaces the ports that the guide prints with those of this test.
fn replace_ports(block: &str, instance_ports: [u16; 3], web_port: u16) -> String {
    let replacements = [
        ("8001", instance_ports[0]),
        ("8002", instance_ports[1]),
        ("8003", instance_ports[2]),
        ("8080", web_port),
    ];

    let mut result = String::new();
    // Each number is replaced on its own, so that a new port is not replaced again if it contains
    // one of the printed ones.
    for part in block.split_inclusive(|c: char| !c.is_ascii_digit()) {
        match replacements
            .iter()
            .find(|(printed, _)| part.starts_with(printed))
        {
            Some((printed, port)) => result.push_str(&part.replace(printed, &port.to_string())),
            None => result.push_str(part),
        }
    }
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guide_example_scales_to_three_instances() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let (_balancer, web_port) = fixture.start_balancer();
    let first_port = reserve_ports(3);
    let ports = [first_port, first_port + 1, first_port + 2];

    let [service_code, start_commands, inspect_commands] = code_blocks()
        .take(3)
        .map(|block| replace_ports(block, ports, web_port))
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    assert!(service_code.lines().count() <= 10);
    std::fs::write(fixture.dir().join("hello.py"), service_code).unwrap();

    // `set -m` enables job control, as in an interactive shell. SIGUSR1 makes the shell run
    // `kill %1`, which the guide tells the reader to type.
    let script = format!(
        "set -m; trap 'kill %1' USR1\n{start_commands}\nwait; wait %1; echo \"exit code $?\"; wait"
    );
    let shell = fixture.spawn_script("shell", &script);
    wait_for_all_instances(web_port, "/hello", &ports).await;

    let output = fixture.run_script(&inspect_commands).await;
    let rows = table_rows(&output);
    // The header, and one row for each instance.
    assert_eq!(rows.len(), 4, "{output}");
    for port in ports {
        assert!(
            output.contains(&format!("Hello from port {port}\n")),
            "{output}"
        );
        let expected = [
            "hello",
            &format!("hello-{port}"),
            &url(port),
            "/hello",
            "up",
        ];
        assert!(rows.iter().any(|row| row[..5] == expected), "{output}");
    }

    assert!(GUIDE.contains("`kill %1`"));
    shell.signal(Signal::USR1);
    // 143 is 128 + SIGTERM.
    shell.wait_until_logged("exit code 143").await;
    fixture.wait_for_announcements(2).await;
    wait_for_all_instances(web_port, "/hello", &ports[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_command_reports_unhealthy_and_invalid_announcements() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };
    assert_eq!(
        fixture.run_script("quorate services").await,
        "no services are announced\n"
    );

    let (_app, port) = fixture.announce("--name app-1 --path /a,/b -- python -m server $port");
    fixture.wait_for_announcements(1).await;

    // Add two path reservations, an unreachable instance with a misspelled field, and an invalid
    // announcement whose key contains a terminal escape sequence.
    // A reservation is a key `services/NAME` that keeps paths for that service alone.
    let unused_url = url(reserve_ports(1));
    fixture
        .run_script(&format!(
            r#"set -e
        quorate put services/app '{{"path": "/a"}}'
        quorate put services/app/2 '{{"address": "{unused_url}", "name": "app-2", "timout": "5s"}}'
        quorate put services/other '{{"path": "/b"}}'
        quorate put $'services/app/\e[2J' '{{"path": "/a"}}'"#
        ))
        .await;

    let listing = fixture.list_services().await;
    let app = &listing["services"][0];
    let instances = &listing["services"][0]["instances"];
    assert_eq!(
        (&app["name"], &app["reserved"]),
        (&json!("app"), &json!(["/a"]))
    );
    let instance_fields = |index: usize| {
        ["name", "address", "paths", "healthy"].map(|field| instances[index][field].clone())
    };
    assert_eq!(
        json!(instance_fields(0)),
        json!(["app-1", url(port), ["/a", "/b"], true])
    );
    assert_eq!(
        json!(instance_fields(1)),
        json!(["app-2", unused_url, [], false])
    );
    let rejected = json!([{"key": "services/app/\u{1b}[2J", "reason": "the address is missing"}]);
    assert_eq!(listing["rejected"], rejected);

    let tables = fixture.run_script("quorate services").await;
    let rows = table_rows(&tables);
    // The first table has a header, then the reservation and the two instances of `app`, and the
    // reservation of `other`. Row 5 is the header of the table of problems.
    assert_eq!(rows[1], ["app", "(reserved)", "", "/a", "", ""]);
    assert_eq!(rows[3][..5], ["app", "app-2", &unused_url, "", "down"]);
    assert!(rows[3][5].contains("connection refused"), "{tables}");
    assert_eq!(
        rows[6],
        [r"services/app/\x1b[2J", "rejected: the address is missing"]
    );
    for warning in [
        r#"did you mean "timeout"?"#,
        "the path /b is reserved for the service other",
    ] {
        assert!(
            rows[7..].iter().any(|row| row[1].contains(warning)),
            "{tables}"
        );
    }
}
