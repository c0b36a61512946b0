//! Scales nodes with the flags of docker-compose.yml to sizes other than the usual three and five.

use quorate_harness::{DEADLINE, Execute, Process, eventually, quorate};

use super::TestHosts;

/// The most replicas that a test starts in total. A recreated container has a new address, so each
/// start uses the next host.
const HOST_COUNT: u16 = 5;

/// Imitates a Docker Compose service whose replicas are nodes that share a volume.
/// Client commands go to the first replica.
struct ComposeService {
    replicas: Vec<Process>,
    hosts: TestHosts,
    next_host: u16,
}

impl ComposeService {
    fn new() -> ComposeService {
        ComposeService {
            replicas: Vec::new(),
            hosts: TestHosts::new(HOST_COUNT),
            next_host: 0,
        }
    }

    /// Starts replicas or stops the latest ones, as `docker compose scale` does.
    async fn scale(&mut self, count: usize) {
        while self.replicas.len() > count {
            let mut replica = self.replicas.pop().unwrap();
            assert!(replica.terminate(DEADLINE).await.success());
        }

        let peers: Vec<String> = (0..HOST_COUNT)
            .map(|host| self.hosts.peer_url(host))
            .collect();
        while self.replicas.len() < count {
            // Each replica takes its own subdirectory of the volume. On SIGTERM, it leaves the
            // cluster unless that would break the quorum or leave fewer than `--min-voters`.
            let flags = format!(
                "--name replica{} --data-dir volume --shared-data-dir --join {} --bootstrap-expect 3 \
                 --leave-on-terminate --min-voters 3",
                self.replicas.len() + 1,
                peers.join(","),
            );
            self.replicas.push(self.hosts.start(self.next_host, &flags));
            self.next_host += 1;
        }
    }

    /// Waits until `status` prints these texts in this order.
    async fn wait_for_status_texts(&self, texts: &[&str]) {
        eventually(&format!("the status says {texts:?}"), || async {
            let output = quorate()
                .args([
                    "status",
                    "--command-timeout=2s",
                    "--endpoints",
                    &self.hosts.client_url(0),
                ])
                .run();
            let printed =
                String::from_utf8([&output.stdout[..], &output.stderr[..]].concat()).unwrap();

            let positions: Option<Vec<usize>> =
                texts.iter().map(|text| printed.find(text)).collect();
            // `positions` is `None` if any text is missing.
            positions.filter(|found| found.is_sorted()).ok_or(printed)
        })
        .await;
    }

    /// The ID of the member on a host, once it serves clients.
    async fn member_id(&self, host: u16) -> String {
        let response = self
            .hosts
            .run_when_ready(host, "get greeting -w json")
            .await;
        let response: serde_json::Value = serde_json::from_str(&response).unwrap();
        format!("{:x}", response["header"]["member_id"].as_u64().unwrap())
    }

    /// Removes a member. After a request with an unknown outcome, the next one may find no such
    /// member.
    async fn remove_member(&self, id: &str) {
        let line = format!(
            "member remove {id} --endpoints {}",
            self.hosts.client_url(0)
        );
        eventually("the member is removed", || async {
            match self.hosts.run(&line) {
                Err(error) if !error.contains("member not found") => Err(error),
                _ => Ok(()),
            }
        })
        .await;
    }

    /// Waits until a command succeeds.
    async fn run_until_success(&self, command: &str) {
        let line = format!("{command} --endpoints {}", self.hosts.client_url(0));
        eventually(command, || async { self.hosts.run(&line) }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_explains_one_two_and_four_replicas() {
    let mut service = ComposeService::new();
    service.scale(1).await;
    service
        .wait_for_status_texts(&["1 of 3 nodes found", "start 2 more"])
        .await;

    service.scale(2).await;
    service
        .wait_for_status_texts(&["2 of 3 nodes found", "start 1 more"])
        .await;

    service.scale(4).await;
    service
        .wait_for_status_texts(&["3 voters", "It becomes a voter once another node joins"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_scaling_too_far_down_the_first_advice_restores_the_cluster() {
    let mut service = ComposeService::new();
    service.scale(3).await;
    service.run_until_success("put greeting hello").await;
    service
        .wait_for_status_texts(&["3 voters: can lose 1 node;"])
        .await;

    let advice = "scale it back up (`docker compose scale SERVICE=3`)";
    service.scale(2).await;
    service
        .wait_for_status_texts(&["2 of 3 voters respond", advice, "member remove"])
        .await;
    service.scale(1).await;
    service
        .wait_for_status_texts(&["No leader", advice, "recover"])
        .await;

    service.scale(3).await;
    service
        .wait_for_status_texts(&["3 voters: can lose 1 node;"])
        .await;
    // The two replacements run on hosts 3 and 4.
    let newest_host = 4;
    assert_eq!(
        service
            .hosts
            .run_when_ready(newest_host, "get greeting")
            .await,
        "greeting\nhello\n"
    );
    for replica in &service.replicas {
        let log = replica.log();
        assert!(!log.contains("membership change is blocked"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_inherits_the_directory_of_a_removed_member_joins_without_exiting() {
    let mut service = ComposeService::new();
    service.scale(3).await;
    service.run_until_success("put greeting hello").await;
    service.scale(4).await;
    // The fourth replica runs on host 3, and its replacement will run on host 4.
    let (old_host, new_host) = (3, 4);
    let old_id = service.member_id(old_host).await;

    // Wait until the node has recorded on disk that it is a member. Otherwise its replacement would
    // simply ask to join again, without noticing the removal.
    let identity_file = service.hosts.dir.path().join("volume/node-4/identity.json");
    eventually("the admission is recorded", || async {
        let identity = std::fs::read_to_string(&identity_file).unwrap();
        if identity.contains(r#""joining": false"#) {
            Ok(())
        } else {
            Err(identity)
        }
    })
    .await;

    service.replicas.pop().unwrap().kill();
    service.remove_member(&old_id).await;

    service.scale(4).await;
    service.replicas[3]
        .wait_until_logged("was removed while it was down")
        .await;
    service.replicas[3]
        .wait_until_logged("ready for clients")
        .await;
    let new_id = service.member_id(new_host).await;
    assert_ne!(new_id, old_id);

    // The removal of a running replica still stops it.
    service.remove_member(&new_id).await;
    assert!(!service.replicas[3].wait_for_exit(DEADLINE).await.success());
}
