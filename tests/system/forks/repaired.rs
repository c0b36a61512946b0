//! Real forks: two members are restored and written to while the third is away, or an initial
//! member starts again without its data.

use std::path::Path;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, Launcher, eventually};

use super::rig::{MAJORITY_AGREES, Rig, command_in, in_manual};

/// Both sides begin with `a=0 b=0 c=0`, in the revisions 2 to 4.
const COMMON_REVISION: i64 = 4;
const OF_INTACT: &str = "a=intact b=0 lost=1";
const OF_MAJORITY: &str = "a=restored b=restored c=0 new=1";
const STATUS_WITHOUT_LEADER: &str = "quorate status; test $? = 5";

struct Fork {
    rig: Rig,
    intact: usize,
    restored: [usize; 2],
}

impl Fork {
    /// Takes snapshots of the followers, and then writes what only the leader will keep.
    async fn prepare(mut rig: Rig) -> Fork {
        let [intact, restored @ ..] = rig.roles().await;
        rig.put(intact, "a=0 b=0 c=0").await;
        rig.all_have("a=0 b=0 c=0").await;
        for at in restored {
            rig.take_snapshot(at).await;
        }
        rig.put(intact, "a=intact lost=1").await;
        rig.run(intact, "quorate del c").await;
        Fork {
            rig,
            intact,
            restored,
        }
    }

    /// Restores the two while the intact member is away, and writes to them.
    async fn diverge(&mut self) {
        for at in self.restored {
            self.rig.cluster.nodes[at].kill();
            self.rig.restore_snapshot(at);
        }
        for at in self.restored {
            self.rig.cluster.nodes[at].start_again();
        }
        for at in self.restored {
            let probe = format!("{}/readyz", self.rig.url(at));
            self.rig.cluster.nodes[at].until_ok(&probe).await;
        }
        self.rig
            .put(self.restored[0], "a=restored b=restored new=1")
            .await;
    }

    /// A fork whose intact member was down.
    async fn after_outage(rig: Rig) -> Fork {
        let mut fork = Fork::prepare(rig).await;
        // After a crash, it might not know that its last writes were committed, and report an
        // earlier revision.
        fork.rig.cluster.nodes[fork.intact]
            .terminate(DEADLINE)
            .await;
        fork.diverge().await;
        fork.rig.cluster.nodes[fork.intact].start_again();
        fork
    }

    /// Waits until a member explains the fork with both complete sides, and returns the output of
    /// `status`.
    async fn status_at(&self, at: usize) -> String {
        let name = &self.rig.cluster.members[self.intact].name;
        let own_side = format!("- {name} at revision 7: 3 keys, 3 revisions since the fork");
        let status = eventually("both sides of the fork", || async {
            let status = self.rig.until_prints(at, "quorate status", &own_side).await;
            if status.starts_with(MAJORITY_AGREES) {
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
        assert!(
            status.contains("at revision 7: 4 keys, 3 revisions since the fork"),
            "{status}"
        );
        assert_eq!(status.matches("error:").count(), 1, "{status}");
        assert_eq!(status.matches("member remove").count(), 1, "{status}");
        status
    }

    /// Checks that only the majority serves, and that there is no alarm.
    async fn stays_apart(&self) {
        self.rig.refuses_reads(self.intact).await;
        for at in self.restored {
            assert_eq!(self.rig.pairs_at(self.rig.url(at)).await, OF_MAJORITY);
        }
        assert_eq!(
            self.rig
                .run(self.restored[0], "quorate alarm list -w simple")
                .await,
            ""
        );
    }

    /// Copies keys from an abandoned directory with these `pairs`. Returns its history since the
    /// fork.
    async fn copy_back(&self, status: &str, old: &Path, pairs: &str) -> String {
        let rig = &self.rig;
        let (_spare, address) = rig
            .spare_node(&command_in(status, "quorate salvage"), old)
            .await;
        assert_eq!(rig.pairs_at(&address).await, pairs);
        let from_manual = |start| {
            let command = in_manual(start).replace("FIRST", &(COMMON_REVISION + 1).to_string());
            command.replace("127.0.0.1:12379", &address)
        };
        let export = command_in(status, "quorate get").replace("SPARE", &address);
        assert_eq!(export, from_manual("quorate get"));
        rig.run(0, &export).await;
        let changes = rig
            .run(0, &(command_in(status, "quorate import") + " --yes"))
            .await;
        assert!(changes.contains("~ a: "), "{changes}");
        rig.run(0, &from_manual("quorate history")).await
    }
}

#[tokio::test]
async fn the_majority_is_kept_and_lost_keys_are_copied_back_with_users_enabled() {
    let mut rig = Rig::start(Launcher::new(3)).await;
    rig.enable_users().await;
    let mut fork = Fork::after_outage(rig).await;
    let through = fork.restored[0];
    let status = fork.status_at(through).await;
    fork.stays_apart().await;

    let old = fork.rig.move_aside(fork.intact).await;
    fork.rig
        .run(through, &command_in(&status, "quorate member remove"))
        .await;
    let add = command_in(&status, "quorate member add");
    fork.rig.add_and_start(fork.intact, through, &add).await;
    fork.rig.is_healthy_with(OF_MAJORITY).await;

    let history = fork.copy_back(&status, &old, OF_INTACT).await;
    assert!(history.contains("deleted c"), "{history}");
    fork.rig
        .all_have("a=intact b=restored c=0 lost=1 new=1")
        .await;
}

#[tokio::test]
async fn a_paused_member_stops_serving_and_its_side_is_kept() {
    let mut fork = Fork::prepare(Rig::start(Launcher::new(3)).await).await;
    let intact = fork.intact;
    let mut watch = fork
        .rig
        .post(intact, "watch", r#"{"create_request": {"key": "YQ=="}}"#)
        .await;
    let created = watch.chunk().await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&created).contains("created"));
    fork.rig.pause(intact).await;
    fork.diverge().await;
    fork.rig.cluster.nodes[intact].signal(Signal::CONT);
    match watch.text().await {
        Ok(rest) => assert!(!rest.contains("events"), "{rest}"),
        Err(error) => assert!(!error.is_timeout(), "the watch is still open"),
    }
    let status = fork.status_at(intact).await;
    fork.status_at(fork.restored[0]).await;
    fork.stays_apart().await;
    fork.rig
        .run(intact, "quorate snapshot save forked.db")
        .await;

    let rig = &mut fork.rig;
    let kept = rig.move_aside(intact).await;
    let old = rig.move_aside(fork.restored[0]).await;
    rig.move_aside(fork.restored[1]).await;
    let both = format!("quorate recover {} {}", kept.display(), old.display());
    let refused = rig.attempt("", &both).await;
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && why.contains("have forked"),
        "{why}"
    );

    let recover =
        command_in(&status, "quorate recover").replace("DATA_DIR", kept.to_str().unwrap());
    let recover = recover.replace("NEW_DIR", rig.data_dir(intact).to_str().unwrap());
    rig.run(intact, &(recover + " --yes")).await;
    rig.cluster.nodes[intact].start_again();
    rig.all_have(OF_INTACT).await;
    for at in fork.restored {
        rig.add_and_start(at, intact, &rig.member_add(at)).await;
        rig.cluster.ready().await;
    }
    rig.is_healthy_with(OF_INTACT).await;

    fork.copy_back(&status, &old, OF_MAJORITY).await;
    fork.rig
        .all_have("a=restored b=restored lost=1 new=1")
        .await;
}

#[tokio::test]
async fn a_forked_member_with_join_keeps_its_data_until_it_is_moved_aside() {
    let mut fork = Fork::after_outage(Rig::start(Launcher::new(3).joining(3)).await).await;
    fork.status_at(fork.intact).await;
    fork.stays_apart().await;

    let old = fork.rig.move_aside(fork.intact).await;
    fork.rig.cluster.nodes[fork.intact].start_again();
    assert_eq!(fork.rig.pairs_in(&old).await, OF_INTACT);
    fork.rig.is_healthy_with(OF_MAJORITY).await;
}

/// Three voters with `a=old`, of which the first has created the cluster alone.
async fn grown_to_three() -> Rig {
    let mut rig = Rig::start_with_one_of(3).await;
    rig.put(0, "a=old").await;
    for at in [1, 2] {
        rig.add_and_start(at, 0, &rig.member_add(at)).await;
        rig.cluster.ready().await;
    }
    rig.is_healthy_with("a=old").await;
    rig
}

#[tokio::test]
async fn an_outvoted_sole_voter_serves_only_after_the_printed_recovery() {
    let mut rig = grown_to_three().await;
    rig.cluster.kill_all();
    rig.cluster.wipe(0);
    rig.cluster.nodes[0].start_again();
    rig.cluster.ready().await;
    rig.put(0, "a=new").await;

    rig.cluster.nodes[1].start_again();
    rig.cluster.nodes[2].start_again();
    rig.until_prints(0, STATUS_WITHOUT_LEADER, "quorate recover")
        .await;
    rig.cluster.nodes[0].terminate(DEADLINE).await;
    rig.move_aside(1).await;
    rig.move_aside(2).await;

    rig.cluster.nodes[0].start_again();
    let status = rig
        .until_prints(0, STATUS_WITHOUT_LEADER, "quorate recover")
        .await;
    rig.refuses_reads(0).await;

    let kept = rig.move_aside(0).await;
    let recover =
        command_in(&status, "quorate recover").replace("DATA_DIR", kept.to_str().unwrap());
    let recover = recover.replace("NEW_DIR", rig.data_dir(0).to_str().unwrap());
    rig.run(0, &(recover + " --yes")).await;
    rig.cluster.nodes[0].start_again();
    rig.all_have("a=new").await;
}
