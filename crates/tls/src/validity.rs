//! How long the certificates that are in use remain valid.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The period in which the file of a flag is of use, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The flag.
    pub flag: &'static str,
    /// The first second.
    pub not_before: i64,
    /// The last second.
    pub not_after: i64,
}

/// The files of one side of connections, as they were last loaded.
#[derive(Debug, Clone, Default)]
pub struct InUse {
    /// The validity periods of this side's own certificate and of the CAs that it trusts.
    pub validities: Vec<Validity>,
    /// Why the files that are on the disk now cannot be used.
    pub failure: Option<String>,
}

impl Validity {
    /// A chain ends with the first of its certificates.
    pub(crate) fn of_chain(flag: &'static str, chain: &[CertificateDer<'_>]) -> Option<Validity> {
        each(flag, chain).min_by_key(|one| one.not_after)
    }

    /// While a CA is being replaced, the file has both.
    pub(crate) fn of_trusted(flag: &'static str, trusted: &[CertificateDer<'_>]) -> Option<Validity> {
        each(flag, trusted).max_by_key(|one| one.not_after)
    }
}

fn each(flag: &'static str, certificates: &[CertificateDer<'_>]) -> impl Iterator<Item = Validity> {
    certificates.iter().filter_map(move |certificate| {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        Some(Validity {
            flag,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    })
}
