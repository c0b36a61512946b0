//! The identity of a certificate's owner.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The identity in a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The subject's common name; empty if it has none.
    pub common_name: Arc<str>,
}

impl PeerCertificate {
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> PeerCertificate {
        let common_name = X509Certificate::from_der(certificate)
            .ok()
            .map(|(_, parsed)| {
                // If there are several, the last one counts, as in etcd.
                let name = parsed.subject().iter_common_name().last();
                name.and_then(|name| name.as_str().ok())
                    .unwrap_or_default()
                    .to_owned()
            });
        PeerCertificate {
            common_name: common_name.unwrap_or_default().into(),
        }
    }
}
