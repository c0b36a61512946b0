//! Runs the example in docs/how-to/announce.md as it is printed there, except for its ports, and
//! looks at `quorate services`.

use kv_process::child::Signal;
use quorate_harness::free_ports;
use serde_json::json;

use super::rig::{Rig, all_answer, url};

const GUIDE: &str = include_str!("../../../docs/how-to/announce.md");

/// The blocks of code in the section about announcing.
fn blocks() -> impl Iterator<Item = &'static str> {
    let (_, section) = GUIDE
        .split_once("# Announcing a service to the balancer")
        .unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1)
}

/// The cells of the rows of tables.
fn rows(text: &str) -> Vec<Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with("| "));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_service_of_the_guide_is_scaled_to_three() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let (_balancer, web) = rig.balancer();
    let first = free_ports(3);
    let ports = [first, first + 1, first + 2];
    let with_ports = |block: &str| {
        let numbers = block.split_inclusive(|c: char| !c.is_ascii_digit());
        let replace = |part: &str| {
            let replaced = [
                ("8001", ports[0]),
                ("8002", ports[1]),
                ("8003", ports[2]),
                ("8080", web),
            ];
            let found = replaced
                .iter()
                .find(|(printed, _)| part.starts_with(printed));
            found.map_or(part.to_owned(), |(printed, port)| {
                part.replace(printed, &port.to_string())
            })
        };
        numbers.map(replace).collect::<String>()
    };
    let [service, start, inspect] = blocks()
        .take(3)
        .map(with_ports)
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    assert!(service.lines().count() <= 10);
    std::fs::write(rig.dir().join("hello.py"), service).unwrap();
    // With job control, as at a prompt. A signal to the shell stands for the moment at which the
    // reader types `kill %1`.
    let script =
        format!("set -m; trap 'kill %1' USR1\n{start}\nwait; wait %1; echo \"exit code $?\"; wait");
    let shell = rig.script("shell", &script);
    all_answer(web, "/hello", &ports).await;

    let seen = rig.output(&inspect).await;
    let rows = rows(&seen);
    assert_eq!(rows.len(), 4, "{seen}");
    for port in ports {
        assert!(
            seen.contains(&format!("Hello from port {port}\n")),
            "{seen}"
        );
        let expected = [
            "hello",
            &format!("hello-{port}"),
            &url(port),
            "/hello",
            "up",
        ];
        assert!(rows.iter().any(|row| row[..5] == expected), "{seen}");
    }

    assert!(GUIDE.contains("`kill %1`"));
    shell.signal(Signal::USR1);
    shell.until_logged("exit code 143").await;
    rig.announced(2).await;
    all_answer(web, "/hello", &ports[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_says_what_is_wrong() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    assert_eq!(
        rig.output("quorate services").await,
        "no services are announced\n"
    );
    let (_app, port) = rig.announce("--name app-1 --path /a,/b -- python -m server $port");
    rig.announced(1).await;
    let nobody = url(free_ports(1));
    rig.output(&format!(
        r#"set -e
        quorate put services/app '{{"path": "/a"}}'
        quorate put services/app/2 '{{"address": "{nobody}", "name": "app-2", "timout": "5s"}}'
        quorate put services/other '{{"path": "/b"}}'
        quorate put $'services/app/\e[2J' '{{"path": "/a"}}'"#
    ))
    .await;

    let listing = rig.services().await;
    let app = &listing["services"][0];
    let instances = &listing["services"][0]["instances"];
    assert_eq!(
        (&app["name"], &app["reserved"]),
        (&json!("app"), &json!(["/a"]))
    );
    let summary = |at: usize| {
        ["name", "address", "paths", "healthy"].map(|field| instances[at][field].clone())
    };
    assert_eq!(
        json!(summary(0)),
        json!(["app-1", url(port), ["/a", "/b"], true])
    );
    assert_eq!(json!(summary(1)), json!(["app-2", nobody, [], false]));
    let rejected = json!([{"key": "services/app/\u{1b}[2J", "reason": "the address is missing"}]);
    assert_eq!(listing["rejected"], rejected);

    let tables = rig.output("quorate services").await;
    let rows = rows(&tables);
    assert_eq!(rows[1], ["app", "(reserved)", "", "/a", "", ""]);
    assert_eq!(rows[3][..5], ["app", "app-2", &nobody, "", "down"]);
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
