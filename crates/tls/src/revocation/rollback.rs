//! Detects a file of revocation lists that would undo a revocation, such as an old copy.
//!
//! Only a CA's newer list may omit a certificate. CAs do that once a certificate has expired, or
//! when they lift a hold (RFC 5280, 5.2.3 and 5.3.1).

use std::{cmp::Ordering, collections::BTreeSet};

use x509_parser::{num_bigint::BigUint, revocation_list::CertificateRevocationList};

/// One version of a CA's list.
#[derive(Debug)]
pub(super) struct Edition {
    /// The name of the CA.
    pub(super) issuer: String,
    /// The key of the trusted CA that has signed it. `None` for an intermediate CA.
    signer: Option<Vec<u8>>,
    number: Option<BigUint>,
    issued_at_s: i64,
    serials: BTreeSet<BigUint>,
}

impl Edition {
    pub(super) fn new(list: &CertificateRevocationList<'_>, signer: Option<&[u8]>) -> Edition {
        let entries = list.iter_revoked_certificates();
        Edition {
            issuer: list.issuer().to_string(),
            signer: signer.map(<[u8]>::to_vec),
            number: list.crl_number().cloned(),
            issued_at_s: list.last_update().timestamp(),
            serials: entries.map(|entry| entry.serial().clone()).collect(),
        }
    }

    /// Whether a certificate on this list would be accepted again with `lists`, although its CA has
    /// not decided that. `trusted_keys` are those of the CAs that are trusted along with `lists`.
    pub(super) fn is_undone_by(&self, lists: &[&Edition], trusted_keys: &[Vec<u8>]) -> bool {
        let successors: Vec<_> = lists.iter().filter(|it| it.has_ca_of(self)).collect();
        let is_ca_in_use = match &self.signer {
            Some(key) => trusted_keys.contains(key),
            // Nothing but its list shows that an intermediate CA is still in use.
            None => !successors.is_empty(),
        };
        let is_listed = |serial| successors.iter().any(|it| it.serials.contains(serial));

        is_ca_in_use
            && !successors.iter().any(|it| it.is_newer_than(self))
            && !self.serials.iter().all(is_listed)
    }

    /// A CA and its replacement can have the same name.
    fn has_ca_of(&self, other: &Edition) -> bool {
        let keys = self.signer.as_ref().zip(other.signer.as_ref());
        self.issuer == other.issuer && keys.is_none_or(|(key, other_key)| key == other_key)
    }

    /// Number and date must not disagree, because the numbers of a lost list begin again at 1.
    fn is_newer_than(&self, other: &Edition) -> bool {
        let numbers = self.number.as_ref().zip(other.number.as_ref());
        let orders = [
            numbers.map_or(Ordering::Equal, |(number, other)| number.cmp(other)),
            self.issued_at_s.cmp(&other.issued_at_s),
        ];
        orders.contains(&Ordering::Greater) && !orders.contains(&Ordering::Less)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(key: u8, number: u8, issued_at_s: i64, serials: &[u8]) -> Edition {
        Edition {
            issuer: "CN=ca".to_owned(),
            signer: Some(vec![key]),
            number: Some(number.into()),
            issued_at_s,
            serials: serials.iter().map(|&serial| serial.into()).collect(),
        }
    }

    #[test]
    fn only_a_newer_list_or_the_removal_of_the_ca_ends_a_revocation() {
        let loaded = list(1, 5, 100, &[7, 8]);
        for (case, next, trusted, is_undone) in [
            ("older", list(1, 4, 90, &[7]), &[1][..], true),
            ("same number and date", list(1, 5, 100, &[7, 9]), &[1], true),
            ("higher number, but older", list(1, 6, 90, &[7]), &[1], true),
            ("only another CA's", list(2, 6, 110, &[]), &[1, 2], true),
            ("newer", list(1, 6, 100, &[7]), &[1], false),
            ("renumbered", list(1, 1, 110, &[7, 8]), &[1], false),
            ("replaced CA", list(2, 1, 90, &[]), &[2], false),
        ] {
            let keys: Vec<_> = trusted.iter().map(|&key| vec![key]).collect();
            assert_eq!(loaded.is_undone_by(&[&next], &keys), is_undone, "{case}");
        }
    }
}
