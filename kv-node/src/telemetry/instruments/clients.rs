//! Counts requests by user, address and key prefix, in bounded memory.

use std::{collections::HashMap, time::Duration};

use kv_proto::usage::{Rate, Usage};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::keys::prefix;

/// Names that are counted for each of the three. When there are more, the lighter half is
/// forgotten.
const NAMES_MAX: usize = 1000;
/// Longer names are cut off.
const NAME_BYTES_MAX: usize = 128;
/// Names that a member reports. More than are shown, because the members' counts are added up.
const REPORTED: usize = 32;
/// Requests are counted for at least this long. Several nodes may ask, each once a second.
const WINDOW_MIN: Duration = Duration::from_millis(900);

/// Who has sent requests to this node lately.
#[derive(Default)]
pub(crate) struct BusyClients(Mutex<Window>);

#[derive(Default)]
struct Window {
    began: Option<Instant>,
    /// Users, addresses and prefixes.
    counts: [Counts; 3],
    previous: Usage,
}

/// Reads and writes by name.
#[derive(Default)]
struct Counts(HashMap<Vec<u8>, [u64; 2]>);

impl Counts {
    fn add(&mut self, name: &[u8], is_write: bool) {
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        if let Some(counts) = self.0.get_mut(name) {
            return counts[usize::from(is_write)] += 1;
        }
        if self.0.len() == NAMES_MAX {
            self.0 = self.take(NAMES_MAX / 2).collect();
        }
        self.0
            .insert(name.to_vec(), [u64::from(!is_write), u64::from(is_write)]);
    }

    /// Removes all names, and returns the heaviest.
    fn take(&mut self, most: usize) -> impl Iterator<Item = (Vec<u8>, [u64; 2])> + use<> {
        let mut all: Vec<_> = self.0.drain().collect();
        all.sort_unstable_by(|(a, more), (b, fewer)| {
            (fewer[0] + fewer[1], a).cmp(&(more[0] + more[1], b))
        });
        all.into_iter().take(most)
    }

    fn rates(&mut self, counted_for: Duration) -> Vec<Rate> {
        let rate = |(name, counts): (Vec<u8>, [u64; 2])| {
            let mut rate = Rate::default();
            rate.name = String::from_utf8_lossy(&name).into_owned();
            [rate.reads_per_s, rate.writes_per_s] =
                counts.map(|count| count as f64 / counted_for.as_secs_f64());
            rate
        };
        self.take(REPORTED).map(rate).collect()
    }
}

impl BusyClients {
    /// Counts a request, and its first key if it has one.
    pub(crate) fn count(&self, user: &str, address: &str, key: Option<&[u8]>, is_write: bool) {
        let names = [
            Some(user.as_bytes()),
            Some(address.as_bytes()),
            key.map(prefix),
        ];
        for (counts, name) in self.0.lock().counts.iter_mut().zip(names) {
            if let Some(name) = name {
                counts.add(name, is_write);
            }
        }
    }

    /// Forgets everything, because counting is about to pause.
    pub(super) fn reset(&self) {
        *self.0.lock() = Window::default();
    }

    /// The rates of the last complete window. The first call begins one.
    pub(crate) fn usage(&self, now: Instant) -> Usage {
        let mut window = self.0.lock();
        let counted_for = now - *window.began.get_or_insert(now);
        if counted_for >= WINDOW_MIN {
            let Window {
                began,
                counts,
                previous,
            } = &mut *window;
            [previous.users, previous.addresses, previous.prefixes] =
                counts.each_mut().map(|counts| counts.rates(counted_for));
            *began = Some(now);
        }
        window.previous.clone()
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
        for light in 0..50_000 {
            clients.count("", &format!("10.0.{light}"), None, false);
            if light >= 5_000 && light % 100 == 0 {
                clients.count("ada", "10.9.9.9", Some(b"shop/orders/7"), true);
            }
            assert!(clients.0.lock().counts[1].0.len() <= NAMES_MAX);
        }
        assert_eq!(clients.usage(start + WINDOW_MIN / 2), Usage::default());
        let usage = clients.usage(start + Duration::from_secs(2));
        let shown = |rate: &Rate| (rate.name.clone(), rate.reads_per_s, rate.writes_per_s);
        assert_eq!(shown(&usage.addresses[0]), ("10.9.9.9".into(), 0.0, 225.0));
        assert_eq!(
            shown(&usage.prefixes[0]),
            ("shop/orders/".into(), 0.0, 225.0)
        );
        let users: Vec<_> = usage.users.iter().map(shown).collect();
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
