//! Generates certificates for tests.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate authority that writes the certificates it issues to a directory.
pub struct TestCa {
    dir: PathBuf,
    name: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The paths of a certificate and its key.
#[derive(Debug, Clone)]
pub struct CertAndKey {
    /// The certificate.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

/// The properties that a test wants a generated certificate to have. By default it is valid for
/// `localhost` and `127.0.0.1`, and for servers and clients.
#[derive(Debug, Clone, Copy, Default)]
pub struct CertificateOptions<'a> {
    /// The common name; none if empty.
    pub common_name: &'a str,
    /// A host to use instead of `localhost` and `127.0.0.1`.
    pub host: Option<&'a str>,
    /// Whether it expired yesterday.
    pub expired: bool,
}

impl TestCa {
    /// An authority called `name`, which keeps its files in `dir`.
    ///
    /// # Panics
    /// If a file cannot be written.
    #[must_use]
    pub fn new(dir: &Path, name: &str) -> TestCa {
        TestCa::generate(dir, name, IsCa::Ca(BasicConstraints::Unconstrained))
    }

    /// An authority whose own certificate is not marked as that of a CA.
    ///
    /// # Panics
    /// As [`TestCa::new`].
    #[must_use]
    pub fn not_a_ca(dir: &Path, name: &str) -> TestCa {
        TestCa::generate(dir, name, IsCa::NoCa)
    }

    #[expect(clippy::unwrap_used)]
    fn generate(dir: &Path, name: &str, is_ca: IsCa) -> TestCa {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).unwrap();

        let authority = TestCa {
            dir: dir.to_owned(),
            name: name.to_owned(),
            issuer: Issuer::new(params, key),
        };
        std::fs::write(authority.cert(), certificate.pem()).unwrap();
        authority
    }

    /// The path of its own certificate.
    #[must_use]
    pub fn cert(&self) -> PathBuf {
        self.dir.join(format!("{}.pem", self.name))
    }

    /// Issues a certificate and writes it to files whose names begin with `name`. Existing files
    /// are replaced.
    ///
    /// # Panics
    /// If a file cannot be written.
    #[expect(clippy::unwrap_used)]
    pub fn issue(&self, name: &str, spec: CertificateOptions<'_>) -> CertAndKey {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = spec.params().signed_by(&key, &self.issuer).unwrap();
        write_pair(&self.dir, name, &certificate, &key)
    }

    /// Writes a revocation list with these certificates, and returns its path.
    ///
    /// # Panics
    /// If a file cannot be read or written.
    #[expect(clippy::unwrap_used)]
    pub fn revoke(&self, certificates: &[&CertAndKey]) -> PathBuf {
        let now = SystemTime::now();
        let revoked = certificates.iter().map(|pair| {
            let certificate = CertificateDer::from_pem_file(&pair.cert).unwrap();
            let (_, parsed) = X509Certificate::from_der(&certificate).unwrap();
            RevokedCertParams {
                serial_number: SerialNumber::from_slice(parsed.raw_serial()),
                revocation_time: now.into(),
                reason_code: None,
                invalidity_date: None,
            }
        });

        let list = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: (now + Duration::from_secs(3600)).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let path = self.dir.join(format!("{}.crl", self.name));
        std::fs::write(&path, list.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
        path
    }
}

/// Creates a self-signed certificate that is marked as that of a CA, like those of
/// `openssl req -x509`.
///
/// # Panics
/// If a file cannot be written.
#[expect(clippy::unwrap_used)]
pub fn self_signed(dir: &Path, name: &str, spec: CertificateOptions<'_>) -> CertAndKey {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = spec.params();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    write_pair(dir, name, &params.self_signed(&key).unwrap(), &key)
}

#[expect(clippy::unwrap_used)]
fn write_pair(dir: &Path, name: &str, certificate: &Certificate, key: &KeyPair) -> CertAndKey {
    let pair = CertAndKey {
        cert: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}-key.pem")),
    };
    std::fs::write(&pair.cert, certificate.pem()).unwrap();
    std::fs::write(&pair.key, key.serialize_pem()).unwrap();
    pair
}

impl CertificateOptions<'_> {
    #[expect(clippy::unwrap_used)]
    fn params(&self) -> CertificateParams {
        let hosts = match self.host {
            Some(host) => vec![host.to_owned()],
            None => vec!["localhost".to_owned(), "127.0.0.1".to_owned()],
        };
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        if !self.common_name.is_empty() {
            params
                .distinguished_name
                .push(DnType::CommonName, self.common_name);
        }
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        let day = Duration::from_secs(24 * 3600);
        let now = SystemTime::now();
        params.not_before = (now - 2 * day).into();
        params.not_after = if self.expired { now - day } else { now + day }.into();
        params
    }
}
