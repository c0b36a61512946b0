//! Remembers and logs the clients that have recently presented a certificate close to its expiry.
//!
//! Only handshakes count. An open connection still shows the old certificate after a renewal.

use std::{collections::BTreeMap, net::IpAddr, sync::Mutex};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{sync, validity::renewal_notice_s};

/// How many clients a listener remembers. Further ones are not reported until there is room.
const EXPIRING_CLIENTS_MAX: usize = 256;
/// How long a client is reported after its handshake, and the interval between its log lines.
const RETENTION_S: i64 = 60 * 60;
const SUBJECT_CHARS_MAX: usize = 200;

/// Identifies a client. It includes the address, because the instances of a program share a
/// subject, but their certificates are renewed one at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ClientKey {
    subject: String,
    address: IpAddr,
}

/// All times are in seconds since 1970.
struct LastHandshake {
    /// When the client's certificate expires.
    not_after: i64,
    seen_at_s: i64,
    logged_at_s: i64,
}

/// The clients of one listener whose certificates are overdue for renewal.
#[derive(Default)]
pub(crate) struct ExpiringClients(Mutex<BTreeMap<ClientKey, LastHandshake>>);

impl ExpiringClients {
    /// Records a certificate that a handshake has verified, and logs a warning if one is due.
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

        let is_warning_due = self.record_handshake(
            &client,
            dates.not_before.timestamp(),
            dates.not_after.timestamp(),
            now_s,
        );
        if is_warning_due {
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
    fn record_handshake(
        &self,
        client: &ClientKey,
        not_before: i64,
        not_after: i64,
        now_s: i64,
    ) -> bool {
        let mut clients = sync::lock(&self.0);
        // The notice period is how long before its expiry a certificate should be renewed.
        if not_after - now_s > renewal_notice_s(not_before, not_after) {
            clients.remove(client);
            return false;
        }

        clients.retain(|_, handshake| is_recent(handshake.seen_at_s, now_s));
        if clients.len() >= EXPIRING_CLIENTS_MAX && !clients.contains_key(client) {
            return false;
        }

        let recent_warning_at_s = clients
            .get(client)
            .map(|handshake| handshake.logged_at_s)
            .filter(|&at_s| is_recent(at_s, now_s));
        let handshake = LastHandshake {
            not_after,
            seen_at_s: now_s,
            logged_at_s: recent_warning_at_s.unwrap_or(now_s),
        };
        clients.insert(client.clone(), handshake);
        recent_warning_at_s.is_none()
    }

    /// When the first of the certificates expires, among those that are still valid.
    pub(crate) fn next_expiry(&self, now_s: i64) -> Option<i64> {
        let clients = sync::lock(&self.0);
        let recent = clients
            .values()
            .filter(|handshake| is_recent(handshake.seen_at_s, now_s));
        recent
            .map(|handshake| handshake.not_after)
            .filter(|&not_after| not_after >= now_s)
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

    const NOT_BEFORE: i64 = 0;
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

        assert!(clients.record_handshake(&client(0), NOT_BEFORE, NOT_AFTER, NOW));
        assert!(!clients.record_handshake(&client(0), NOT_BEFORE, NOT_AFTER, later - 1));
        assert!(clients.record_handshake(&client(0), NOT_BEFORE, NOT_AFTER, later));
        assert_eq!(clients.next_expiry(later), Some(NOT_AFTER));

        // The client presents a renewed certificate.
        assert!(!clients.record_handshake(&client(0), NOW, NOW + NOT_AFTER, later));
        assert_eq!(clients.next_expiry(later), None);
    }

    #[test]
    fn a_short_lived_certificate_is_reported_only_in_its_last_quarter() {
        let clients = ExpiringClients::default();
        let not_after = 400;
        let is_warning_due_at =
            |now_s| clients.record_handshake(&client(0), NOT_BEFORE, not_after, now_s);

        assert!(!is_warning_due_at(299));
        assert!(is_warning_due_at(300));
    }

    #[test]
    fn the_table_is_bounded_and_forgets_clients_that_are_gone() {
        let clients = ExpiringClients::default();
        for number in 0..=EXPIRING_CLIENTS_MAX {
            assert_eq!(
                clients.record_handshake(&client(number), NOT_BEFORE, NOT_AFTER, NOW),
                number < EXPIRING_CLIENTS_MAX
            );
        }

        let later = NOW + RETENTION_S;
        assert_eq!(clients.next_expiry(later), None);
        assert!(clients.record_handshake(
            &client(EXPIRING_CLIENTS_MAX),
            NOT_BEFORE,
            NOT_AFTER,
            later
        ));
    }
}
