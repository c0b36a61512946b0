//! The limits that health is compared with.
//!
//! The limits that decide who leads and who serves are counted in ticks, and so grow with the
//! election timeout. The others are fixed: a disk is no slower in a cluster with distant members,
//! and its operator should not wait longer for a finding.
//!
//! A probe is a test message over the link between two members.

use std::time::Duration;

/// Ticks per election timeout.
pub(crate) const ELECTION_TICKS: u32 = 10;

// Unless a comment says otherwise, it describes what happens once its condition has lasted for the
// given number of ticks.

/// A write, a heartbeat or a call to the leader is overdue.
pub(crate) const OVERDUE_TICKS: u32 = ELECTION_TICKS / 2;
/// Work that has been overdue for this long can justify a leader transfer.
pub(crate) const FAULT_CONFIRMATION_TICKS: u32 = ELECTION_TICKS / 2;
/// A leader whose log has stored nothing transfers the leadership.
pub(crate) const LEADER_LOG_STALL_TICKS: u32 = 3 * ELECTION_TICKS;
/// A leader whose log has stored nothing, and has a full queue, transfers the leadership.
pub(crate) const LEADER_FULL_QUEUE_STALL_TICKS: u32 = ELECTION_TICKS;
/// A leader that has applied no committed entry transfers the leadership.
pub(crate) const LEADER_APPLY_STALL_TICKS: u32 = 2 * ELECTION_TICKS;
/// A leader whose disk is nearly full transfers the leadership. Until then, voters whose disks
/// have filled up too can report that.
pub(crate) const LEADER_LOW_SPACE_TICKS: u32 = ELECTION_TICKS;

/// A member that has no leader, or whose calls to the leader get no answer, stops proposing
/// writes.
pub(crate) const UNANSWERED_TICKS: u32 = 3 * ELECTION_TICKS;
/// A member that has stored nothing while the others commit stops serving clients.
pub(crate) const LOG_STALL_TICKS: u32 = ELECTION_TICKS * 5 / 2;
/// A member that stores entries this long after their commit stops serving clients.
pub(crate) const LOG_DELAY_TICKS_MAX: u32 = 5 * ELECTION_TICKS;
/// A member that has fallen behind serves again once it stores entries within this time.
pub(crate) const CAUGHT_UP_DELAY_TICKS_MAX: u32 = ELECTION_TICKS;
/// A member that has applied no committed entry is not ready, and stops serving clients if it
/// is a follower.
pub(crate) const APPLY_STALL_TICKS: u32 = 10 * ELECTION_TICKS;

/// For autopilot, a follower that has answered no heartbeat is unreachable.
pub(crate) const FOLLOWER_SILENCE_TICKS: u32 = ELECTION_TICKS * 3 / 5;
/// For autopilot, a follower keeps up if it has all that the leader had this long ago.
pub(crate) const FOLLOWER_LAG_TICKS_MAX: u32 = 2 * ELECTION_TICKS;
/// For autopilot, a follower that responds, but has stored none of its missing entries, is
/// stalled.
pub(crate) const FOLLOWER_STALL_TICKS: u32 = 5 * ELECTION_TICKS;
/// For autopilot, a leader that was paused for this long knows nothing about its followers.
pub(crate) const LEADER_PAUSE_TICKS: u32 = 5 * ELECTION_TICKS;

/// The timeout of a candidate's probe of another voter. The leader's probes get twice as long.
pub(crate) const PROBE_TIMEOUT_TICKS: u32 = ELECTION_TICKS / 2;
/// The limit for probes if the shorter one has found no better leader.
pub(crate) const SLOW_PROBE_TIMEOUT_TICKS: u32 = 2 * ELECTION_TICKS;
/// The limit for probes before a transfer to a voter with a higher priority.
pub(crate) const PRIORITY_PROBE_TIMEOUT_TICKS: u32 = ELECTION_TICKS;
/// The diagnosis reports a link with a longer round trip as slow.
pub(crate) const SLOW_ROUND_TRIP_TICKS: u32 = ELECTION_TICKS / 5;
/// The shortest interval between two connectivity checks with large probes.
pub(crate) const LARGE_PROBE_INTERVAL_TICKS: u32 = ELECTION_TICKS;
/// The longest pause between connectivity checks that find no better leader.
pub(crate) const CHECK_BACKOFF_TICKS_MAX: u32 = 4 * ELECTION_TICKS;
/// For this long after a connectivity check has found no fault, it takes more evidence to replace
/// the leader.
pub(crate) const FALSE_ALARM_MEMORY_TICKS: u32 = 20 * ELECTION_TICKS;

/// Lease expiry is postponed for this long while a new fault may lead to a leader transfer.
pub(crate) const EXPIRY_DELAY_TICKS: u32 = 3 * ELECTION_TICKS;
/// The shortest interval between two postponements of lease expiry.
pub(crate) const EXPIRY_DELAY_INTERVAL_TICKS: u32 = 10 * ELECTION_TICKS;

/// A voter's priority counts once it has been healthy and caught up for this long.
pub(crate) const PRIORITY_STABLE_TICKS: u32 = 5 * ELECTION_TICKS;
/// The pause after a connectivity check has ruled out a voter with a higher priority.
pub(crate) const PRIORITY_CHECK_COOLDOWN_TICKS: u32 = 15 * ELECTION_TICKS;
/// The cooldown of a member that has transferred the leadership because of a fault. It doubles
/// with each further time.
pub(crate) const COOLDOWN_TICKS: u32 = 30 * ELECTION_TICKS;
/// The longest cooldown.
pub(crate) const COOLDOWN_TICKS_MAX: u32 = 16 * COOLDOWN_TICKS;

// The remaining limits do not depend on the election timeout.

/// A write to the log is slow.
pub(crate) const LOG_DISK_SLOW: Duration = Duration::from_millis(200);
/// The log's disk is reported as stalled.
pub(crate) const LOG_DISK_STALL: Duration = Duration::from_secs(3);
/// A write to the store is slow. The store writes larger batches than the log, and no client
/// waits for them.
pub(crate) const STORE_DISK_SLOW: Duration = Duration::from_secs(1);
/// The store's disk is reported as stalled.
pub(crate) const STORE_DISK_STALL: Duration = Duration::from_secs(6);
/// The interval between the probes of a healthy link.
pub(crate) const HEALTHY_LINK_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A failing link is reported. A shorter failure may be a restart.
pub(crate) const LINK_FAILING_MIN: Duration = Duration::from_secs(4);
/// A member that has been silent or running for less time may only be starting.
pub(crate) const STARTUP_GRACE_MS: u64 = 5_000;
/// An archive or a standby cluster is reported as lagging.
pub(crate) const REPLICATION_LAG_WARNING_MS: u64 = 10_000;
/// A larger difference between two clocks is reported, as in etcd.
pub(crate) const CLOCK_OFFSET_MS_MAX: u64 = 1_000;
/// For autopilot, a follower that lacks more entries has not caught up.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 1000;
/// A history of this many revisions is reported if it has more than two for each key.
pub(crate) const REVISIONS_MAX: u64 = 100_000;
/// Fewer free inodes are reported. A node has a few dozen files, and a snapshot needs as many
/// again.
pub(crate) const FREE_INODES_MIN: u64 = 200;
/// A store that uses this share of its quota is reported.
pub(crate) const QUOTA_PERCENT_MAX: u64 = 80;
/// A member that uses this share of its memory limit is reported.
pub(crate) const MEMORY_PERCENT_MAX: u64 = 90;
/// A member that its CPU limit throttles this much is reported.
pub(crate) const THROTTLED_PERCENT_MAX: u64 = 25;

/// A member with more committed entries left to apply is not ready. `docs/reference/limits.md`
/// lists this limit.
pub(crate) const UNAPPLIED_ENTRIES_MAX: u64 = 5000;

// The following limits filter out noise.

/// A disk is slow once it has had this many long waits, and has reached [`DISK_SLOW_EXCESS`].
pub(crate) const DISK_SLOW_WAITS: u32 = 3;
/// The excess of a slow disk. The excess is the total time of a disk's long waits, minus the time
/// of its quick writes.
pub(crate) const DISK_SLOW_EXCESS: Duration = Duration::from_secs(2);
/// The cap of a disk's excess, so that a disk that has recovered counts as healthy after a few
/// seconds.
pub(crate) const DISK_EXCESS_MAX: Duration = Duration::from_secs(5);
/// A disk's long waits are forgotten at the first quick write after this time.
pub(crate) const DISK_WAITS_RESET_AFTER: Duration = Duration::from_secs(5);
/// A disk's long waits are forgotten after this time if nothing is written.
pub(crate) const IDLE_DISK_WAITS_RESET_AFTER: Duration = Duration::from_secs(60);

/// The interval between the probes of a link while an operator waits for the result.
pub(crate) const WATCHED_LINK_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between the probes of a link after a failure.
pub(crate) const FAILED_LINK_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// After this long, two failed probes of any kind make a link faulty, because each probe of a
/// congested link takes seconds.
pub(crate) const LINK_FAILING_LONG: Duration = Duration::from_secs(6);
/// This many consecutive failed probes of any kind make a link faulty.
pub(crate) const FAULTY_LINK_FAILURES_MIN: u32 = 4;
/// A link loses packets once this many of the last eight probes have waited for a retransmission.
pub(crate) const LOSSY_LINK_LOSSES_MIN: u32 = 3;
/// If a small probe takes this much longer than usual, the link may have a low bandwidth.
pub(crate) const LOW_BANDWIDTH_DELAY_MIN: Duration = Duration::from_millis(15);
/// A lost packet delays a probe by about this much, or by a second if it opens the connection.
pub(crate) const RETRANSMISSION_DELAY: Duration = Duration::from_millis(180);
/// Retransmissions only count as packet loss if they reach this share of the sent TCP segments.
pub(crate) const RESENT_PERCENT_MIN: u64 = 3;

/// A finding is published if it lasts this long, so that an election or a restart causes none.
pub(crate) const FINDING_CONFIRMATION_TIME: Duration = Duration::from_secs(2);
/// If a member has run for less time, the reports of the others describe its previous process.
pub(crate) const RECENT_RESTART_MS: u64 = 3_000;
/// The finding about a link waits this long for the probes of other links, which may show that a
/// member is the cause.
pub(crate) const LINK_FINDING_DELAY_MS: u64 = 9_000;
/// Within this time after a fault has ended, the probes of all links succeed again.
pub(crate) const LINK_RECOVERY_MS: u64 = 3_000;
/// A member counts as running if one of its probes has arrived within this time.
pub(crate) const RECEIVED_PROBE_AGE_MS_MAX: u64 = 10_000;
/// The reports of different members may be this far apart.
pub(crate) const REPORT_SKEW_MS: u64 = 500;

/// A node that returns with a new ID replaces its former member after this silence. A live member
/// does not pause for so long.
pub(crate) const REPLACED_MEMBER_SILENCE: Duration = Duration::from_secs(5);
/// If silent members are never removed, one that has been silent for this long no longer delays the
/// replacement of others.
pub(crate) const LONG_MEMBER_SILENCE: Duration = Duration::from_secs(600);
/// How long a node that becomes the leader while it is leaving handles the changes of others first.
/// If it transferred the leadership at once, two leaving nodes could pass it back and forth, and no
/// node would be removed.
pub(crate) const LEAVING_LEADER_DELAY: Duration = Duration::from_millis(500);
/// A leaving node retries once after this time if its removal is refused, because a new leader may
/// not have heard from all members yet.
pub(crate) const NEW_LEADER_DELAY: Duration = Duration::from_millis(300);

const _: () = {
    assert!(
        DISK_SLOW_EXCESS.as_millis() <= DISK_EXCESS_MAX.as_millis(),
        "a disk can be found slow"
    );
    assert!(
        HEALTHY_LINK_PROBE_INTERVAL.as_millis() + LINK_FAILING_MIN.as_millis()
            <= LINK_FINDING_DELAY_MS as u128,
        "the other links of a failed member are found faulty before a single link is reported"
    );
    assert!(
        HEALTHY_LINK_PROBE_INTERVAL.as_millis() < RECEIVED_PROBE_AGE_MS_MAX as u128,
        "a member counts as running between its probes"
    );
    assert!(
        FAULT_CONFIRMATION_TICKS <= PROBE_TIMEOUT_TICKS,
        "a fault is confirmed by the time that its probe has failed"
    );
    assert!(PROBE_TIMEOUT_TICKS < SLOW_PROBE_TIMEOUT_TICKS);
    assert!(
        2 * SLOW_ROUND_TRIP_TICKS < PROBE_TIMEOUT_TICKS,
        "a link that is not slow passes a probe on a new connection"
    );
    assert!(
        OVERDUE_TICKS < LEADER_FULL_QUEUE_STALL_TICKS
            && LEADER_FULL_QUEUE_STALL_TICKS <= LEADER_LOG_STALL_TICKS,
        "a voter reports a stall before it would give up the leadership for it"
    );
    assert!(
        LEADER_APPLY_STALL_TICKS < APPLY_STALL_TICKS,
        "a leader is replaced before it becomes unready"
    );
    assert!(
        CAUGHT_UP_DELAY_TICKS_MAX < LOG_STALL_TICKS && LOG_STALL_TICKS < LOG_DELAY_TICKS_MAX,
        "a member does not alternate between serving and being left behind"
    );
    assert!(FOLLOWER_LAG_TICKS_MAX < FOLLOWER_STALL_TICKS);
    assert!(
        // A series has two ordinary checks and a slow one, and each takes up to twice its timeout.
        CHECK_BACKOFF_TICKS_MAX + 2 * (2 * PROBE_TIMEOUT_TICKS + SLOW_PROBE_TIMEOUT_TICKS)
            < FALSE_ALARM_MEMORY_TICKS,
        "the next series of checks can confirm a result"
    );
    assert!(
        3 * EXPIRY_DELAY_TICKS <= EXPIRY_DELAY_INTERVAL_TICKS,
        "leases can expire at least two thirds of the time"
    );
};
