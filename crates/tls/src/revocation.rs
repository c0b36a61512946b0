//! Certificate revocation lists (CRLs).

use std::path::PathBuf;

use rustls::pki_types::CertificateDer;
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, revocation_list::CertificateRevocationList,
};

use crate::{TlsError, files, pem};

/// A file with revocation lists, in PEM or DER.
#[derive(Debug, Clone)]
pub struct RevocationFile {
    /// The command-line flag that names the file, for error messages.
    pub flag: &'static str,
    /// The file.
    pub path: PathBuf,
}

impl RevocationFile {
    /// Reads the lists. Each must be signed by one of the trusted certificates: a list of another
    /// CA would have no effect, and one with a wrong signature may be forged.
    pub(crate) fn read(
        &self,
        trusted: &[CertificateDer<'_>],
    ) -> Result<Vec<CertRevocationList<'static>>, TlsError> {
        let lists = files::load_file(self.flag, &self.path, pem::revocation_lists)?;
        let trusted = trusted
            .iter()
            .filter_map(|der| X509Certificate::from_der(der).ok());
        let trusted: Vec<_> = trusted.map(|(_, parsed)| parsed).collect();

        let verified = lists.iter().map(|list| verify_list(list, &trusted));
        verified
            .collect::<Result<_, _>>()
            .map_err(|reason| self.content_error(reason))
    }

    fn content_error(&self, reason: String) -> TlsError {
        TlsError::Content {
            flag: self.flag,
            path: self.path.clone(),
            what: reason,
        }
    }
}

/// Parses a revocation list, and checks that one of the `trusted` certificates has signed it.
fn verify_list(
    der: &[u8],
    trusted: &[X509Certificate<'_>],
) -> Result<CertRevocationList<'static>, String> {
    let (_, list) = CertificateRevocationList::from_der(der)
        .map_err(|_| "it contains an invalid revocation list")?;

    let issuer = list.issuer();
    let is_trusted = trusted.iter().any(|ca| {
        ca.subject().as_raw() == issuer.as_raw() && list.verify_signature(ca.public_key()).is_ok()
    });
    if !is_trusted {
        return Err(format!(
            "none of the trusted CAs has signed the revocation list of {issuer}"
        ));
    }
    // Version 1 has no version field, and webpki supports only version 2.
    if list.version().is_none() {
        return Err("a revocation list has version 1: create it with version 2, which openssl does if there are crl_extensions".to_owned());
    }

    let list = OwnedCertRevocationList::from_der(der);
    list.map(Into::into)
        .map_err(|error| format!("the revocation list of {issuer} cannot be used: {error}"))
}
