//! A Flask app and a WebSocket chat, three instances of each, serve through the balancer while
//! processes are killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use kv_process::child::Signal;
use parking_lot::Mutex;
use quorate_harness::{DEADLINE, Process, eventually};
use tokio::task::JoinSet;

use super::rig::{Rig, all_answer, exit_code, url};

/// Each `quorate announce` writes the ID of the process group of its command to a file that is
/// named after the port.
const SITE: &str = r#"--path /site -- sh -c "echo \$\$ >$port; exec gunicorn --threads 4 --bind 127.0.0.1:$port site_in_flask:app""#;
const CHAT: &str = r#"--path /chat -- sh -c "echo \$\$ >$port; exec python -m chat $port""#;

/// Clients that send requests to the site until they are dropped.
struct Visitors {
    answered: Arc<AtomicUsize>,
    failures: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl Visitors {
    fn start(web: u16, method: &reqwest::Method) -> Visitors {
        let answered = Arc::new(AtomicUsize::new(0));
        let failures = Arc::new(Mutex::new(Vec::new()));
        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(DEADLINE)
            .build()
            .unwrap();
        let visit = |_| {
            let request = http.request(method.clone(), format!("{}/site", url(web)));
            let answered = answered.clone();
            let failures = failures.clone();
            async move {
                loop {
                    match request.try_clone().unwrap().send().await {
                        Ok(response) if response.status() == 200 => {}
                        other => failures.lock().push(format!("{other:?}")),
                    }
                    answered.fetch_add(1, Relaxed);
                }
            }
        };
        let _tasks = (0..3).map(visit).collect();
        Visitors {
            answered,
            failures,
            _tasks,
        }
    }

    /// Waits for further responses, and checks that no request has failed.
    async fn are_served(&self) {
        let enough = self.answered.load(Relaxed) + 30;
        eventually("responses", || async {
            (self.answered.load(Relaxed) >= enough)
                .then_some(())
                .ok_or(String::new())
        })
        .await;
        assert_eq!(*self.failures.lock(), [""; 0]);
    }
}

/// Kills the server of an instance, with its workers.
async fn crash(rig: &Rig, (announce, port): &mut (Process, u16)) {
    rig.output(&format!("kill -KILL -- -$(cat {port})")).await;
    assert_eq!(exit_code(announce).await, Some(137));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_and_a_chat_outlive_their_instances_and_the_leader() {
    let Some(mut rig) = Rig::start(3).await else {
        return;
    };
    let (_balancer, web) = rig.balancer();
    let mut sites = [(); 3].map(|()| rig.announce_as("site", SITE));
    let mut chats = [(); 3].map(|()| rig.announce_as("chat", CHAT));
    let ports = [0, 1, 2].map(|at| sites[at].1);
    all_answer(web, "/site", &ports).await;
    let guests = rig.script(
        "guests",
        &format!("exec python -m guests ws://127.0.0.1:{web}/chat"),
    );
    guests.until_logged("all are here").await;
    let talk = async |expected: &str| {
        guests.signal(Signal::USR1);
        guests.until_logged(expected).await;
    };
    let readers = Visitors::start(web, &reqwest::Method::GET);

    // A balancer cannot repeat a POST, so these show that an orderly stop interrupts no request.
    let writers = Visitors::start(web, &reqwest::Method::POST);
    writers.are_served().await;
    assert!(sites[0].0.terminate(DEADLINE).await.success());
    sites[0].0.start_again();
    let leader = rig.cluster.leader().await;
    rig.cluster.nodes[leader].kill();
    all_answer(web, "/site", &ports).await;
    writers.are_served().await;
    drop(writers);
    talk("round 1: 0 had to reconnect").await;

    crash(&rig, &mut sites[1]).await;
    crash(&rig, &mut chats[1]).await;
    readers.are_served().await;
    talk("round 2: 2 had to reconnect").await;

    rig.announced(4).await;
    sites[1].0.start_again();
    all_answer(web, "/site", &ports).await;
    readers.are_served().await;
    talk("round 3: 0 had to reconnect").await;
}
