//! The limits that health is compared with, in ticks. `docs/operating/timeouts.md` has a table that is generated from them.

/// Ticks per election timeout.
pub(crate) const ELECTION: u32 = 10;

/// Declares each limit. Its comment becomes its row in the manual.
macro_rules! limits {
    ($(#[doc = $meaning:literal] $name:ident = $ticks:expr;)*) => {
        $(#[doc = $meaning] pub(crate) const $name: u32 = $ticks;)*

        #[cfg(test)]
        const ALL: &[(u32, &str)] = &[$(($name, $meaning)),*];
    };
}

limits! {
    /// A write, a heartbeat or a call to the leader is overdue.
    OVERDUE = ELECTION / 2;
    /// Work that has been overdue for this long can justify a leader transfer.
    CONFIRMED = ELECTION / 2;
    /// A leader whose log has stored nothing transfers the leadership.
    LEADER_LOG_STALL = 3 * ELECTION;
    /// A leader whose log has stored nothing, and has a full queue, transfers the leadership.
    LEADER_FULL_LOG_STALL = ELECTION;
    /// A leader that has applied no committed entry transfers the leadership.
    LEADER_APPLY_STALL = 2 * ELECTION;
    /// A leader whose disk is nearly full transfers the leadership. Until then, voters whose disks have filled up too can report that.
    LEADER_LOW_SPACE = ELECTION;

    /// A member that has no leader, or whose calls to the leader get no answer, stops proposing writes.
    UNANSWERED = 3 * ELECTION;
    /// A member that has stored nothing while the others commit is left behind.
    LOG_STALL = ELECTION * 5 / 2;
    /// A member that stores entries this long after their commit is left behind.
    LOG_DELAY = 5 * ELECTION;
    /// A member that was left behind has caught up once it stores entries within this time.
    CAUGHT_UP = ELECTION;
    /// A member that has applied no committed entry is not ready, and is left behind if it follows a leader.
    APPLY_STALL = 10 * ELECTION;

    /// For autopilot, a follower keeps up if it has all that the leader had this long ago.
    FOLLOWER_LAG = 2 * ELECTION;
    /// For autopilot, a follower that responds, but has stored none of its missing entries, is stalled.
    FOLLOWER_STALL = 5 * ELECTION;
    /// For autopilot, a leader that was paused for this long knows nothing about its followers.
    LEADER_PAUSE = 5 * ELECTION;

    /// A candidate's probe of another voter has to succeed within this time, and the leader's within twice as much.
    PROBE = ELECTION / 2;
    /// The limit for probes if the shorter one has found no better leader.
    SLOW_PROBE = 2 * ELECTION;
    /// The limit for probes before a transfer to a voter with a higher priority.
    PRIORITY_PROBE = ELECTION;
    /// The diagnosis reports a link with a longer round trip as slow.
    ROUND_TRIP = ELECTION / 5;
    /// The shortest interval between two connectivity checks with large probes.
    LARGE_PROBE_INTERVAL = ELECTION;
    /// The longest pause between connectivity checks that find no better leader.
    CHECK_PAUSE_MAX = 4 * ELECTION;
    /// For this long after overdue work turned out to have no cause in the links, it takes more evidence to replace the leader.
    FALSE_ALARM = 20 * ELECTION;

    /// Leases wait this long with expiring while a new fault may lead to a leader transfer.
    EXPIRY_DELAY = 3 * ELECTION;
    /// The shortest interval between two such delays of leases.
    EXPIRY_DELAY_INTERVAL = 10 * ELECTION;

    /// A voter's priority counts once it has been healthy and caught up for this long.
    PRIORITY_STABLE = 5 * ELECTION;
    /// The pause after a connectivity check has ruled out a voter with a higher priority.
    PRIORITY_PAUSE = 15 * ELECTION;
    /// The cooldown of a member that has transferred the leadership because of a fault. It doubles with each further time.
    COOLDOWN = 30 * ELECTION;
    /// The longest cooldown.
    COOLDOWN_MAX = 16 * COOLDOWN;
}

const _: () = {
    assert!(
        CONFIRMED <= PROBE,
        "a fault is confirmed by the time that its probe has failed"
    );
    assert!(PROBE < SLOW_PROBE);
    assert!(
        2 * ROUND_TRIP < PROBE,
        "a link that is not slow passes a probe on a new connection"
    );
    assert!(
        OVERDUE < LEADER_FULL_LOG_STALL && LEADER_FULL_LOG_STALL <= LEADER_LOG_STALL,
        "a voter reports a stall before it would give up the leadership for it"
    );
    assert!(
        LEADER_APPLY_STALL < APPLY_STALL,
        "a leader is replaced before it becomes unready"
    );
    assert!(
        CAUGHT_UP < LOG_STALL && LOG_STALL < LOG_DELAY,
        "a member does not alternate between serving and being left behind"
    );
    assert!(FOLLOWER_LAG < FOLLOWER_STALL);
    assert!(
        CHECK_PAUSE_MAX + 2 * (2 * PROBE + SLOW_PROBE) < FALSE_ALARM,
        "the next series of checks can confirm a result"
    );
    assert!(
        3 * EXPIRY_DELAY <= EXPIRY_DELAY_INTERVAL,
        "leases can expire at least two thirds of the time"
    );
};

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::*;

    const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/timeouts.md");
    const HEAD: &str = "| election timeouts | limit |\n| --- | --- |\n";

    /// The table ends the page. With `QUORATE_REFERENCE_WRITE` set, this test writes it.
    #[test]
    fn the_manual_lists_the_limits() {
        let row = |(ticks, meaning): &(u32, &str)| {
            format!("| {} |{meaning} |\n", f64::from(*ticks) / f64::from(ELECTION))
        };
        let rows: String = ALL.iter().map(row).collect();
        let page = fs::read_to_string(PAGE).unwrap();
        let (text, listed) = page.split_once(HEAD).unwrap();
        if env::var_os("QUORATE_REFERENCE_WRITE").is_some() {
            fs::write(PAGE, [text, HEAD, &rows].concat()).unwrap();
        } else {
            assert_eq!(listed, rows, "set QUORATE_REFERENCE_WRITE to update {PAGE}");
        }
    }
}
