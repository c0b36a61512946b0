//! Self-signed certificates, which a node creates if it is started with `--auto-tls` or
//! `--peer-auto-tls`.

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use kv_process::private;
use kv_tls::{ServerFiles, ServerTls, TlsError};
use rcgen::{
    Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose,
};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Why a node has no self-signed certificate.
#[derive(Debug, thiserror::Error)]
pub enum SelfSignedError {
    #[error("cannot create {}", .0.display())]
    Create(PathBuf, #[source] io::Error),
    #[error(transparent)]
    Load(#[from] TlsError),
}

/// The settings of the node's own, self-signed certificates.
#[derive(Debug, Clone, Default)]
pub struct Own {
    /// For connections from clients. The paths are relative to the data directory.
    pub client: Option<ServerFiles>,
    /// The files for connections from members, also relative to the data directory.
    pub peer: Option<ServerFiles>,
    /// The hosts that the certificates are issued for.
    pub hosts: Vec<String>,
    /// Validity of the certificates in years.
    pub years: u16,
}

/// Where etcd keeps the certificate and the key of a port, below the data directory.
pub(super) fn cert_and_key_paths(port: &str) -> [Option<PathBuf>; 2] {
    ["cert.pem", "key.pem"].map(|file| Some(Path::new("fixtures").join(port).join(file)))
}

impl Own {
    /// Loads a certificate, and creates it if it does not exist. As in etcd, an existing one is
    /// never replaced, because clients may trust exactly this one.
    pub(super) fn load_or_create(
        &self,
        files: &ServerFiles,
        data_dir: &Path,
    ) -> Result<ServerTls, SelfSignedError> {
        let files = ServerFiles {
            cert: data_dir.join(&files.cert),
            key: data_dir.join(&files.key),
            ..files.clone()
        };

        if !files.cert.exists() || !files.key.exists() {
            let created = self.create(&files.cert, &files.key);
            created.map_err(|error| SelfSignedError::Create(files.cert.clone(), error))?;
            tracing::info!(cert = %files.cert.display(), "created a self-signed certificate");
        }

        Ok(ServerTls::load(files)?)
    }

    fn create(&self, cert: &Path, key: &Path) -> io::Result<()> {
        let (certificate, key_pair) = self.generate().map_err(io::Error::other)?;
        // Only this user gets access to the directory and the files.
        private::create_dir(cert.parent().unwrap_or(cert))?;
        private::replace(key, key_pair.serialize_pem().as_bytes())?;
        private::replace(cert, certificate.pem().as_bytes())
    }

    fn generate(&self) -> Result<(Certificate, KeyPair), rcgen::Error> {
        let key_pair = KeyPair::generate()?;
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, "Quorate");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

        let now = SystemTime::now();
        params.not_before = now.into();
        params.not_after = (now + YEAR * self.years.into()).into();
        Ok((params.self_signed(&key_pair)?, key_pair))
    }
}
