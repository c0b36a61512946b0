//! A node inside another program.

use kv_node::{Env, Running, run_node};

use crate::common::{Launcher, wait_until_ready};

#[tokio::test(flavor = "multi_thread")]
async fn embedded_node_runs_with_open_and_start_or_with_run_node() {
    let launcher = Launcher::new(1);
    let settings = || launcher.settings(0);
    let address = &launcher.machines[0].client_address;
    let url = format!("http://{address}/v1/kv/a");

    // The first way to run a node: open, start and stop it in separate steps.
    let mut running = Running::open(settings()).await.unwrap();
    let node = running.start(Env::real()).await.unwrap();
    wait_until_ready(address).await;
    let put = reqwest::Client::new().put(&url).body("kept").send().await;
    put.unwrap().error_for_status().unwrap();
    running.stop(&node).await;
    drop(node);

    let mut value = String::new();
    // The second way: `run_node`, which stops the node when this future completes.
    let read = async {
        wait_until_ready(address).await;
        value = reqwest::get(&url).await.unwrap().text().await.unwrap();
    };
    run_node(settings(), Env::real(), read).await.unwrap();
    assert_eq!(value, "kept");
}
