//! A Flask app and a WebSocket chat, three instances of each, serve through the balancer while
//! processes are killed.
//!
//! `quorate announce` runs a server, and announces it to the balancer. `announce_as` starts one,
//! and returns its process and its port.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use kv_process::child::Signal;
use parking_lot::Mutex;
use quorate_harness::{DEADLINE, Process, eventually, http_client_with_timeout};
use tokio::task::JoinSet;

use super::fixture::{AnnounceFixture, url, wait_for_all_instances, wait_for_exit_code};

/// Each `quorate announce` writes the ID of the process group of its command to a file that is
/// named after the port.
const SITE_ARGS: &str = r#"--path /site -- sh -c "echo \$\$ >$port; exec gunicorn --threads 4 --bind 127.0.0.1:$port site_in_flask:app""#;
const CHAT_ARGS: &str = r#"--path /chat -- sh -c "echo \$\$ >$port; exec python -m chat $port""#;

/// The number of further responses that `SiteLoad::assert_no_failures` waits for.
const RESPONSES_PER_CHECK: usize = 30;

/// Clients that send requests to the site until they are dropped.
struct SiteLoad {
    response_count: Arc<AtomicUsize>,
    failures: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl SiteLoad {
    fn start(web_port: u16, method: &reqwest::Method) -> SiteLoad {
        let response_count = Arc::new(AtomicUsize::new(0));
        let failures = Arc::new(Mutex::new(Vec::new()));
        let http = http_client_with_timeout(DEADLINE);

        let mut tasks = JoinSet::new();
        for _ in 0..3 {
            let request = http.request(method.clone(), format!("{}/site", url(web_port)));
            let response_count = response_count.clone();
            let failures = failures.clone();
            tasks.spawn(async move {
                loop {
                    match request.try_clone().unwrap().send().await {
                        Ok(response) if response.status() == 200 => {}
                        other => failures.lock().push(format!("{other:?}")),
                    }
                    response_count.fetch_add(1, Relaxed);
                }
            });
        }

        SiteLoad {
            response_count,
            failures,
            _tasks: tasks,
        }
    }

    /// Waits for further responses, and checks that no request has failed.
    async fn assert_no_failures(&self) {
        let target_count = self.response_count.load(Relaxed) + RESPONSES_PER_CHECK;
        eventually("responses", || async {
            (self.response_count.load(Relaxed) >= target_count)
                .then_some(())
                .ok_or(String::new())
        })
        .await;
        assert_eq!(*self.failures.lock(), [""; 0]);
    }
}

/// Kills the server of an instance, with its workers.
async fn crash_instance(fixture: &AnnounceFixture, announce: &mut Process, port: u16) {
    fixture
        .run_script(&format!("kill -KILL -- -$(cat {port})"))
        .await;
    // 137 is 128 + SIGKILL.
    assert_eq!(wait_for_exit_code(announce).await, Some(137));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_and_chat_survive_instance_crashes_and_leader_loss() {
    let node_count = 3;
    let Some(mut fixture) = AnnounceFixture::start(node_count).await else {
        return;
    };

    let (_balancer, web_port) = fixture.start_balancer();
    let mut sites = [(); 3].map(|()| fixture.announce_as("site", SITE_ARGS));
    let mut chats = [(); 3].map(|()| fixture.announce_as("chat", CHAT_ARGS));
    let ports = sites.each_ref().map(|(_, port)| *port);
    wait_for_all_instances(web_port, "/site", &ports).await;

    let chat_clients = fixture.spawn_script(
        "guests",
        &format!("exec python -m guests ws://127.0.0.1:{web_port}/chat"),
    );
    chat_clients.wait_until_logged("all are here").await;
    // In a round, all chat clients exchange messages, and report how many had lost their
    // connections.
    let run_chat_round = async |expected: &str| {
        chat_clients.signal(Signal::USR1);
        chat_clients.wait_until_logged(expected).await;
    };
    let readers = SiteLoad::start(web_port, &reqwest::Method::GET);

    // A balancer cannot repeat a POST, so these show that an orderly stop interrupts no request.
    let writers = SiteLoad::start(web_port, &reqwest::Method::POST);
    writers.assert_no_failures().await;
    let (first_site, _) = &mut sites[0];
    assert!(first_site.terminate(DEADLINE).await.success());
    first_site.start_or_restart();

    // The loss of the store's leader affects neither requests nor chat connections.
    let leader = fixture.cluster.leader().await;
    fixture.cluster.nodes[leader].kill();
    wait_for_all_instances(web_port, "/site", &ports).await;
    writers.assert_no_failures().await;
    drop(writers);
    run_chat_round("round 1: 0 had to reconnect").await;

    // After a crash, GET requests are retried, and the two clients of that chat instance reconnect.
    for (announce, port) in [&mut sites[1], &mut chats[1]] {
        crash_instance(&fixture, announce, *port).await;
    }
    readers.assert_no_failures().await;
    run_chat_round("round 2: 2 had to reconnect").await;

    // Two of the six instances have crashed.
    fixture.wait_for_announcements(4).await;
    let (crashed_site, _) = &mut sites[1];
    crashed_site.start_or_restart();
    wait_for_all_instances(web_port, "/site", &ports).await;
    readers.assert_no_failures().await;
    run_chat_round("round 3: 0 had to reconnect").await;
}
