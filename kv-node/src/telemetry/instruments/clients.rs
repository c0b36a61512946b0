//! Counts requests by user, address and key prefix, in bounded memory.

use std::{collections::HashMap, time::Duration};

use kv_proto::usage::{Rate, Usage};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::keys::key_prefix;

/// Maximum number of users, of addresses and of prefixes that are counted. When there are more, the
/// half with the fewest requests is dropped.
const NAMES_MAX: usize = 1000;
/// Longer names are cut off.
const NAME_BYTES_MAX: usize = 128;
/// Number of names that a member reports. It exceeds the number that is displayed, because the
/// counts of all members are added up first.
const REPORTED_NAMES_MAX: usize = 32;
/// Requests are counted for at least this long. Several nodes may ask, each once a second.
const WINDOW_MIN: Duration = Duration::from_millis(900);

/// The recent request rates of this node's clients.
#[derive(Default)]
pub(crate) struct BusyClients(Mutex<CountingWindow>);

#[derive(Default)]
struct CountingWindow {
    /// `None` until `usage` is called for the first time.
    started_at: Option<Instant>,
    /// The counts by user, by address and by key prefix, in this order.
    counts: [CountsByName; 3],
    /// The rates of the last complete window.
    last_rates: Usage,
}

/// Reads and writes by name.
#[derive(Default)]
struct CountsByName(HashMap<Vec<u8>, RequestCounts>);

#[derive(Default)]
struct RequestCounts {
    reads: u64,
    writes: u64,
}

impl RequestCounts {
    fn increment(&mut self, is_write: bool) {
        if is_write {
            self.writes += 1;
        } else {
            self.reads += 1;
        }
    }

    fn total(&self) -> u64 {
        self.reads + self.writes
    }
}

impl CountsByName {
    fn add(&mut self, name: &[u8], is_write: bool) {
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        if let Some(counts) = self.0.get_mut(name) {
            counts.increment(is_write);
            return;
        }

        if self.0.len() == NAMES_MAX {
            self.0 = self.take_busiest(NAMES_MAX / 2).collect();
        }
        self.0.entry(name.to_vec()).or_default().increment(is_write);
    }

    /// Removes all names, and returns the `limit` names with the most requests.
    fn take_busiest(
        &mut self,
        limit: usize,
    ) -> impl Iterator<Item = (Vec<u8>, RequestCounts)> + use<> {
        let mut entries: Vec<_> = self.0.drain().collect();
        entries.sort_unstable_by(|(a_name, a), (b_name, b)| {
            b.total().cmp(&a.total()).then_with(|| a_name.cmp(b_name))
        });
        entries.into_iter().take(limit)
    }

    fn take_rates(&mut self, elapsed: Duration) -> Vec<Rate> {
        self.take_busiest(REPORTED_NAMES_MAX)
            .map(|(name, counts)| {
                let mut rate = Rate::default();
                rate.name = String::from_utf8_lossy(&name).into_owned();
                rate.reads_per_s = counts.reads as f64 / elapsed.as_secs_f64();
                rate.writes_per_s = counts.writes as f64 / elapsed.as_secs_f64();
                rate
            })
            .collect()
    }
}

impl BusyClients {
    /// Counts a request, and its first key if it has one.
    pub(crate) fn record_request(
        &self,
        user: &str,
        address: &str,
        key: Option<&[u8]>,
        is_write: bool,
    ) {
        let names = [
            Some(user.as_bytes()),
            Some(address.as_bytes()),
            key.map(key_prefix),
        ];
        for (counts, name) in self.0.lock().counts.iter_mut().zip(names) {
            if let Some(name) = name {
                counts.add(name, is_write);
            }
        }
    }

    /// Forgets everything, because counting is about to pause.
    pub(super) fn reset(&self) {
        *self.0.lock() = CountingWindow::default();
    }

    /// The rates of the last complete window. Starts a new window at the first call, and when the
    /// current one has lasted `WINDOW_MIN`.
    pub(crate) fn usage(&self, now: Instant) -> Usage {
        let mut window = self.0.lock();
        let elapsed = now - *window.started_at.get_or_insert(now);
        if elapsed >= WINDOW_MIN {
            let CountingWindow {
                started_at,
                counts,
                last_rates,
            } = &mut *window;
            [last_rates.users, last_rates.addresses, last_rates.prefixes] =
                counts.each_mut().map(|counts| counts.take_rates(elapsed));
            *started_at = Some(now);
        }
        window.last_rates.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_client_is_found_among_very_many_light_ones() {
        let clients = BusyClients::default();
        let start = Instant::now();
        clients.usage(start);

        // 50,000 anonymous clients read once each. The heavy client starts when the table is
        // already full, and writes 450 times, which is 225 times per second in a window of 2 s.
        const READ: bool = false;
        const WRITE: bool = true;
        const BY_ADDRESS: usize = 1;
        let no_key = None;
        for number in 0..50_000 {
            clients.record_request("", &format!("10.0.{number}"), no_key, READ);
            if number >= 5_000 && number % 100 == 0 {
                clients.record_request("ada", "10.9.9.9", Some(b"shop/orders/7"), WRITE);
            }
            assert!(clients.0.lock().counts[BY_ADDRESS].0.len() <= NAMES_MAX);
        }

        assert_eq!(clients.usage(start + WINDOW_MIN / 2), Usage::default());
        let usage = clients.usage(start + Duration::from_secs(2));
        let as_tuple = |rate: &Rate| (rate.name.clone(), rate.reads_per_s, rate.writes_per_s);
        assert_eq!(
            as_tuple(&usage.addresses[0]),
            ("10.9.9.9".into(), 0.0, 225.0)
        );
        assert_eq!(
            as_tuple(&usage.prefixes[0]),
            ("shop/orders/".into(), 0.0, 225.0)
        );

        let users: Vec<_> = usage.users.iter().map(as_tuple).collect();
        assert_eq!(
            users,
            [(String::new(), 25_000.0, 0.0), ("ada".into(), 0.0, 225.0)]
        );
        assert_eq!(
            clients.usage(start + Duration::from_secs(2)),
            usage,
            "for another node that asks"
        );
    }
}
