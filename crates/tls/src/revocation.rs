//! Certificate revocation lists (CRLs).
//!
//! A list applies to the certificates whose issuer has the name of its own. It never expires.
//!
//! The list of a trusted CA is verified when it is loaded. An intermediate CA need not be in the
//! trusted file, so its key may be unknown until a handshake presents it. Its list is verified when
//! it first names a certificate. That certificate is rejected even if the signature is wrong,
//! because ignoring a damaged list would admit everybody on it.
//!
//! Trusted certificates can be revoked too, unless they are roots. That also revokes the trusted
//! certificates below them.

mod rollback;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, TrustAnchor},
};
use webpki::{Cert, CertRevocationList, OwnedCertRevocationList, VerifiedPath};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, revocation_list::CertificateRevocationList,
    x509::X509Version,
};

use crate::{TlsError, der, files, pem, signature, sync};
use rollback::Edition;

/// A file with revocation lists, in PEM or DER.
#[derive(Debug, Clone)]
pub struct RevocationFile {
    /// The command-line flag that names the file, for error messages.
    pub flag: &'static str,
    /// The file.
    pub path: PathBuf,
}

impl RevocationFile {
    /// Reads the lists, and applies them to the trusted certificates.
    pub(crate) fn read(&self, trusted: &[CertificateDer<'_>]) -> Result<Revocations, TlsError> {
        let encoded = files::load_file(self.flag, &self.path, pem::revocation_lists)?;
        self.apply(&encoded, trusted)
    }

    /// Parses lists in DER, and applies them to the trusted certificates.
    pub(crate) fn apply(
        &self,
        encoded: &[Vec<u8>],
        trusted: &[CertificateDer<'_>],
    ) -> Result<Revocations, TlsError> {
        let trusted = trusted
            .iter()
            .filter_map(|der| X509Certificate::from_der(der).ok());
        let trusted: Vec<_> = trusted.map(|(_, parsed)| parsed).collect();

        let lists = encoded.iter().map(|der| self.parse_list(der, &trusted));
        let lists = lists
            .collect::<Result<Vec<_>, _>>()
            .map_err(|reason| self.content_error(reason))?;

        let trusted_keys = trusted.iter().map(|it| it.public_key().raw.to_vec());
        let trusted_keys = trusted_keys.collect();
        let (revoked, valid) = split_off_revoked(trusted, &lists);
        for certificate in &revoked {
            let subject = certificate.subject();
            tracing::warn!(flag = self.flag, %subject, "a trusted certificate has been revoked");
        }

        // A CA stays trusted if the file also has a valid certificate for its name and key.
        let valid_anchors = to_anchors(&valid);
        let mut anchors = to_anchors(&revoked);
        anchors.retain(|anchor| !valid_anchors.contains(anchor));
        Ok(Revocations {
            lists,
            certificates: revoked.iter().map(|it| it.as_raw().to_vec()).collect(),
            anchors,
            trusted_keys,
        })
    }

    /// Fails if replacing `previous` with `next` would undo a revocation.
    pub(crate) fn check_replacement(
        &self,
        previous: &Revocations,
        next: &Revocations,
    ) -> Result<(), TlsError> {
        let next_lists: Vec<_> = next.lists.iter().map(|list| &list.edition).collect();
        let mut previous_lists = previous.lists.iter().map(|list| &list.edition);
        match previous_lists.find(|list| list.is_undone_by(&next_lists, &next.trusted_keys)) {
            None => Ok(()),
            Some(list) => Err(self.content_error(format!(
                "it would accept certificates that {} has revoked: install that CA's latest list",
                list.issuer
            ))),
        }
    }

    fn parse_list(&self, der: &[u8], trusted: &[X509Certificate<'_>]) -> Result<List, String> {
        let (_, list) = CertificateRevocationList::from_der(der)
            .map_err(|_| "it contains an invalid revocation list")?;
        let issuer = list.issuer();
        let signer = find_trusted_signer(&list, trusted)?;
        let is_verified = signer.is_some();

        // Version 1 has no version field, and webpki supports only version 2.
        if list.version().is_none() {
            return Err("a revocation list has version 1: create it with version 2, which openssl does if there are crl_extensions".to_owned());
        }
        let entries = OwnedCertRevocationList::from_der(der).map_err(|error| {
            let reason = explain_unusable_list(&error);
            format!("the revocation list of {issuer} cannot be used: {reason}")
        })?;

        if !is_verified {
            tracing::warn!(
                flag = self.flag,
                %issuer,
                "the issuer of a revocation list is not in the trusted file: the list has no effect unless it belongs to an intermediate CA"
            );
        }
        Ok(List {
            entries: entries.into(),
            edition: Edition::new(&list, signer),
            unverified: Mutex::new((!is_verified).then(|| der.to_vec())),
        })
    }

    fn content_error(&self, reason: String) -> TlsError {
        TlsError::Content {
            flag: self.flag,
            path: self.path.clone(),
            what: reason,
        }
    }
}

/// Reads the revocation lists of a file, at least one, without verifying them. Returns them in DER.
///
/// # Errors
/// If it cannot be read, has none, or one is damaged.
pub fn read_revocation_lists(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    pem::revocation_lists(path)
}

/// What a file of revocation lists revokes.
#[derive(Debug, Default)]
pub(crate) struct Revocations {
    lists: Vec<List>,
    /// The revoked certificates in the trusted file, in DER.
    certificates: Vec<Vec<u8>>,
    /// The revoked certificates in the form in which a path ends with them.
    anchors: Vec<TrustAnchor<'static>>,
    /// The keys of all certificates in the trusted file.
    trusted_keys: Vec<Vec<u8>>,
}

impl Revocations {
    /// Whether a certificate is in the trusted file, but has been revoked.
    pub(crate) fn includes_trusted(&self, certificate: &[u8]) -> bool {
        self.certificates.iter().any(|der| der == certificate)
    }

    /// Checks that no certificate of a path has been revoked, from the trusted one down.
    pub(crate) fn check_path(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        if self.lists.is_empty() {
            return Ok(());
        }
        let anchor = path.anchor();
        if self.anchors.iter().any(|revoked| revoked == anchor) {
            return Err(webpki::Error::CertRevoked);
        }

        // An anchor holds its key without the surrounding SEQUENCE.
        let anchor_key = anchor.subject_public_key_info.as_ref();
        let mut issuer_key = der::encode_element(der::SEQUENCE, &[anchor_key]);
        for certificate in path.intermediate_certificates().rev() {
            self.check_certificate(certificate, &issuer_key)?;
            issuer_key = certificate.subject_public_key_info().to_vec();
        }
        self.check_certificate(path.end_entity(), &issuer_key)
    }

    /// Looks for a certificate in all lists with its issuer's name.
    ///
    /// webpki's own check reads only the first such list. While a CA is being replaced by one of
    /// the same name, it would reject every certificate of the CA that has not signed that list.
    fn check_certificate(
        &self,
        certificate: &Cert<'_>,
        issuer_key: &[u8],
    ) -> Result<(), webpki::Error> {
        let list = self
            .lists
            .iter()
            .find(|list| list.contains(certificate.issuer(), certificate.serial()));
        match list {
            None => Ok(()),
            Some(list) if list.verify(issuer_key) => Err(webpki::Error::CertRevoked),
            Some(_) => Err(webpki::Error::InvalidCrlSignatureForPublicKey),
        }
    }
}

#[derive(Debug)]
struct List {
    entries: CertRevocationList<'static>,
    edition: Edition,
    /// The list in DER, until its signature has been verified.
    unverified: Mutex<Option<Vec<u8>>>,
}

impl List {
    /// `issuer` is a distinguished name without the surrounding SEQUENCE.
    fn contains(&self, issuer: &[u8], serial: &[u8]) -> bool {
        self.entries.issuer() == issuer && !matches!(self.entries.find_serial(serial), Ok(None))
    }

    /// Whether the list is authentic. A success is remembered, because a list can be large.
    fn verify(&self, issuer_key: &[u8]) -> bool {
        let mut unverified = sync::lock(&self.unverified);
        unverified.take_if(|der| signature::is_signed_by(der, issuer_key));
        unverified.is_none()
    }
}

/// The key of the trusted CA that has signed a list. `None` means that an intermediate CA may have.
///
/// Fails if neither is possible: a list of another CA would have no effect, and one with a wrong
/// signature may be forged.
fn find_trusted_signer<'a>(
    list: &CertificateRevocationList<'_>,
    trusted: &'a [X509Certificate<'_>],
) -> Result<Option<&'a [u8]>, String> {
    let issuer = list.issuer();
    let namesakes: Vec<_> = trusted
        .iter()
        .filter(|ca| ca.subject().as_raw() == issuer.as_raw())
        .collect();

    let mut keys = namesakes.iter().map(|ca| ca.public_key().raw);
    if let Some(key) = keys.find(|key| signature::is_signed_by(list.as_raw(), key)) {
        Ok(Some(key))
    } else if !signature::has_supported_algorithm(list.as_raw()) {
        Err(format!(
            "the revocation list of {issuer} is signed with a weak or unsupported algorithm: use SHA-256"
        ))
    } else if namesakes.is_empty() && trusted.iter().any(allows_intermediates) {
        Ok(None)
    } else {
        Err(format!(
            "none of the trusted CAs has signed the revocation list of {issuer}"
        ))
    }
}

fn allows_intermediates(certificate: &X509Certificate<'_>) -> bool {
    match certificate.basic_constraints() {
        Ok(Some(limits)) => limits.value.ca && limits.value.path_len_constraint != Some(0),
        // Certificates of version 1 cannot say whether they belong to a CA.
        _ => certificate.version() == X509Version::V1,
    }
}

fn explain_unusable_list(error: &webpki::Error) -> String {
    use webpki::Error as E;
    let text = match error {
        E::UnsupportedDeltaCrl => {
            "it is a delta list, which has only the changes since another one: use the CA's complete list"
        }
        E::UnsupportedCrlIssuingDistributionPoint => {
            "its issuing distribution point has no full name: add one, such as a URI, or omit that extension"
        }
        E::UnsupportedIndirectCrl => {
            "it is an indirect list, which covers other CAs: use each CA's own list"
        }
        E::UnsupportedRevocationReasonsPartitioning => {
            "it covers only some reasons for a revocation: use the CA's complete list"
        }
        E::UnsupportedCriticalExtension => "it has a critical extension that is not supported",
        other => return other.to_string(),
    };
    text.to_owned()
}

/// Splits the trusted certificates into the revoked ones and the others.
fn split_off_revoked<'a>(
    trusted: Vec<X509Certificate<'a>>,
    lists: &[List],
) -> (Vec<X509Certificate<'a>>, Vec<X509Certificate<'a>>) {
    let (mut revoked, mut valid): (Vec<_>, Vec<_>) = trusted
        .into_iter()
        .partition(|certificate| is_listed(certificate, lists));

    while let Some(index) = valid.iter().position(|certificate| {
        is_issued_by_any(certificate, &revoked) && !is_issued_by_any(certificate, &valid)
    }) {
        revoked.push(valid.remove(index));
    }
    (revoked, valid)
}

fn is_listed(certificate: &X509Certificate<'_>, lists: &[List]) -> bool {
    // A root chooses its own serial number, which is often also that of its first certificate.
    let issuer = certificate.issuer().as_raw();
    if issuer == certificate.subject().as_raw() {
        return false;
    }

    match der::parse_elements(issuer).as_deref() {
        Some([name]) => lists
            .iter()
            .any(|list| list.contains(name.contents, certificate.raw_serial())),
        _ => false,
    }
}

fn is_issued_by_any(certificate: &X509Certificate<'_>, cas: &[X509Certificate<'_>]) -> bool {
    cas.iter().any(|ca| {
        ca.subject().as_raw() == certificate.issuer().as_raw()
            && signature::is_signed_by(certificate.as_raw(), ca.public_key().raw)
    })
}

fn to_anchors(certificates: &[X509Certificate<'_>]) -> Vec<TrustAnchor<'static>> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates.iter().map(|it| it.as_raw().into()));
    store.roots
}
