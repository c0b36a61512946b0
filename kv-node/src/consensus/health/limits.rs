//! The limits that health is compared with. The tables in `docs/operating/timeouts.md` are
//! generated from them.
//!
//! The limits that decide who leads and who serves are counted in ticks, and so grow with the
//! election timeout. The others are fixed: a disk is no slower in a cluster with distant members,
//! and its operator should not wait longer for a finding.
//!
//! A finding is a problem that the diagnosis, the analysis of all members' reports, shows to
//! operators. Autopilot is the leader's task that promotes learners and replaces failed members. A
//! probe is a test message over the link between two members.

use std::time::Duration;

/// Ticks per election timeout.
pub(crate) const ELECTION_TICKS: u32 = 10;

/// Declares each limit. Its comment becomes its row in the manual.
macro_rules! limits {
    ($($(#[doc = $meaning:literal])+ $name:ident = $ticks:expr;)*) => {
        $($(#[doc = $meaning])+ pub(crate) const $name: u32 = $ticks;)*

        #[cfg(test)]
        const TICK_LIMITS: &[(u32, &str)] = &[$(($name, concat!($($meaning),+))),*];
    };
}

/// Declares limits that do not depend on the election timeout. The unit is for the manual.
macro_rules! fixed_limits {
    ($(
        $(#[doc = $meaning:literal])+
        $name:ident: $type:ty = $value:expr $(, $unit:literal)?;
    )*) => {
        $($(#[doc = $meaning])+ pub(crate) const $name: $type = $value;)*

        #[cfg(test)]
        const FIXED_LIMITS: &[(&dyn std::fmt::Debug, &str, &str)] =
            &[$((&$name, concat!($($unit)?), concat!($($meaning),+))),*];
    };
}

// Unless a comment says otherwise, it describes what happens once its condition has lasted for the
// given number of ticks.
limits! {
    /// A write, a heartbeat or a call to the leader is overdue.
    OVERDUE_TICKS = ELECTION_TICKS / 2;
    /// Work that has been overdue for this long can justify a leader transfer.
    FAULT_CONFIRMATION_TICKS = ELECTION_TICKS / 2;
    /// A leader whose log has stored nothing transfers the leadership.
    LEADER_LOG_STALL_TICKS = 3 * ELECTION_TICKS;
    /// A leader whose log has stored nothing, and has a full queue, transfers the leadership.
    LEADER_FULL_QUEUE_STALL_TICKS = ELECTION_TICKS;
    /// A leader that has applied no committed entry transfers the leadership.
    LEADER_APPLY_STALL_TICKS = 2 * ELECTION_TICKS;
    /// A leader whose disk is nearly full transfers the leadership. Until then, voters whose disks
    /// have filled up too can report that.
    LEADER_LOW_SPACE_TICKS = ELECTION_TICKS;

    /// A member that has no leader, or whose calls to the leader get no answer, stops proposing
    /// writes.
    UNANSWERED_TICKS = 3 * ELECTION_TICKS;
    /// A member that has stored nothing while the others commit stops serving clients.
    LOG_STALL_TICKS = ELECTION_TICKS * 5 / 2;
    /// A member that stores entries this long after their commit stops serving clients.
    LOG_DELAY_TICKS_MAX = 5 * ELECTION_TICKS;
    /// A member that has fallen behind serves again once it stores entries within this time.
    CAUGHT_UP_DELAY_TICKS_MAX = ELECTION_TICKS;
    /// A member that has applied no committed entry is not ready, and stops serving clients if it
    /// is a follower.
    APPLY_STALL_TICKS = 10 * ELECTION_TICKS;

    /// For autopilot, a follower that has answered no heartbeat is unreachable.
    FOLLOWER_SILENCE_TICKS = ELECTION_TICKS * 3 / 5;
    /// For autopilot, a follower keeps up if it has all that the leader had this long ago.
    FOLLOWER_LAG_TICKS_MAX = 2 * ELECTION_TICKS;
    /// For autopilot, a follower that responds, but has stored none of its missing entries, is
    /// stalled.
    FOLLOWER_STALL_TICKS = 5 * ELECTION_TICKS;
    /// For autopilot, a leader that was paused for this long knows nothing about its followers.
    LEADER_PAUSE_TICKS = 5 * ELECTION_TICKS;

    /// The timeout of a candidate's probe of another voter. The leader's probes get twice as long.
    PROBE_TIMEOUT_TICKS = ELECTION_TICKS / 2;
    /// The limit for probes if the shorter one has found no better leader.
    SLOW_PROBE_TIMEOUT_TICKS = 2 * ELECTION_TICKS;
    /// The limit for probes before a transfer to a voter with a higher priority.
    PRIORITY_PROBE_TIMEOUT_TICKS = ELECTION_TICKS;
    /// The diagnosis reports a link with a longer round trip as slow.
    SLOW_ROUND_TRIP_TICKS = ELECTION_TICKS / 5;
    /// The shortest interval between two connectivity checks with large probes.
    LARGE_PROBE_INTERVAL_TICKS = ELECTION_TICKS;
    /// The longest pause between connectivity checks that find no better leader.
    CHECK_BACKOFF_TICKS_MAX = 4 * ELECTION_TICKS;
    /// For this long after overdue work turned out to have no cause in the links, it takes more
    /// evidence to replace the leader.
    FALSE_ALARM_MEMORY_TICKS = 20 * ELECTION_TICKS;

    /// Lease expiry is postponed for this long while a new fault may lead to a leader transfer.
    EXPIRY_DELAY_TICKS = 3 * ELECTION_TICKS;
    /// The shortest interval between two postponements of lease expiry.
    EXPIRY_DELAY_INTERVAL_TICKS = 10 * ELECTION_TICKS;

    /// A voter's priority counts once it has been healthy and caught up for this long.
    PRIORITY_STABLE_TICKS = 5 * ELECTION_TICKS;
    /// The pause after a connectivity check has ruled out a voter with a higher priority.
    PRIORITY_CHECK_COOLDOWN_TICKS = 15 * ELECTION_TICKS;
    /// The cooldown of a member that has transferred the leadership because of a fault. It doubles
    /// with each further time.
    COOLDOWN_TICKS = 30 * ELECTION_TICKS;
    /// The longest cooldown.
    COOLDOWN_TICKS_MAX = 16 * COOLDOWN_TICKS;
}

fixed_limits! {
    /// A write to the log is slow.
    LOG_DISK_SLOW: Duration = Duration::from_millis(200);
    /// The log's disk is reported as stalled.
    LOG_DISK_STALL: Duration = Duration::from_secs(3);
    /// A write to the store is slow. The store writes larger batches than the log, and no client
    /// waits for them.
    STORE_DISK_SLOW: Duration = Duration::from_secs(1);
    /// The store's disk is reported as stalled.
    STORE_DISK_STALL: Duration = Duration::from_secs(6);
    /// The interval between the probes of a healthy link.
    HEALTHY_LINK_PROBE_INTERVAL: Duration = Duration::from_secs(5);
    /// A failing link is reported. A shorter failure may be a restart.
    LINK_FAILING_MIN: Duration = Duration::from_secs(4);
    /// A member that has been silent or running for less time may only be starting.
    STARTUP_GRACE_MS: u64 = 5_000, "ms";
    /// An archive or a standby cluster is reported as lagging.
    REPLICATION_LAG_WARNING_MS: u64 = 10_000, "ms";
    /// A larger difference between two clocks is reported, as in etcd.
    CLOCK_OFFSET_MS_MAX: u64 = 1_000, "ms";
    /// For autopilot, a follower that lacks more entries has not caught up.
    CAUGHT_UP_ENTRIES: u64 = 1000;
    /// A history of this many revisions is reported if it has more than two for each key.
    REVISIONS_MAX: u64 = 100_000;
    /// Fewer free inodes are reported. A node has a few dozen files, and a snapshot needs as many
    /// again.
    FREE_INODES_MIN: u64 = 200;
    /// A store that uses this share of its quota is reported.
    QUOTA_PERCENT_MAX: u64 = 80, "%";
    /// A member that uses this share of its memory limit is reported.
    MEMORY_PERCENT_MAX: u64 = 90, "%";
    /// A member that its CPU limit throttles this much is reported.
    THROTTLED_PERCENT_MAX: u64 = 25, "%";
}

/// A member with more committed entries left to apply is not ready. `docs/reference/limits.md`
/// lists this limit.
pub(crate) const UNAPPLIED_ENTRIES_MAX: u64 = 5000;

// The remaining limits filter out noise, and are too detailed for the manual.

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
/// A leaving node retries once after this time if its removal is refused as "unhealthy cluster",
/// because a new leader may not have heard from all voters yet.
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

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::*;

    const MANUAL_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/timeouts.md");
    const FIXED_TABLE_HEADER: &str = "\n## Fixed limits\n\n| value | limit |\n| --- | --- |\n";
    const TICK_TABLE_HEADER: &str = "| election timeouts | limit |\n| --- | --- |\n";

    /// The tables end the page. With `QUORATE_REFERENCE_WRITE` set, this test writes them.
    #[test]
    fn the_manual_lists_the_limits() {
        let mut rows = String::new();
        for (ticks, meaning) in TICK_LIMITS {
            let election_timeouts = f64::from(*ticks) / f64::from(ELECTION_TICKS);
            rows += &format!("| {election_timeouts} |{meaning} |\n");
        }
        rows += FIXED_TABLE_HEADER;
        for (value, unit, meaning) in FIXED_LIMITS {
            rows += &format!("| {value:?}{unit} |{meaning} |\n");
        }

        let page = fs::read_to_string(MANUAL_PAGE).unwrap();
        let (text, listed) = page.split_once(TICK_TABLE_HEADER).unwrap();
        if env::var_os("QUORATE_REFERENCE_WRITE").is_some() {
            fs::write(MANUAL_PAGE, [text, TICK_TABLE_HEADER, &rows].concat()).unwrap();
        } else {
            assert_eq!(
                listed, rows,
                "set QUORATE_REFERENCE_WRITE to update {MANUAL_PAGE}"
            );
        }
    }
}
