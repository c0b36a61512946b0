//! Decides whose password is checked next.
//!
//! Checking a password occupies a core for tens of milliseconds, so a client that guesses passwords
//! must only delay itself:
//!
//! - Hosts take turns. Hosts behind one proxy share the turns of the proxy, so a client gains
//!   nothing by claiming to be many of them (`X-Forwarded-For`).
//! - After a wrong password, further attempts of that host for that user are delayed, longer each
//!   time. Hosts elsewhere are not affected, so a user cannot be locked out. Hosts behind the same
//!   proxy are delayed briefly, because the claimed address can be false.
//! - The newest attempt of a host comes first. A legitimate user who shares an address with an
//!   attacker therefore waits for one pause, and not for all queued guesses.
//!
//! The *peer* of an attempt is the other end of its connection: the proxy, or else the host itself.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use super::source::Source;

/// Passwords that can wait. Beyond this, the host with the most waiting passwords loses its oldest
/// one.
const WAITING_MAX: usize = 1024;
/// Hosts and users whose failed attempts are remembered.
const FAILURES_MAX: usize = 4096;
/// How long failures are remembered after the last pause.
const FAILURE_RETENTION: Duration = Duration::from_secs(600);
/// The pause after the first wrong password. It doubles with each further one in a row.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest pause. Shorter than the usual timeout of clients.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// The longest pause for other hosts behind the same proxy.
const PEER_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Where a password comes from, and which user it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PasswordAttempt {
    host: Source,
    /// A hash of the user's name, because the name can be long and need not exist. `None` for a new
    /// password that is only hashed, because it cannot be wrong.
    user: Option<u64>,
}

impl PasswordAttempt {
    pub(super) fn new(source: Source, user: Option<&str>) -> PasswordAttempt {
        PasswordAttempt {
            // All IPv6 addresses in one /64 network count as one host.
            host: source.normalized(),
            user: user.map(hash_user_name),
        }
    }

    /// This attempt, attributed to the connection's peer instead of the client that it names.
    fn attributed_to_peer(mut self) -> PasswordAttempt {
        // `client` is the address from `X-Forwarded-For`.
        self.host.client = None;
        self
    }
}

fn hash_user_name(user: &str) -> u64 {
    // Truncates the hash to its first 8 bytes.
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(user.as_bytes()).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// A waiting attempt, with the turns in which its peer and its host were last served. The attempt
/// with the lowest turns is served first.
#[derive(Debug)]
struct QueuedAttempt<J> {
    attempt: PasswordAttempt,
    last_peer_turn: u64,
    last_host_turn: u64,
    job: J,
}

#[derive(Debug, Default)]
struct FailureRecord {
    consecutive: u32,
    /// The end of the pause after the last failure.
    paused_until: Option<Instant>,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextAction<J> {
    /// Serve this attempt.
    Serve(PasswordAttempt, J),
    /// Wait: all attempts in the queue are paused until then.
    WaitUntil(Instant),
    /// The queue is empty.
    Idle,
}

/// The waiting attempts, each with a job `J`, and the recent failures that delay them.
#[derive(Debug)]
pub(super) struct PasswordQueue<J> {
    /// In order of arrival.
    waiting: Vec<QueuedAttempt<J>>,
    /// The number of attempts served so far.
    turn: u64,
    failures: HashMap<PasswordAttempt, FailureRecord>,
}

impl<J> Default for PasswordQueue<J> {
    fn default() -> PasswordQueue<J> {
        PasswordQueue {
            waiting: Vec::new(),
            turn: 0,
            failures: HashMap::new(),
        }
    }
}

impl<J> PasswordQueue<J> {
    /// Adds an attempt to the queue. If the queue is full, returns the job that is dropped.
    pub(super) fn push(&mut self, attempt: PasswordAttempt, job: J) -> Option<J> {
        // Hosts that are new in the queue come after those that are already waiting.
        let last_peer_turn = self
            .waiting
            .iter()
            .find(|other| other.attempt.host.peer == attempt.host.peer)
            .map_or(self.turn, |other| other.last_peer_turn);
        let last_host_turn = self
            .waiting
            .iter()
            .find(|other| other.attempt.host == attempt.host)
            .map_or(self.turn, |other| other.last_host_turn);

        self.waiting.push(QueuedAttempt {
            attempt,
            last_peer_turn,
            last_host_turn,
            job,
        });
        if self.waiting.len() <= WAITING_MAX {
            return None;
        }

        let index = self.eviction_index();
        Some(self.waiting.remove(index).job)
    }

    /// The index of the attempt to drop. It chooses the peer with the most waiting attempts, then
    /// that peer's host with the most, and then that host's oldest attempt.
    fn eviction_index(&self) -> usize {
        let mut peer_counts = HashMap::new();
        let mut host_counts = HashMap::new();
        for QueuedAttempt { attempt, .. } in &self.waiting {
            *peer_counts.entry(attempt.host.peer).or_insert(0) += 1;
            *host_counts.entry(attempt.host).or_insert(0) += 1;
        }

        // `max_by_key` returns the last of equal items, which in reverse is the oldest.
        let entries = self.waiting.iter().enumerate().rev();
        let busiest = entries.max_by_key(|(_, QueuedAttempt { attempt, .. })| {
            (peer_counts[&attempt.host.peer], host_counts[&attempt.host])
        });
        busiest.map_or(0, |(index, _)| index)
    }

    /// The end of the pause that applies to an attempt; `None` if it can be served now.
    fn pause_end(&self, attempt: PasswordAttempt, now: Instant) -> Option<Instant> {
        let paused_until = |attempt: PasswordAttempt| self.failures.get(&attempt)?.paused_until;
        let latest = paused_until(attempt).max(paused_until(attempt.attributed_to_peer()));
        latest.filter(|end| *end > now)
    }

    /// Removes the next attempt from the queue and returns it.
    pub(super) fn next(&mut self, now: Instant) -> NextAction<J> {
        let pause = |queued: &QueuedAttempt<J>| self.pause_end(queued.attempt, now);

        // Choose the host whose turn it is, and then its newest attempt.
        let entries = self.waiting.iter().enumerate();
        let mut ready = entries.filter(|(_, waiting)| pause(waiting).is_none());
        let next = ready
            .clone()
            .min_by_key(|(_, waiting)| (waiting.last_peer_turn, waiting.last_host_turn));
        let newest = next.and_then(|(_, next)| {
            ready.rfind(|(_, queued)| queued.attempt.host == next.attempt.host)
        });
        let Some((index, _)) = newest else {
            return self
                .waiting
                .iter()
                .filter_map(pause)
                .min()
                .map_or(NextAction::Idle, NextAction::WaitUntil);
        };

        let QueuedAttempt { attempt, job, .. } = self.waiting.remove(index);
        self.turn += 1;
        for other in &mut self.waiting {
            if other.attempt.host.peer == attempt.host.peer {
                other.last_peer_turn = self.turn;
            }
            if other.attempt.host == attempt.host {
                other.last_host_turn = self.turn;
            }
        }
        NextAction::Serve(attempt, job)
    }

    /// Records whether the password of an attempt was correct.
    pub(super) fn record_result(
        &mut self,
        attempt: PasswordAttempt,
        is_correct: bool,
        now: Instant,
    ) {
        if is_correct {
            self.failures.remove(&attempt);
            return;
        }

        self.record_failure(attempt, PAUSE_MAX, now);
        if attempt.host.client.is_some() {
            self.record_failure(attempt.attributed_to_peer(), PEER_PAUSE_MAX, now);
        }
    }

    /// Starts a pause that doubles with each consecutive failure, up to `pause_max`. A full table
    /// first drops its expired records, and then its oldest one.
    fn record_failure(&mut self, attempt: PasswordAttempt, pause_max: Duration, now: Instant) {
        let is_expired = |failures: &FailureRecord| {
            failures
                .paused_until
                .is_none_or(|until| until + FAILURE_RETENTION < now)
        };
        if self.failures.len() >= FAILURES_MAX {
            self.failures.retain(|_, failures| !is_expired(failures));
        }
        if self.failures.len() >= FAILURES_MAX {
            let oldest = self
                .failures
                .iter()
                .min_by_key(|(_, failures)| failures.paused_until);
            if let Some((&oldest, _)) = oldest {
                self.failures.remove(&oldest);
            }
        }

        let failures = self.failures.entry(attempt).or_default();
        if is_expired(failures) {
            failures.consecutive = 0;
        }
        let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(failures.consecutive));
        failures.consecutive = failures.consecutive.saturating_add(1);
        failures.paused_until = failures.paused_until.max(Some(now + pause.min(pause_max)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use proptest::prelude::*;

    use super::*;

    const CORRECT_PASSWORD: bool = true;
    const WRONG_PASSWORD: bool = false;

    /// The arguments are the last bytes of the peer's address and of the claimed client address.
    fn source(peer: u8, client: Option<u8>) -> Source {
        let address = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        Source {
            peer: Some(address(peer)),
            client: client.map(address),
        }
    }

    fn attempt_from(peer: u8) -> PasswordAttempt {
        PasswordAttempt::new(source(peer, None), Some("root"))
    }

    fn drain_ready(queue: &mut PasswordQueue<&'static str>, now: Instant) -> Vec<&'static str> {
        let mut jobs = Vec::new();
        while let NextAction::Serve(_, job) = queue.next(now) {
            jobs.push(job);
        }
        jobs
    }

    #[test]
    fn a_client_with_many_attempts_only_delays_itself() {
        let now = Instant::now();
        let mut queue = PasswordQueue::default();
        for _ in 0..3 {
            queue.push(attempt_from(1), "guess");
        }
        queue.push(attempt_from(2), "alice");
        queue.push(attempt_from(3), "bob");

        assert_eq!(
            drain_ready(&mut queue, now),
            ["guess", "alice", "bob", "guess", "guess"]
        );
    }

    #[test]
    fn claiming_to_be_many_hosts_gains_nothing() {
        let now = Instant::now();
        let mut queue = PasswordQueue::default();
        for claimed in 1..=3 {
            queue.push(
                PasswordAttempt::new(source(1, Some(claimed)), Some("root")),
                "guess",
            );
        }
        queue.push(attempt_from(2), "alice");

        assert_eq!(
            drain_ready(&mut queue, now),
            ["guess", "alice", "guess", "guess"]
        );

        // Behind a proxy, a client with many attempts does not delay the others.
        for _ in 0..3 {
            queue.push(
                PasswordAttempt::new(source(9, Some(1)), Some("root")),
                "guess",
            );
        }
        queue.push(
            PasswordAttempt::new(source(9, Some(2)), Some("root")),
            "bob",
        );
        assert_eq!(
            drain_ready(&mut queue, now),
            ["guess", "bob", "guess", "guess"]
        );
    }

    #[test]
    fn a_wrong_password_only_delays_that_host_and_that_user() {
        let now = Instant::now();
        let mut queue = PasswordQueue::default();
        let mut pauses_ms = Vec::new();
        let mut time = now;

        for _ in 0..8 {
            queue.record_result(attempt_from(1), WRONG_PASSWORD, time);
            queue.push(attempt_from(1), "guess");
            let NextAction::WaitUntil(until) = queue.next(time) else {
                panic!("no pause");
            };
            pauses_ms.push((until - time).as_millis());
            time = until;
            assert_eq!(drain_ready(&mut queue, time), ["guess"]);
        }
        assert_eq!(pauses_ms, [50, 100, 200, 400, 800, 1600, 3000, 3000]);

        queue.record_result(attempt_from(1), WRONG_PASSWORD, time);
        queue.push(attempt_from(1), "guess");
        queue.push(attempt_from(2), "from elsewhere");
        queue.push(
            PasswordAttempt::new(source(1, None), Some("alice")),
            "another user",
        );
        assert_eq!(
            drain_ready(&mut queue, time),
            ["from elsewhere", "another user"]
        );

        // The correct password ends the pause.
        queue.record_result(attempt_from(1), CORRECT_PASSWORD, time);
        assert_eq!(drain_ready(&mut queue, time), ["guess"]);
        assert_eq!(queue.next(time), NextAction::Idle);
    }

    #[test]
    fn claiming_to_be_a_proxy_does_not_avoid_the_pause() {
        let mut time = Instant::now();
        let mut queue = PasswordQueue::default();
        let proxied_attempt = |client| PasswordAttempt::new(source(1, Some(client)), Some("root"));
        for client in 0..5 {
            queue.record_result(proxied_attempt(client), WRONG_PASSWORD, time);
            time += PEER_PAUSE_MAX;
        }

        queue.record_result(proxied_attempt(5), WRONG_PASSWORD, time);
        queue.push(proxied_attempt(6), "guess");
        assert_eq!(
            queue.next(time),
            NextAction::WaitUntil(time + PEER_PAUSE_MAX)
        );

        queue.push(attempt_from(2), "from elsewhere");
        assert_eq!(drain_ready(&mut queue, time), ["from elsewhere"]);
        assert_eq!(drain_ready(&mut queue, time + PEER_PAUSE_MAX), ["guess"]);
    }

    #[test]
    fn user_sharing_an_address_with_an_attacker_waits_for_one_pause() {
        let now = Instant::now();
        let mut queue = PasswordQueue::default();
        for _ in 0..10 {
            queue.record_result(attempt_from(1), WRONG_PASSWORD, now);
        }
        for _ in 0..2 * WAITING_MAX {
            queue.push(attempt_from(1), "guess");
        }
        queue.push(attempt_from(1), "root");

        assert_eq!(queue.next(now), NextAction::WaitUntil(now + PAUSE_MAX));
        assert_eq!(
            queue.next(now + PAUSE_MAX),
            NextAction::Serve(attempt_from(1), "root")
        );
    }

    #[test]
    fn failure_records_expire_and_are_bounded() {
        let now = Instant::now();
        let mut queue = PasswordQueue::<()>::default();
        for _ in 0..20 {
            queue.record_result(attempt_from(1), WRONG_PASSWORD, now);
        }

        let later = now + PAUSE_MAX + FAILURE_RETENTION + Duration::from_millis(1);
        queue.record_result(attempt_from(1), WRONG_PASSWORD, later);
        assert_eq!(
            queue.failures[&attempt_from(1)].paused_until,
            Some(later + PAUSE_MIN)
        );

        for name in 0..2 * FAILURES_MAX {
            queue.record_result(
                PasswordAttempt::new(source(1, None), Some(&name.to_string())),
                WRONG_PASSWORD,
                later,
            );
        }
        assert_eq!(queue.failures.len(), FAILURES_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        /// No matter how many attempts a few hosts make, a host with a single one waits for at most
        /// one turn of each other host, and is never dropped.
        #[test]
        fn no_client_is_starved(other_attempts in proptest::collection::vec((1_u8..6, proptest::option::of(0_u8..9)), 0..1300)) {
            let now = Instant::now();
            let mut queue = PasswordQueue::default();
            for (peer, client) in other_attempts {
                queue.push(PasswordAttempt::new(source(peer, client), Some("root")), "guess");
                prop_assert!(queue.waiting.len() <= WAITING_MAX);
            }

            let evicted = queue.push(attempt_from(100), "alice");
            prop_assert_ne!(evicted, Some("alice"));
            let before = drain_ready(&mut queue, now).into_iter().position(|job| job == "alice");
            prop_assert!(before.is_some_and(|before| before <= 5), "{before:?}");
        }
    }
}
