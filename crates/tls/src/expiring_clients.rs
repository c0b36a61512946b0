//! Remembers and logs the clients that have recently presented a certificate close to its expiry.
//!
//! Only handshakes count. An open connection still shows the old certificate after a renewal.

use std::{collections::BTreeMap, net::IpAddr};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::validity::renewal_notice_s;

/// Clients that a listener remembers. Further ones are not reported until there is room.
const EXPIRING_CLIENTS_MAX: usize = 256;
/// How long a client is reported after its handshake, and the interval between its log lines.
const RETENTION_S: i64 = 60 * 60;
const SUBJECT_CHARS_MAX: usize = 200;

/// Includes the address, because the instances of a program are renewed one by one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ClientKey {
    subject: String,
    address: IpAddr,
}

struct LastHandshake {
    not_after: i64,
    seen_at_s: i64,
    logged_at_s: i64,
}

/// The clients of one listener whose certificates are overdue for renewal.
#[derive(Default)]
pub(crate) struct ExpiringClients(Mutex<BTreeMap<ClientKey, LastHandshake>>);

impl ExpiringClients {
    /// Takes note of a certificate that a handshake has verified.
    pub(crate) fn observe(&self, certificate: &CertificateDer<'_>, address: IpAddr, now_s: i64) {
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
            return;
        };
        let subject = parsed
            .subject()
            .to_string()
            .chars()
            .take(SUBJECT_CHARS_MAX)
            .collect();
        let client = ClientKey { subject, address };
        let dates = parsed.validity();

        if self.record(
            &client,
            dates.not_before.timestamp(),
            dates.not_after.timestamp(),
            now_s,
        ) {
            tracing::warn!(
                client = %address,
                subject = ?client.subject,
                "a client's certificate expires on {}: renew it",
                dates.not_after
            );
        }
    }

    /// Remembers a client whose certificate is overdue for renewal, or forgets one that has renewed
    /// it. Returns whether a warning is due.
    fn record(&self, client: &ClientKey, not_before: i64, not_after: i64, now_s: i64) -> bool {
        let mut clients = self.0.lock();
        // The notice period is how long before its expiry a certificate should be renewed.
        if not_after - now_s > renewal_notice_s(not_before, not_after) {
            clients.remove(client);
            return false;
        }

        clients.retain(|_, handshake| is_recent(handshake.seen_at_s, now_s));
        if clients.len() >= EXPIRING_CLIENTS_MAX && !clients.contains_key(client) {
            return false;
        }

        let logged_at_s = clients.get(client).map(|handshake| handshake.logged_at_s);
        let logged_at_s = logged_at_s.filter(|&at_s| is_recent(at_s, now_s));
        let handshake = LastHandshake {
            not_after,
            seen_at_s: now_s,
            logged_at_s: logged_at_s.unwrap_or(now_s),
        };
        clients.insert(client.clone(), handshake);
        logged_at_s.is_none()
    }

    /// When the first of the certificates expires, among those that are still valid.
    pub(crate) fn next_expiry(&self, now_s: i64) -> Option<i64> {
        let clients = self.0.lock();
        let recent = clients
            .values()
            .filter(|handshake| is_recent(handshake.seen_at_s, now_s));
        recent
            .map(|handshake| handshake.not_after)
            .filter(|&end| end >= now_s)
            .min()
    }
}

/// Whether a time is within `RETENTION_S` of now. It may be in the future, because the clock can be
/// set back.
fn is_recent(at_s: i64, now_s: i64) -> bool {
    (now_s - at_s).abs() < RETENTION_S
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validity::DAY_S;

    const NOT_AFTER: i64 = 365 * DAY_S;
    const NOW: i64 = NOT_AFTER - DAY_S;

    fn client(number: usize) -> ClientKey {
        ClientKey {
            subject: format!("CN={number}"),
            address: [127, 0, 0, 1].into(),
        }
    }

    #[test]
    fn a_client_is_logged_hourly_and_reported_until_its_renewal() {
        let clients = ExpiringClients::default();
        let later = NOW + RETENTION_S;

        assert!(clients.record(&client(0), 0, NOT_AFTER, NOW));
        assert!(!clients.record(&client(0), 0, NOT_AFTER, later - 1));
        assert!(clients.record(&client(0), 0, NOT_AFTER, later));
        assert_eq!(clients.next_expiry(later), Some(NOT_AFTER));

        assert!(!clients.record(&client(0), NOW, NOW + NOT_AFTER, later));
        assert_eq!(clients.next_expiry(later), None);
    }

    #[test]
    fn a_short_lived_certificate_is_reported_only_in_its_last_quarter() {
        let clients = ExpiringClients::default();

        assert!(!clients.record(&client(0), 0, 400, 299));
        assert!(clients.record(&client(0), 0, 400, 300));
    }

    #[test]
    fn the_table_is_bounded_and_forgets_clients_that_are_gone() {
        let clients = ExpiringClients::default();
        for number in 0..=EXPIRING_CLIENTS_MAX {
            assert_eq!(
                clients.record(&client(number), 0, NOT_AFTER, NOW),
                number < EXPIRING_CLIENTS_MAX
            );
        }

        let later = NOW + RETENTION_S;
        assert_eq!(clients.next_expiry(later), None);
        assert!(clients.record(&client(EXPIRING_CLIENTS_MAX), 0, NOT_AFTER, later));
    }
}
