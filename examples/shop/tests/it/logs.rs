//! The logs of all services, as JSON lines.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use quorate_needs::Need;
use serde_json::Value;

use crate::shop::{SERVICE_INSTANCES, Shipping, Shop, TIMEOUT, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_id_traces_an_order_through_the_logs() {
    let shop = Shop::start_with(Shipping::ByStaff, &["--log-format", "json"]).await;
    check_readme_example(&shop).await;
    check_declined_order_keeps_request_id(&shop).await;

    // `setup` prepares the store for the shop, and `provider` simulates the payment provider.
    for name in SERVICE_INSTANCES.into_iter().chain(["setup", "provider"]) {
        let lines = log_lines(&shop, name);
        assert!(!lines.is_empty(), "{name}");
        for line in lines {
            let has_required_fields = ["ts", "level", "msg"]
                .iter()
                .all(|field| line[field].is_string());
            assert!(has_required_fields && line["host"] == name, "{line}");
            // Health checks are not logged.
            assert_ne!(line["path"], "/readyz");
        }
    }

    // The script writes a PID file for each instance.
    for name in SERVICE_INSTANCES {
        let pid_file = fs::read_to_string(shop.data_dir().join("pids").join(name)).unwrap();
        assert_eq!(pid_file.trim().parse().ok(), shop.pid(name), "{name}");
    }
}

fn log_lines(shop: &Shop, name: &str) -> Vec<Value> {
    let log = shop.process_log(name);
    // The last line may be incomplete, because the process is still writing it.
    let complete = log
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    complete
        .map(|line| serde_json::from_str(line).expect(line))
        .collect()
}

/// The first commands below a heading of the README, and the output that it shows.
fn readme_example(heading: &str) -> (&'static str, &'static str) {
    let (_, section) = include_str!("../../README.md").split_once(heading).unwrap();
    let parts: Vec<&str> = section.split("```").collect();
    // The parts alternate between prose and code blocks.
    let (commands, output) = (parts[1], parts[3]);
    (commands.strip_prefix("sh").unwrap(), output.trim())
}

/// The lines of the output without the numbers in names such as `orders-1`, because either instance
/// of a service may do the work.
fn strip_instance_numbers(output: &str) -> BTreeSet<String> {
    let lines = output.lines();
    lines
        .map(|line| line.replace("-1 ", " ").replace("-2 ", " "))
        .collect()
}

async fn check_readme_example(shop: &Shop) {
    let is_installed = |program| Command::new(program).arg("--version").output().is_ok();
    // The check is skipped without these programs; `how_to_get` says how to get them.
    let need = Need {
        what: "curl and jq",
        how_to_get: "install the Debian packages curl and jq",
    };
    if !need.is_met(is_installed("curl") && is_installed("jq")) {
        return;
    }

    let (commands, expected) = readme_example("## Follow an order");
    let commands = commands
        .replace("http://127.0.0.1:8080", &shop.url)
        .replace("quorate-data/shop", shop.data_dir().to_str().unwrap());
    let mut shell = tokio::process::Command::new("bash");
    let running = shell.args(["-ec", &commands]).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, running)
        .await
        .unwrap()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let printed = String::from_utf8(output.stdout).unwrap();
    // Every line that the README shows must be printed, in any order.
    let is_complete = strip_instance_numbers(expected).is_subset(&strip_instance_numbers(&printed));
    assert!(is_complete, "{printed}");
}

/// A declined order passes through the queue twice: to `payments`, and back to `orders`.
async fn check_declined_order_keeps_request_id(shop: &Shop) {
    let ada = shop.register_customer("ada").await;
    let token = format!("Bearer {}", ada.access_token);
    let headers = [("authorization", &*token), ("x-request-id", "nine-pairs")];
    // Nine pairs cost more than €1000, which the provider declines.
    let order = ada.order_body(&[("leather-shoes", 9)]);
    let placed = shop.send(reqwest::Method::POST, "/orders", &headers, order);
    assert_eq!(placed.await.unwrap().0, 201);

    wait_until(
        "the return of the goods is logged with the ID",
        async || {
            let mut lines = log_lines(shop, "orders-1")
                .into_iter()
                .chain(log_lines(shop, "orders-2"));
            lines.any(|line| {
                line["msg"] == "cancelled, and the goods returned"
                    && line["request_id"] == "nine-pairs"
            })
        },
    )
    .await;
}
