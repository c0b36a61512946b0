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
const MEMORY: Duration = Duration::from_secs(600);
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
        let hash = |user: &str| {
            let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(user.as_bytes()).as_bytes();
            u64::from_le_bytes([a, b, c, d, e, f, g, h])
        };
        PasswordAttempt {
            host: source.host(),
            user: user.map(hash),
        }
    }

    /// This attempt, attributed to the connection's peer instead of the client that it names.
    fn of_peer(mut self) -> PasswordAttempt {
        self.host.client = None;
        self
    }
}

/// A waiting attempt, with the last turns of its peer and of its host. The lowest comes first.
#[derive(Debug)]
struct QueuedAttempt<J> {
    attempt: PasswordAttempt,
    last_turns: (u64, u64),
    job: J,
}

#[derive(Debug, Default)]
struct Failures {
    in_a_row: u32,
    /// The end of the pause after the last failure.
    until: Option<Instant>,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<J> {
    /// Serve this attempt.
    Now(PasswordAttempt, J),
    /// Wait: all attempts in the queue are paused until then.
    At(Instant),
    /// The queue is empty.
    Idle,
}

/// The queue.
#[derive(Debug)]
pub(super) struct PasswordQueue<J> {
    /// In order of arrival.
    waiting: Vec<QueuedAttempt<J>>,
    turn: u64,
    failures: HashMap<PasswordAttempt, Failures>,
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
    /// Whether the queue is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds an attempt to the queue. If the queue is full, returns the job that is dropped.
    pub(super) fn push(&mut self, attempt: PasswordAttempt, job: J) -> Option<J> {
        let last_turn = |of: fn(&QueuedAttempt<J>) -> u64, is_same: &dyn Fn(&Source) -> bool| {
            let same = self
                .waiting
                .iter()
                .find(|other| is_same(&other.attempt.host));
            // Hosts that are new in the queue come after those that are already waiting.
            same.map_or(self.turn, of)
        };
        let last_turns = (
            last_turn(|other| other.last_turns.0, &|host| {
                host.peer == attempt.host.peer
            }),
            last_turn(|other| other.last_turns.1, &|host| *host == attempt.host),
        );
        self.waiting.push(QueuedAttempt {
            attempt,
            last_turns,
            job,
        });
        (self.waiting.len() > WAITING_MAX).then(|| self.waiting.remove(self.oldest_of_most()).job)
    }

    /// The index of the oldest attempt of the host with the most attempts, of the peer with the
    /// most.
    fn oldest_of_most(&self) -> usize {
        let mut of_peer = HashMap::new();
        let mut of_host = HashMap::new();
        for QueuedAttempt { attempt, .. } in &self.waiting {
            *of_peer.entry(attempt.host.peer).or_insert(0) += 1;
            *of_host.entry(attempt.host).or_insert(0) += 1;
        }
        let places = self.waiting.iter().enumerate().rev();
        let most = places.max_by_key(|(_, QueuedAttempt { attempt, .. })| {
            (of_peer[&attempt.host.peer], of_host[&attempt.host])
        });
        most.map_or(0, |(place, _)| place)
    }

    /// Removes the next attempt from the queue and returns it.
    pub(super) fn next(&mut self, now: Instant) -> Next<J> {
        let until = |attempt: PasswordAttempt| self.failures.get(&attempt)?.until;
        let pause = |QueuedAttempt { attempt, .. }: &QueuedAttempt<J>| {
            let longest = until(*attempt).max(until(attempt.of_peer()));
            longest.filter(|until| *until > now)
        };
        let places = self.waiting.iter().enumerate();
        let mut ready = places.filter(|(_, waiting)| pause(waiting).is_none());
        let next = ready.clone().min_by_key(|(_, waiting)| waiting.last_turns);
        let newest =
            next.and_then(|(_, next)| ready.rfind(|(_, it)| it.attempt.host == next.attempt.host));
        let Some((place, _)) = newest else {
            return self
                .waiting
                .iter()
                .filter_map(pause)
                .min()
                .map_or(Next::Idle, Next::At);
        };
        let QueuedAttempt { attempt, job, .. } = self.waiting.remove(place);
        self.turn += 1;
        for other in &mut self.waiting {
            if other.attempt.host.peer == attempt.host.peer {
                other.last_turns.0 = self.turn;
            }
            if other.attempt.host == attempt.host {
                other.last_turns.1 = self.turn;
            }
        }
        Next::Now(attempt, job)
    }

    /// Records whether the password of an attempt was correct.
    pub(super) fn judged(&mut self, attempt: PasswordAttempt, is_right: bool, now: Instant) {
        if is_right {
            self.failures.remove(&attempt);
            return;
        }
        self.failed(attempt, PAUSE_MAX, now);
        if attempt.host.client.is_some() {
            self.failed(attempt.of_peer(), PEER_PAUSE_MAX, now);
        }
    }

    fn failed(&mut self, attempt: PasswordAttempt, pause_max: Duration, now: Instant) {
        let is_over = |failures: &Failures| failures.until.is_none_or(|until| until + MEMORY < now);
        if self.failures.len() >= FAILURES_MAX {
            self.failures.retain(|_, failures| !is_over(failures));
        }
        if self.failures.len() >= FAILURES_MAX {
            let oldest = self
                .failures
                .iter()
                .min_by_key(|(_, failures)| failures.until);
            let oldest = oldest.map(|(attempt, _)| *attempt);
            oldest.and_then(|oldest| self.failures.remove(&oldest));
        }
        let failures = self.failures.entry(attempt).or_default();
        if is_over(failures) {
            failures.in_a_row = 0;
        }
        let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(failures.in_a_row));
        failures.in_a_row = failures.in_a_row.saturating_add(1);
        failures.until = failures.until.max(Some(now + pause.min(pause_max)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use proptest::prelude::*;

    use super::*;

    fn source(peer: u8, client: Option<u8>) -> Source {
        let address = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        Source {
            peer: Some(address(peer)),
            client: client.map(address),
        }
    }

    fn of(peer: u8) -> PasswordAttempt {
        PasswordAttempt::new(source(peer, None), Some("root"))
    }

    fn served(turns: &mut PasswordQueue<&'static str>, now: Instant) -> Vec<&'static str> {
        let next = || match turns.next(now) {
            Next::Now(_, job) => Some(job),
            Next::At(_) | Next::Idle => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_client_with_many_attempts_only_delays_itself() {
        let now = Instant::now();
        let mut turns = PasswordQueue::default();
        for _ in 0..3 {
            turns.push(of(1), "guess");
        }
        turns.push(of(2), "alice");
        turns.push(of(3), "bob");
        assert_eq!(
            served(&mut turns, now),
            ["guess", "alice", "bob", "guess", "guess"]
        );
    }

    #[test]
    fn claiming_to_be_many_hosts_gains_nothing() {
        let now = Instant::now();
        let mut turns = PasswordQueue::default();
        for claimed in 1..=3 {
            turns.push(
                PasswordAttempt::new(source(1, Some(claimed)), Some("root")),
                "guess",
            );
        }
        turns.push(of(2), "alice");
        assert_eq!(
            served(&mut turns, now),
            ["guess", "alice", "guess", "guess"]
        );
        // Behind a proxy, a client with many attempts does not delay the others.
        for _ in 0..3 {
            turns.push(
                PasswordAttempt::new(source(9, Some(1)), Some("root")),
                "guess",
            );
        }
        turns.push(
            PasswordAttempt::new(source(9, Some(2)), Some("root")),
            "bob",
        );
        assert_eq!(served(&mut turns, now), ["guess", "bob", "guess", "guess"]);
    }

    #[test]
    fn a_wrong_password_only_delays_that_host_and_that_user() {
        let now = Instant::now();
        let mut turns = PasswordQueue::default();
        let mut pauses_ms = Vec::new();
        let mut at = now;
        for _ in 0..8 {
            turns.judged(of(1), false, at);
            turns.push(of(1), "guess");
            let Next::At(until) = turns.next(at) else {
                panic!("no pause");
            };
            pauses_ms.push((until - at).as_millis());
            at = until;
            assert_eq!(served(&mut turns, at), ["guess"]);
        }
        assert_eq!(pauses_ms, [50, 100, 200, 400, 800, 1600, 3000, 3000]);

        turns.judged(of(1), false, at);
        turns.push(of(1), "guess");
        turns.push(of(2), "from elsewhere");
        turns.push(
            PasswordAttempt::new(source(1, None), Some("alice")),
            "another user",
        );
        assert_eq!(served(&mut turns, at), ["from elsewhere", "another user"]);
        // The correct password ends the pause.
        turns.judged(of(1), true, at);
        assert_eq!(served(&mut turns, at), ["guess"]);
        assert_eq!(turns.next(at), Next::Idle);
    }

    #[test]
    fn claiming_to_be_a_proxy_does_not_avoid_the_pause() {
        let mut at = Instant::now();
        let mut turns = PasswordQueue::default();
        let behind = |client| PasswordAttempt::new(source(1, Some(client)), Some("root"));
        for client in 0..5 {
            turns.judged(behind(client), false, at);
            at += PEER_PAUSE_MAX;
        }
        turns.judged(behind(5), false, at);
        turns.push(behind(6), "guess");
        assert_eq!(turns.next(at), Next::At(at + PEER_PAUSE_MAX));
        turns.push(of(2), "from elsewhere");
        assert_eq!(served(&mut turns, at), ["from elsewhere"]);
        assert_eq!(served(&mut turns, at + PEER_PAUSE_MAX), ["guess"]);
    }

    #[test]
    fn who_shares_an_address_with_an_attacker_waits_for_one_pause() {
        let now = Instant::now();
        let mut turns = PasswordQueue::default();
        for _ in 0..10 {
            turns.judged(of(1), false, now);
        }
        for _ in 0..2 * WAITING_MAX {
            turns.push(of(1), "guess");
        }
        turns.push(of(1), "root");
        assert_eq!(turns.next(now), Next::At(now + PAUSE_MAX));
        assert_eq!(turns.next(now + PAUSE_MAX), Next::Now(of(1), "root"));
    }

    #[test]
    fn failures_are_forgotten() {
        let now = Instant::now();
        let mut turns = PasswordQueue::<()>::default();
        for _ in 0..20 {
            turns.judged(of(1), false, now);
        }
        let later = now + PAUSE_MAX + MEMORY + Duration::from_millis(1);
        turns.judged(of(1), false, later);
        assert_eq!(turns.failures[&of(1)].until, Some(later + PAUSE_MIN));
        for name in 0..2 * FAILURES_MAX {
            turns.judged(
                PasswordAttempt::new(source(1, None), Some(&name.to_string())),
                false,
                later,
            );
        }
        assert_eq!(turns.failures.len(), FAILURES_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        /// No matter how many attempts a few hosts make, a host with a single one waits for at most
        /// one turn of each other host, and is never dropped.
        #[test]
        fn no_client_is_starved(crowd in proptest::collection::vec((1_u8..6, proptest::option::of(0_u8..9)), 0..1300)) {
            let now = Instant::now();
            let mut turns = PasswordQueue::default();
            for (peer, client) in crowd {
                turns.push(PasswordAttempt::new(source(peer, client), Some("root")), "guess");
                prop_assert!(turns.waiting.len() <= WAITING_MAX);
            }
            let left = turns.push(of(100), "alice");
            prop_assert_ne!(left, Some("alice"));
            let before = served(&mut turns, now).into_iter().position(|job| job == "alice");
            prop_assert!(before.is_some_and(|before| before <= 5), "{before:?}");
        }
    }
}
