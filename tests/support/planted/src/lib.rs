//! The catalog of planted bugs in consensus, log, store and APIs. Each is a [`Mistake`], which a
//! test can enable to show that the simulation detects it.
//!
//! Their code is behind the cargo feature `planted`, which only `quorate-sim` and `kv-node-tests`
//! enable. `cargo build` therefore omits it. With `--workspace`, as in `scripts/build`, cargo
//! includes it, but a mistake is only active after a call to [`plant`].
//!
//! The descriptions use the terms of docs/reference/glossary.md. A *founder* is an initial member
//! of a cluster.

use std::sync::OnceLock;

static ENABLED_MISTAKE: OnceLock<Mistake> = OnceLock::new();

/// A deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mistake {
    /// The name that enables the mistake.
    pub name: &'static str,
    /// A description of the wrong behaviour.
    pub description: &'static str,
    /// Issues in which a similar bug was found.
    pub similar_issues: &'static str,
}

/// The mistakes within one cluster.
pub const MISTAKES: [Mistake; 45] = [
    mistake(
        "ack-before-sync",
        "the log reports a batch as durable before it is synced",
        "YugabyteDB #32875",
    ),
    mistake(
        "vote-not-synced",
        "a batch that contains only votes is not synced",
        "Redpanda #19, Hazelcast #16643",
    ),
    mistake(
        "truncate-forgotten",
        "a truncation of the log is not written to disk",
        "etcd #22443",
    ),
    mistake(
        "flushed-early",
        "an append is reported to consensus as flushed when it is only queued",
        "etcd #14370, openraft #1125",
    ),
    mistake(
        "purge-beyond-durable",
        "the store reports unsynced state as durable, and the log is purged up to there",
        "CockroachDB #114191",
    ),
    mistake(
        "applied-point-lags",
        "the applied index on disk lags behind the data, so a restart applies entries twice",
        "etcd #11651, #13514",
    ),
    mistake(
        "membership-before-snapshot",
        "a snapshot replaces the data, but not the membership",
        "openraft #1808",
    ),
    mistake(
        "unanswered-append-counts",
        "an append counts as replicated as soon as it is sent",
        "CCF #6001",
    ),
    mistake(
        "vote-request-is-grant",
        "a vote request without a response counts as a granted vote",
        "akka-raft #45",
    ),
    mistake(
        "read-without-quorum",
        "a leader answers reads without confirming that it still leads",
        "etcd #741, Xline #870",
    ),
    mistake(
        "read-joins-old-round",
        "a read uses a leadership confirmation that began before the read arrived",
        "TiKV #7971",
    ),
    mistake(
        "read-before-applied",
        "a read does not wait until its node has applied the read index",
        "etcd #3879",
    ),
    mistake(
        "retry-of-unknown",
        "a forwarded write is retried after its connection broke",
        "jetcd 0.8.2 (Jepsen)",
    ),
    mistake(
        "unknown-reported-as-failed",
        "a write is reported as not executed when its leader is lost",
        "Redis-Raft #23",
    ),
    mistake(
        "watch-skips-at-sync",
        "a watch that has caught up misses the next revision",
        "etcd #4528, #9281",
    ),
    mistake(
        "watch-hides-compaction",
        "a watch skips compacted revisions without reporting an error",
        "etcd #17529",
    ),
    mistake(
        "lease-ended-by-stale-list",
        "leases on the leader's list of expired ones end even if they were renewed since",
        "etcd #12528, #15247",
    ),
    mistake(
        "lease-clock-counts-twice",
        "the lease clock counts the time before a timestamp twice",
        "etcd #2508",
    ),
    mistake(
        "lease-renewed-without-quorum",
        "a leader renews leases without confirming that it still leads",
        "etcd #15247",
    ),
    mistake(
        "lease-renewed-while-expiring",
        "a leader renews a lease in memory although its expiry is on the way to the log",
        "etcd #14758",
    ),
    mistake(
        "renewal-waits-for-other-leases",
        "all renewals at a node wait until it has applied the renewal of a long lease",
        "Quorate at release 0.1.6",
    ),
    mistake(
        "prune-ignores-renewal-schedule",
        "`lease prune` selects leases whose renewal is not overdue",
        "Quorate at release 0.1.5",
    ),
    mistake(
        "lock-not-waited-for",
        "a lock is granted although another client holds it",
        "etcd #664",
    ),
    mistake(
        "range-torn",
        "a range is read in two halves, at two revisions",
        "YugabyteDB #894",
    ),
    mistake(
        "txn-compares-early",
        "a transaction is compared when it arrives, not when it is applied",
        "etcd #4226 (asked for)",
    ),
    mistake(
        "write-not-applied-here",
        "a node answers a forwarded write before applying it locally",
        "Quorate before revision 362324a",
    ),
    mistake(
        "openraft-times-elections",
        "openraft times the elections, with the timeouts that Quorate used to have",
        "Quorate before revision 362324a",
    ),
    mistake(
        "given-up-leader-stays-lost",
        "a follower that has lost its leader once votes for others although the leader is back",
        "Quorate at release 0.1.1",
    ),
    mistake(
        "older-disk-goes-on",
        "a member that returns with an older copy of its disk takes part as before",
        "Quorate at release 0.1.1",
    ),
    mistake(
        "useless-leader-stays",
        "a leader stays for as long as its heartbeats arrive, whatever else fails",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "terms-trusted",
        "members compare their logs by terms and indexes alone, and follow a leader that lacks applied entries",
        "Quorate at release 0.1.3",
    ),
    mistake(
        "starting-node-votes",
        "a starting node votes for a candidate although a reachable member has later committed entries",
        "Quorate at release 0.1.3",
    ),
    mistake(
        "stranger-stops-majority",
        "a member exits if the only node that responds at its start belongs to another cluster",
        "Quorate at release 0.1.3",
    ),
    mistake(
        "fork-unreported",
        "the status says nothing about members whose histories have forked",
        "Quorate at release 0.1.3",
    ),
    mistake(
        "replaced-members-serve",
        "members that a recovery gave up keep serving beside their successor",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "stale-flags-surveyed",
        "a member compares its log with any node that its flags name, even outside its cluster",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "empty-founder-serves",
        "a sole founder without data serves at once, although its old cluster is calling",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "unknown-terms-differ",
        "terms that a member has no record of count as evidence of a fork",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "copy-displaces-member",
        "a second process with a member's identity takes its place while the member responds",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "quota-ignores-compaction",
        "a prefix quota keeps counting compacted writes until the node restarts",
        "ZOOKEEPER-1097, nats-server #7607",
    ),
    mistake(
        "replaced-lease-counts-as-expired",
        "an undo or revert deletes a key whose implicit lease was ended by a later write",
        "Quorate at release 0.1.5",
    ),
    mistake(
        "own-lease-outlives-its-key",
        "a write that takes a key from its implicit lease does not end that lease",
        "Quorate at release 0.1.5",
    ),
    mistake(
        "many-ttls-leave-leases",
        "a write ends only the implicit leases whose TTLs fit into the address of its author",
        "Quorate at release 0.1.6",
    ),
    mistake(
        "absent-member-disables-features",
        "a node uses no feature until every member has answered it since its start",
        "Quorate at release 0.1.5",
    ),
    mistake(
        "rollback-unnoticed",
        "the leader sends a member that was rolled back entries which its release cannot read",
        "Quorate at release 0.1.5",
    ),
];

/// Mistakes of the archive and of failover, which need the simulation of several sites.
pub const MULTI_SITE_MISTAKES: [Mistake; 21] = [
    mistake(
        "conflict-counts-as-stored",
        "a merge deletes its parts after a 409, as if the merged object existed",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "missing-objects-unnoticed",
        "the status calls an archive restorable although objects have gone from it",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "deadline-for-whole-upload",
        "an upload must end within 30 s, whatever its size",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "stop-without-last-upload",
        "a clean stop leaves the last writes out of the archive",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "compacted-counts-as-same-history",
        "a cluster with the same ID continues an archive, or fills a standby, once it has compacted",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "practice-restore-takes-over",
        "a restore for practice becomes the default, and expires the timeline of production",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "leader-without-key-uploads",
        "a leader without --encrypt-to adds plain objects to an encrypted archive",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "missing-archive-flag-unnoticed",
        "a leader without --archive says nothing about it",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "stale-fence-obeyed",
        "a fence from an earlier attempt stops a cluster that has been promoted since",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "force-gives-up-on-slow-download",
        "a forced promotion goes ahead while archived writes are still arriving",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "failing-step-counts-as-progress",
        "a promotion never ends if the standby cannot apply a segment",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "large-revision-stops-standby",
        "a standby cannot copy a revision that is larger than an entry of its log",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "seeding-gives-up-old-state",
        "a standby that has copied half of a full backup has no complete state left",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "left-behind-unnoticed",
        "a standby says that it is current although another cluster has taken the place of its source",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "clock-steps-ignored",
        "a time is found by bisection although a clock has gone back",
        "Quorate at release 0.1.2",
    ),
    mistake(
        "fenced-primary-copies-from-successor",
        "a fenced primary copies the older leases, users and roles of its successor",
        "Quorate before release 0.1.2",
    ),
    mistake(
        "promotion-misses-new-timeline",
        "a forced promotion does not check whether the source has begun another timeline",
        "Quorate before release 0.1.2",
    ),
    mistake(
        "source-rollback-forgotten",
        "a standby does not store that its primary was behind it, and is later seeded from it",
        "Quorate at release 0.1.4",
    ),
    mistake(
        "forced-promotion-skips-one-epoch",
        "a forced promotion skips to the next epoch, although its primary may have skipped further",
        "Quorate at release 0.1.6",
    ),
    mistake(
        "rollback-reuses-revisions",
        "a cluster that finds its disks rolled back issues the lost revisions again",
        "Quorate at release 0.1.6",
    ),
    mistake(
        "rolled-back-cluster-serves-unchecked",
        "a cluster with rolled-back disks serves clients before it has read its archive",
        "Quorate at release 0.1.6",
    ),
];

/// The flag of `quorate-sim` for the kind of run in which a mistake has an effect. `None` if the
/// mistake needs no such flag.
pub fn flag_for(mistake: &str) -> Option<&'static str> {
    match mistake {
        // `--aimed` repeats one fault that random plans rarely cause at the right moment.
        "flushed-early" => Some("--aimed=power-cuts"),
        "read-joins-old-round" => Some("--aimed=late-read-index"),
        "openraft-times-elections" => Some("--busy"),
        // `--outage` checks that a healthy majority serves while faults last.
        "useless-leader-stays" | "renewal-waits-for-other-leases" => Some("--outage"),
        // `--quotas` also has keys with a TTL, absent and rolled-back members, and `lease prune`.
        "quota-ignores-compaction"
        | "replaced-lease-counts-as-expired"
        | "own-lease-outlives-its-key"
        | "many-ttls-leave-leases"
        | "absent-member-disables-features"
        | "rollback-unnoticed"
        | "prune-ignores-renewal-schedule" => Some("--quotas"),
        // `--restores` simulates lost, restored and copied disks, and recoveries.
        "terms-trusted" | "starting-node-votes" | "stranger-stops-majority" | "fork-unreported" => {
            Some("--restores=disks")
        }
        "replaced-members-serve" => Some("--restores=recovery"),
        "stale-flags-surveyed" => Some("--restores=moved-cluster"),
        "empty-founder-serves" => Some("--restores=empty-founder"),
        "unknown-terms-differ" => Some("--restores=missed-terms"),
        "copy-displaces-member" => Some("--restores=second-process"),
        _ => None,
    }
}

const fn mistake(
    name: &'static str,
    description: &'static str,
    similar_issues: &'static str,
) -> Mistake {
    Mistake {
        name,
        description,
        similar_issues,
    }
}

/// Enables a mistake in this process.
///
/// # Panics
/// If a mistake is already enabled.
pub fn plant(mistake: Mistake) {
    assert!(
        ENABLED_MISTAKE.set(mistake).is_ok(),
        "one mistake at a time"
    );
}

/// Whether this mistake is enabled.
pub fn is_enabled(name: &str) -> bool {
    debug_assert!(
        MISTAKES
            .iter()
            .chain(&MULTI_SITE_MISTAKES)
            .any(|mistake| mistake.name == name),
        "there is no mistake {name}"
    );
    ENABLED_MISTAKE
        .get()
        .is_some_and(|chosen| chosen.name == name)
}

/// Runs the faulty code of a mistake if that is enabled. `when!("name" => let x = wrong)` replaces
/// the value of `x`, and `when!("name" if condition => statement)` runs a statement.
///
/// Crates call it through their own macro `test_only_bug`, which does nothing without the feature
/// `planted`.
#[macro_export]
macro_rules! when {
    ($name:literal => let $variable:ident = $wrong:expr) => {
        let $variable = if $crate::is_enabled($name) { $wrong } else { $variable };
    };
    ($name:literal $(if $condition:expr)? => $wrong:expr) => {
        if $crate::is_enabled($name) $(&& $condition)? {
            $wrong;
        }
    };
}
