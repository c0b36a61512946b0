//! Decides which certificates are accepted: those issued by a CA in the trusted file, and those
//! listed in the file themselves.
//!
//! webpki, the verifier of rustls, supports only the former. The latter are just as safe: listing a
//! certificate in the file vouches for exactly this certificate, as the signature of a CA would.
//! Only that signature is not required. Its validity period, purpose and host names are checked as
//! usual, and the other side must prove that it has the private key
//! (`handshake_signature_methods`).
//!
//! Conversely, a listed certificate that is not a CA cannot vouch for other certificates, as in
//! etcd. webpki alone would treat it as a CA.
//!
//! webpki refuses some certificates only because of their form, such as those of version 1. It
//! therefore reads a `StandIn`: an equivalent copy in a form that it accepts.

mod chain;
// The tests of the published package have neither `testing` nor quorate-fuzzing.
#[cfg(any(all(test, feature = "testing"), feature = "fuzzing"))]
pub mod fuzz;
#[cfg(test)]
#[cfg(feature = "testing")]
mod revocation_tests;

use std::{cell::RefCell, env, path::Path, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::KeyUsage;
use x509_parser::{
    certificate::X509Certificate,
    prelude::{FromDer, X509Version},
};

use crate::{
    PeerCertificate, RevocationFile, TlsError, files, revocation::Revocations, stand_in::StandIn,
    validity::Validity, weak_key,
};
use chain::CertificateChain;

tokio::task_local! {
    /// The name of the untrusted CA that made this task's handshake fail, for the error message.
    /// rustls' `UnknownIssuer` cannot carry the name, and a custom error would not send the
    /// `unknown_ca` alert to the server.
    pub(crate) static UNKNOWN_ISSUER: RefCell<Option<String>>;
}

/// Restricts which of the trusted certificates are accepted: those with one of these names that
/// have not been revoked. If there are no names, all names are accepted.
#[derive(Debug, Clone, Default)]
pub struct AllowedCertificates {
    /// Allowed common names.
    pub common_names: Vec<String>,
    /// A certificate is also accepted if it is valid for one of these hosts.
    pub hosts: Vec<ServerName<'static>>,
    /// The file of revocation lists, or `None` to skip the check. As in etcd, certificates of CAs
    /// without a list are accepted, and the lists do not expire.
    pub revoked: Option<RevocationFile>,
}

impl AllowedCertificates {
    /// Whether no name is required, so that every trusted certificate is accepted unless revoked.
    #[must_use]
    pub fn is_everybody(&self) -> bool {
        self.common_names.is_empty() && self.hosts.is_empty()
    }

    /// Fails if replacing the trusted certificates `previous` with `next` would undo a revocation.
    fn check_replacement(&self, previous: &TrustStore, next: &TrustStore) -> Result<(), TlsError> {
        match &self.revoked {
            Some(file) => file.check_replacement(&previous.revocations, &next.revocations),
            None => Ok(()),
        }
    }

    fn check_names(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let stand_in = StandIn::for_leaf(certificate).certificate;
        let parsed = ParsedCertificate::try_from(&stand_in)?;
        let common_name = PeerCertificate::from_certificate(certificate).common_name;

        let is_allowed = self.is_everybody()
            || self.common_names.iter().any(|name| **name == *common_name)
            || self
                .hosts
                .iter()
                .any(|host| verify_server_name(&parsed, host).is_ok());
        if is_allowed {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

/// The certificates of a trusted file.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// All certificates in the file.
    certificates: Vec<CertificateDer<'static>>,
    /// The subjects of the certificates, which tell a client which of its certificates to present.
    subjects: Vec<DistinguishedName>,
    /// The trusted certificates that may issue others.
    issuers: RootCertStore,
    revocations: Revocations,
}

/// What a certificate is presented for.
#[derive(Clone, Copy)]
enum Purpose {
    Server,
    Client,
}

impl TrustStore {
    /// Reads the certificates of a file. `flag` is the command-line flag that messages name for it.
    ///
    /// # Errors
    /// If it cannot be read, or one of them is invalid.
    pub(crate) fn from_file(flag: &'static str, path: &Path) -> Result<TrustStore, TlsError> {
        let certificates = files::load_certificates(flag, path)?;
        let store = build_root_store(&certificates).map_err(|error| TlsError::Content {
            flag,
            path: path.to_owned(),
            what: format!("it contains an invalid certificate: {error}"),
        })?;

        let issuers = certificates.iter().zip(&store.roots);
        let issuers = issuers.filter(|(certificate, _)| may_issue(certificate));
        Ok(TrustStore {
            issuers: issuers.map(|(_, anchor)| anchor.clone()).collect(),
            subjects: store.subjects(),
            certificates,
            revocations: Revocations::default(),
        })
    }

    /// The CAs of the system.
    ///
    /// # Errors
    /// If there are none.
    pub(crate) fn from_system(flag: &'static str) -> Result<TrustStore, TlsError> {
        let certificates = load_system_certificates()?;
        let mut issuers = RootCertStore::empty();
        let (added, _ignored) = issuers.add_parsable_certificates(certificates.iter().cloned());
        if added == 0 {
            return Err(TlsError::NoSystemRoots(flag));
        }

        Ok(TrustStore {
            subjects: issuers.subjects(),
            issuers,
            certificates,
            revocations: Revocations::default(),
        })
    }

    /// The validity period of the trusted certificate that expires last. `None` if no certificate
    /// can be parsed.
    pub(crate) fn validity(&self, flag: &'static str) -> Option<Validity> {
        Validity::from_trusted(flag, &self.certificates)
    }

    /// Reads the revocation lists, if there are any.
    fn with_revocation_lists(
        mut self,
        allowed: &AllowedCertificates,
    ) -> Result<TrustStore, TlsError> {
        if let Some(file) = &allowed.revoked {
            self.revocations = file.read(&self.certificates)?;
        }
        Ok(self)
    }

    /// Checks everything about a certificate except its names.
    fn verify_chain(
        &self,
        chain: CertificateChain<'_>,
        purpose: Purpose,
        now: UnixTime,
        provider: &CryptoProvider,
    ) -> Result<(), Error> {
        if self.revocations.includes_trusted(chain.leaf) {
            return Err(CertificateError::Revoked.into());
        }

        let usage = match purpose {
            Purpose::Server => KeyUsage::server_auth(),
            Purpose::Client => KeyUsage::client_auth(),
        };
        let algorithms = provider.signature_verification_algorithms.all;

        match chain.verify(
            &self.issuers.roots,
            &self.revocations,
            algorithms,
            usage,
            now,
        ) {
            Ok(()) => Ok(()),
            Err(
                error @ (webpki::Error::CertRevoked
                | webpki::Error::InvalidCrlSignatureForPublicKey),
            ) => Err(chain::to_rustls_error(error)),
            // A certificate that is itself in the trusted file needs no CA.
            Err(_) if self.certificates.contains(chain.leaf) => {
                check_validity_and_purpose(chain.leaf, now, purpose)
            }
            Err(webpki::Error::InvalidSignatureForPublicKey) => {
                Err(self.explain_bad_signature(chain))
            }
            Err(error) => Err(chain::to_rustls_error(error)),
        }
    }

    /// Finds out why a signature in a chain is not valid.
    fn explain_bad_signature(&self, chain: CertificateChain<'_>) -> Error {
        let presented = std::iter::once(chain.leaf).chain(chain.intermediates);
        let presented: Vec<_> = presented.filter_map(parse_certificate).collect();

        // A self-signed certificate fails the signature check if a trusted one has the same name.
        // The real cause is an unknown issuer.
        if parse_certificate(chain.leaf)
            .is_some_and(|leaf| leaf.subject().as_raw() == leaf.issuer().as_raw())
        {
            return CertificateError::UnknownIssuer.into();
        }

        // The crypto library reports a CA key that is too short as a bad signature.
        let possible_issuers = chain
            .intermediates
            .iter()
            .chain(&self.certificates)
            .filter_map(parse_certificate);
        let weakness = possible_issuers
            .filter(|ca| {
                presented
                    .iter()
                    .any(|certificate| certificate.issuer().as_raw() == ca.subject().as_raw())
            })
            .find_map(|ca| weak_key::public_key_weakness(ca.public_key()));
        match weakness {
            Some(weakness) => chain::certificate_error(&format!("its CA has {weakness}")),
            None => CertificateError::BadSignature.into(),
        }
    }
}

/// The certificates that the system trusts. The file that `SSL_CERT_FILE` names is read here,
/// because `rustls_native_certs` would read it without a limit on its size.
fn load_system_certificates() -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const FILE_VARIABLE: &str = "SSL_CERT_FILE";
    let Some(file) = env::var_os(FILE_VARIABLE) else {
        return Ok(rustls_native_certs::load_native_certs().certs);
    };

    let dirs = env::var_os("SSL_CERT_DIR").unwrap_or_default();
    let mut trusted: Vec<_> = env::split_paths(&dirs)
        .flat_map(|dir| rustls_native_certs::load_certs_from_paths(None, Some(&dir)).certs)
        .collect();
    match files::load_certificates(FILE_VARIABLE, Path::new(&file)) {
        Ok(certificates) => trusted.extend(certificates),
        Err(error) if trusted.is_empty() => return Err(error),
        Err(error) => tracing::warn!(%error, "trusting only the CAs in SSL_CERT_DIR"),
    }
    Ok(trusted)
}

fn parse_certificate<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate)
        .ok()
        .map(|(_, parsed)| parsed)
}

/// The common name of a certificate's issuer, or else the issuer's whole distinguished name.
fn issuer_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse_certificate(certificate)?;
    let common_name = parsed.issuer().iter_common_name().last();
    let common_name = common_name.and_then(|name| name.as_str().ok());
    Some(common_name.map_or_else(|| parsed.issuer().to_string(), str::to_owned))
}

/// Whether two trusted files have a key in common. A certificate accepted by one may then also be
/// accepted by the other.
pub(crate) fn have_a_key_in_common(
    flag: &'static str,
    path: &Path,
    other_flag: &'static str,
    other_path: &Path,
) -> Result<bool, TlsError> {
    let store = load_root_store(flag, path);
    let other_store = load_root_store(other_flag, other_path);
    let roots = store?.roots;
    let other_roots = other_store?.roots;

    Ok(roots.iter().any(|root| {
        other_roots
            .iter()
            .any(|other| other.subject_public_key_info == root.subject_public_key_info)
    }))
}

/// Reads the certificates of a file, and skips those that cannot be parsed.
fn load_root_store(flag: &'static str, path: &Path) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(files::load_certificates(flag, path)?);
    Ok(store)
}

fn build_root_store(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    for certificate in certificates {
        store.add(certificate.clone())?;
    }
    Ok(store)
}

/// Whether a certificate may issue others.
fn may_issue(certificate: &CertificateDer<'_>) -> bool {
    let Some(parsed) = parse_certificate(certificate) else {
        return false;
    };

    let may_sign = parsed
        .key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    // Certificates of version 1 cannot say whether they belong to a CA.
    may_sign && (parsed.is_ca() || parsed.version() == X509Version::V1)
}

/// Checks the validity period and the purpose of a certificate. webpki does so only for
/// certificates issued by a CA.
fn check_validity_and_purpose(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
    purpose: Purpose,
) -> Result<(), Error> {
    let parsed = parse_certificate(certificate).ok_or(CertificateError::BadEncoding)?;

    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = parsed.validity();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }

    let usage = parsed
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?;
    let is_allowed = usage.is_none_or(|usage| match purpose {
        Purpose::Server => usage.value.any || usage.value.server_auth,
        Purpose::Client => usage.value.any || usage.value.client_auth,
    });
    if is_allowed {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose.into())
    }
}

/// Replaces the error about a handshake's signature with a clearer one if the key is too short.
fn explain_signature_error(certificate: &CertificateDer<'_>, error: Error) -> Error {
    match parse_certificate(certificate)
        .and_then(|parsed| weak_key::public_key_weakness(parsed.public_key()))
    {
        Some(weakness) => chain::certificate_error(&format!("it has {weakness}")),
        None => error,
    }
}

/// Generates the methods that both verifiers share. They check that the other side has signed the
/// handshake with the key of its certificate, even if any certificate is accepted.
macro_rules! handshake_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            let stand_in = StandIn::for_leaf(certificate).certificate;
            verify_tls12_signature(message, &stand_in, signed, algorithms)
                .map_err(|error| explain_signature_error(certificate, error))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            let stand_in = StandIn::for_leaf(certificate).certificate;
            verify_tls13_signature(message, &stand_in, signed, algorithms)
                .map_err(|error| explain_signature_error(certificate, error))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// Checks the certificates of servers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// `None` accepts any certificate.
    trusted: Option<TrustStore>,
    allowed: AllowedCertificates,
    provider: Arc<CryptoProvider>,
}

impl ServerVerifier {
    pub(crate) fn new(
        trusted: Option<TrustStore>,
        allowed: AllowedCertificates,
        provider: Arc<CryptoProvider>,
    ) -> Result<ServerVerifier, TlsError> {
        Ok(ServerVerifier {
            trusted: trusted
                .map(|trusted| trusted.with_revocation_lists(&allowed))
                .transpose()?,
            allowed,
            provider,
        })
    }

    /// Fails if using this verifier in place of `previous` would undo a revocation.
    pub(crate) fn check_may_replace(&self, previous: &ServerVerifier) -> Result<(), TlsError> {
        match (&previous.trusted, &self.trusted) {
            (Some(previous), Some(next)) => self.allowed.check_replacement(previous, next),
            _ => Ok(()),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };

        let chain = CertificateChain {
            leaf,
            intermediates,
        };
        let result = trusted.verify_chain(chain, Purpose::Server, now, &self.provider);
        if result == Err(CertificateError::UnknownIssuer.into()) {
            // This fails only if the caller has not set up the variable to receive the name.
            let _ = UNKNOWN_ISSUER.try_with(|name| name.replace(issuer_name(leaf)));
        }
        result?;

        let stand_in = StandIn::for_leaf(leaf).certificate;
        verify_server_name(&ParsedCertificate::try_from(&stand_in)?, host)?;
        self.allowed.check_names(leaf)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

/// Checks the certificates of clients. Every client must present one.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    trusted: TrustStore,
    allowed: AllowedCertificates,
    provider: Arc<CryptoProvider>,
}

impl ClientVerifier {
    pub(crate) fn new(
        trusted: TrustStore,
        allowed: AllowedCertificates,
        provider: Arc<CryptoProvider>,
    ) -> Result<ClientVerifier, TlsError> {
        Ok(ClientVerifier {
            trusted: trusted.with_revocation_lists(&allowed)?,
            allowed,
            provider,
        })
    }

    /// Fails if using this verifier in place of `previous` would undo a revocation.
    pub(crate) fn check_may_replace(&self, previous: &ClientVerifier) -> Result<(), TlsError> {
        self.allowed
            .check_replacement(&previous.trusted, &self.trusted)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trusted.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = CertificateChain {
            leaf,
            intermediates,
        };
        self.trusted
            .verify_chain(chain, Purpose::Client, now, &self.provider)?;
        self.allowed.check_names(leaf)?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}
