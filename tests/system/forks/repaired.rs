//! Real forks: two members are restored and written to while the third is away, or an initial
//! member starts again without its data.

use std::path::Path;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, Launcher, eventually};

use super::fixture::{FORK_STATUS_PREFIX, ForkFixture, command_from_docs, find_command};

/// Both sides begin with `a=0 b=0 c=0`, in the revisions 2 to 4.
const COMMON_REVISION: i64 = 4;
/// The data of the member whose disk was not restored, at revision 7.
const INTACT_PAIRS: &str = "a=intact b=0 lost=1";
/// The data of the two restored members, also at revision 7.
const MAJORITY_PAIRS: &str = "a=restored b=restored c=0 new=1";
/// Succeeds if `quorate status` exits with 5, which means that there is no leader.
const STATUS_WITHOUT_LEADER: &str = "quorate status; test $? = 5";

struct ForkedCluster {
    fixture: ForkFixture,
    /// The index of the member that keeps its disk.
    intact: usize,
    /// The indexes of the members whose disks are rolled back.
    restored: [usize; 2],
}

impl ForkedCluster {
    /// Takes snapshots of the followers, and then writes what only the leader will keep.
    async fn prepare(mut fixture: ForkFixture) -> ForkedCluster {
        let [intact, restored @ ..] = fixture.leader_and_followers().await;
        fixture.put_pairs(intact, "a=0 b=0 c=0").await;
        fixture.assert_all_serve("a=0 b=0 c=0").await;
        for index in restored {
            fixture.snapshot_data_dir(index).await;
        }

        fixture.put_pairs(intact, "a=intact lost=1").await;
        fixture.run_on_member(intact, "quorate del c").await;
        ForkedCluster {
            fixture,
            intact,
            restored,
        }
    }

    /// Rolls back the disks of the two followers, and writes to them. The intact member must be
    /// stopped or paused.
    async fn diverge(&mut self) {
        for index in self.restored {
            self.fixture.cluster.nodes[index].kill();
            self.fixture.roll_back_data_dir(index);
        }

        for index in self.restored {
            self.fixture.cluster.nodes[index].start_or_restart();
        }
        for index in self.restored {
            let readyz_url = format!("{}/readyz", self.fixture.url(index));
            self.fixture.cluster.nodes[index]
                .wait_until_url_succeeds(&readyz_url)
                .await;
        }

        self.fixture
            .put_pairs(self.restored[0], "a=restored b=restored new=1")
            .await;
    }

    /// Creates a fork while the intact member is stopped, and then starts that member again.
    async fn create_with_intact_member_stopped(fixture: ForkFixture) -> ForkedCluster {
        let mut fork = ForkedCluster::prepare(fixture).await;
        // After a crash, it might not know that its last writes were committed, and report an
        // earlier revision.
        fork.fixture.cluster.nodes[fork.intact]
            .terminate(DEADLINE)
            .await;
        fork.diverge().await;
        fork.fixture.cluster.nodes[fork.intact].start_or_restart();
        fork
    }

    /// Waits until `quorate status` on a member describes both sides of the fork, and returns its
    /// output.
    async fn wait_for_fork_status(&self, index: usize) -> String {
        let name = &self.fixture.cluster.members[self.intact].name;
        let intact_side = format!("- {name} at revision 7: 3 keys");
        let status = eventually("both sides of the fork", || async {
            let status = self
                .fixture
                .wait_for_output(index, "quorate status", &intact_side)
                .await;
            if status.starts_with(FORK_STATUS_PREFIX) {
                Ok(status)
            } else {
                Err(status)
            }
        })
        .await;
        println!("{status}");

        let row = status
            .lines()
            .find(|line| line.starts_with(&format!("| {name} ")));
        assert!(row.unwrap().contains("| impaired "), "{status}");
        assert!(
            status.contains(&format!("after revision {COMMON_REVISION}.")),
            "{status}"
        );
        assert!(status.contains("at revision 7: 4 keys"), "{status}");
        assert_eq!(status.matches("error:").count(), 1, "{status}");
        assert_eq!(status.matches("member remove").count(), 1, "{status}");
        status
    }

    /// Checks that only the majority serves, and that there is no alarm.
    async fn assert_only_majority_serves(&self) {
        self.fixture.assert_rejects_reads(self.intact).await;
        for index in self.restored {
            assert_eq!(
                self.fixture.read_pairs(self.fixture.url(index)).await,
                MAJORITY_PAIRS
            );
        }
        assert_eq!(
            self.fixture
                .run_on_member(self.restored[0], "quorate alarm list -w simple")
                .await,
            ""
        );
    }

    /// Imports the keys that changed in `old_dir` since the fork, with the commands that `status`
    /// suggests. `old_dir` must contain `pairs`. Returns the report of the salvage.
    async fn import_discarded_writes(&self, status: &str, old_dir: &Path, pairs: &str) -> String {
        let fixture = &self.fixture;
        assert_eq!(fixture.salvage_pairs(old_dir).await, pairs);

        // The manual has `FIRST` for the first revision after the fork.
        let salvage = find_command(status, "quorate salvage");
        let first = (COMMON_REVISION + 1).to_string();
        assert_eq!(
            salvage,
            command_from_docs("quorate salvage").replace("FIRST", &first)
        );
        let salvage = salvage.replace("OLD_DIR", old_dir.to_str().unwrap());
        let report = fixture.run_on_member(0, &salvage).await;

        let changes = fixture
            .run_on_member(0, &(find_command(status, "quorate import") + " --yes"))
            .await;
        assert!(changes.contains("~ a: "), "{changes}");
        report
    }
}

#[tokio::test]
async fn the_majority_is_kept_and_lost_keys_are_copied_back_with_users_enabled() {
    let mut fixture = ForkFixture::start(Launcher::new(3)).await;
    fixture.enable_auth().await;
    let mut fork = ForkedCluster::create_with_intact_member_stopped(fixture).await;
    let majority_member = fork.restored[0];
    let status = fork.wait_for_fork_status(majority_member).await;
    fork.assert_only_majority_serves().await;

    // Follow the advice of `status`: replace the intact member, and then import its writes.
    let old_dir = fork.fixture.move_data_dir_aside(fork.intact).await;
    fork.fixture
        .run_on_member(
            majority_member,
            &find_command(&status, "quorate member remove"),
        )
        .await;
    let add = find_command(&status, "quorate member add");
    fork.fixture
        .add_member_and_start(fork.intact, majority_member, &add)
        .await;
    fork.fixture.assert_healthy_and_serves(MAJORITY_PAIRS).await;

    let report = fork
        .import_discarded_writes(&status, &old_dir, INTACT_PAIRS)
        .await;
    assert!(
        report.starts_with("deleted   \"c\"\nSaved 2 keys "),
        "{report}"
    );
    fork.fixture
        .assert_all_serve("a=intact b=restored c=0 lost=1 new=1")
        .await;
}

#[tokio::test]
async fn a_paused_member_stops_serving_and_its_side_is_kept() {
    let mut fork = ForkedCluster::prepare(ForkFixture::start(Launcher::new(3)).await).await;
    let intact = fork.intact;
    // `YQ==` is the key `a` in Base64.
    let mut watch = fork
        .fixture
        .post_to_gateway(intact, "watch", r#"{"create_request": {"key": "YQ=="}}"#)
        .await;
    let created = watch.chunk().await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&created).contains("created"));

    // When the member resumes, it must end the watch without sending the other side's writes.
    fork.fixture.pause(intact).await;
    fork.diverge().await;
    fork.fixture.cluster.nodes[intact].signal(Signal::CONT);
    match watch.text().await {
        Ok(rest) => assert!(!rest.contains("events"), "{rest}"),
        Err(error) => assert!(!error.is_timeout(), "the watch is still open"),
    }

    let status = fork.wait_for_fork_status(intact).await;
    fork.wait_for_fork_status(fork.restored[0]).await;
    fork.assert_only_majority_serves().await;
    // Although the member rejects reads, its data can still be backed up.
    fork.fixture
        .run_on_member(intact, "quorate snapshot save forked.db --allow-stale")
        .await;

    // Stop all members. `recover` refuses data directories from both sides of the fork.
    let fixture = &mut fork.fixture;
    let kept_dir = fixture.move_data_dir_aside(intact).await;
    let old_dir = fixture.move_data_dir_aside(fork.restored[0]).await;
    fixture.move_data_dir_aside(fork.restored[1]).await;
    let recover_both = format!(
        "quorate recover {} {}",
        kept_dir.display(),
        old_dir.display()
    );
    let no_endpoint = "";
    let rejected = fixture.run_unchecked(no_endpoint, &recover_both).await;
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        !rejected.status.success() && stderr.contains("have forked"),
        "{stderr}"
    );

    // Rebuild the cluster from the intact member alone, and add the other two without their data.
    let recover =
        find_command(&status, "quorate recover").replace("DATA_DIR", kept_dir.to_str().unwrap());
    let recover = recover.replace("NEW_DIR", fixture.data_dir(intact).to_str().unwrap());
    fixture.run_on_member(intact, &(recover + " --yes")).await;
    fixture.cluster.nodes[intact].start_or_restart();
    fixture.assert_all_serve(INTACT_PAIRS).await;

    for index in fork.restored {
        fixture
            .add_member_and_start(index, intact, &fixture.member_add_command(index))
            .await;
        fixture.cluster.ready().await;
    }
    fixture.assert_healthy_and_serves(INTACT_PAIRS).await;

    // Finally, import the writes of the side that was given up.
    fork.import_discarded_writes(&status, &old_dir, MAJORITY_PAIRS)
        .await;
    fork.fixture
        .assert_all_serve("a=restored b=restored lost=1 new=1")
        .await;
}

#[tokio::test]
async fn a_forked_member_with_join_keeps_its_data_until_it_is_moved_aside() {
    // The nodes find each other with `--join`, and bootstrap once this many have started.
    let initial_size = 3;
    let fixture = ForkFixture::start(Launcher::new(3).joining(initial_size)).await;
    let mut fork = ForkedCluster::create_with_intact_member_stopped(fixture).await;
    fork.wait_for_fork_status(fork.intact).await;
    fork.assert_only_majority_serves().await;

    let old_dir = fork.fixture.move_data_dir_aside(fork.intact).await;
    fork.fixture.cluster.nodes[fork.intact].start_or_restart();
    assert_eq!(fork.fixture.salvage_pairs(&old_dir).await, INTACT_PAIRS);
    fork.fixture.assert_healthy_and_serves(MAJORITY_PAIRS).await;
}

/// Three voters with `a=old`, of which the first has created the cluster alone.
async fn grow_to_three_voters() -> ForkFixture {
    let mut fixture = ForkFixture::start_first_node_only(3).await;
    fixture.put_pairs(0, "a=old").await;
    let via_member = 0;
    for index in [1, 2] {
        fixture
            .add_member_and_start(index, via_member, &fixture.member_add_command(index))
            .await;
        fixture.cluster.ready().await;
    }
    fixture.assert_healthy_and_serves("a=old").await;
    fixture
}

#[tokio::test]
async fn an_outvoted_sole_voter_serves_only_after_the_printed_recovery() {
    let mut fixture = grow_to_three_voters().await;
    // Without its data, the first member creates the cluster again, and is its only voter.
    fixture.cluster.kill_all();
    fixture.cluster.wipe(0);
    fixture.cluster.nodes[0].start_or_restart();
    fixture.cluster.ready().await;
    fixture.put_pairs(0, "a=new").await;

    // The other two return with the original log. They are its majority, and outvote the first.
    fixture.cluster.nodes[1].start_or_restart();
    fixture.cluster.nodes[2].start_or_restart();
    fixture
        .wait_for_output(0, STATUS_WITHOUT_LEADER, "quorate recover")
        .await;
    // Remove the other two for good, and restart the first. It must remember that it was outvoted,
    // and report the same status: it cannot tell whether they still serve behind a partition.
    fixture.cluster.nodes[0].terminate(DEADLINE).await;
    fixture.move_data_dir_aside(1).await;
    fixture.move_data_dir_aside(2).await;

    fixture.cluster.nodes[0].start_or_restart();
    let status = fixture
        .wait_for_output(0, STATUS_WITHOUT_LEADER, "quorate recover")
        .await;
    fixture.assert_rejects_reads(0).await;

    // Only the command that `status` prints makes it serve its data again.
    let kept_dir = fixture.move_data_dir_aside(0).await;
    let recover =
        find_command(&status, "quorate recover").replace("DATA_DIR", kept_dir.to_str().unwrap());
    let recover = recover.replace("NEW_DIR", fixture.data_dir(0).to_str().unwrap());
    fixture.run_on_member(0, &(recover + " --yes")).await;
    fixture.cluster.nodes[0].start_or_restart();
    fixture.assert_all_serve("a=new").await;
}
