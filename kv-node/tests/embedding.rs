//! A node inside another program, started only through released functions.

use kv_node::{Env, Running, run_node};

use crate::common::{Launcher, until_ready};

#[tokio::test(flavor = "multi_thread")]
async fn a_program_runs_a_node_from_flags_in_steps_or_as_a_whole() {
    let launcher = Launcher::new(1);
    let config = || launcher.args(0).config().unwrap();
    let address = &launcher.machines[0].client;
    let url = format!("http://{address}/v1/kv/a");

    let mut running = Running::open(config()).await.unwrap();
    let node = running.start(Env::real()).await.unwrap();
    until_ready(address).await;
    let put = reqwest::Client::new().put(&url).body("kept").send().await;
    put.unwrap().error_for_status().unwrap();
    running.stop(&node).await;
    drop(node);

    let mut value = String::new();
    let read = async {
        until_ready(address).await;
        value = reqwest::get(&url).await.unwrap().text().await.unwrap();
    };
    run_node(config(), Env::real(), read).await.unwrap();
    assert_eq!(value, "kept");
}
