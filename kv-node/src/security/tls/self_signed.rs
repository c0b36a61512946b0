//! Self-signed certificates, which a node creates if it is started with `--auto-tls` or
//! `--peer-auto-tls`.
//!
//! The node renews them at its start and while it runs. Nobody verifies the certificate for
//! members, so it is renewed before any warning about it. Clients may trust exactly the certificate
//! that they were given, so theirs is replaced only when it is about to fail them anyway. Until
//! then, the usual warning announces the change.
//!
//! A renewal keeps the key. It replaces only one file, so a crash cannot leave a mismatched pair.

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use kv_process::private;
use kv_tls::{
    ServerFiles, ServerTls, TlsError,
    internals::{SelfIssued, unix_now_s},
    pem,
};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
};

use crate::runtime::blocking::block_in_place;

const HOUR_S: i64 = 3600;
const DAY_S: i64 = 24 * HOUR_S;
const YEAR_S: i64 = 365 * DAY_S;
/// How long before its expiry the certificate for clients is renewed.
const CLIENT_RENEWAL_S: i64 = HOUR_S;
/// How long before its expiry the certificate for members is renewed. Warnings would begin 30 days
/// before the expiry.
const PEER_RENEWAL_S: i64 = 60 * DAY_S;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

const ORGANIZATION: &str = "Quorate";
/// The organization in the certificates that etcd leaves at the same paths.
const ETCD_ORGANIZATION: &str = "etcd";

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
    /// The certificates that the node keeps in its data directory.
    pub(crate) fn certificates(&self, data_dir: &Path) -> Vec<OwnCertificate> {
        let ports = [(Port::Client, &self.client), (Port::Peer, &self.peer)];
        let certificates = ports.into_iter().filter_map(|(port, files)| {
            let mut files = files.clone()?;
            files.cert = data_dir.join(&files.cert);
            files.key = data_dir.join(&files.key);
            // Messages name the flag that the operator has set.
            files.flags.cert = port.flag();
            files.flags.key = port.flag();

            Some(OwnCertificate {
                port,
                files,
                hosts: self.hosts.clone(),
                lifetime_s: YEAR_S * i64::from(self.years),
            })
        });
        certificates.collect()
    }
}

/// Whose connections a certificate is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Client,
    Peer,
}

impl Port {
    fn flag(self) -> &'static str {
        match self {
            Port::Client => "--auto-tls",
            Port::Peer => "--peer-auto-tls",
        }
    }
}

/// Whether the certificate that a node reports for a flag is one that the node has created.
pub(crate) fn is_self_signed_flag(flag: &str) -> bool {
    flag == Port::Client.flag() || flag == Port::Peer.flag()
}

/// The flag of the file that a self-signed certificate stands in for, and any other flag unchanged.
/// Metrics have this as their label, however the certificate was made.
pub(crate) fn file_flag(flag: &str) -> &str {
    if flag == Port::Client.flag() {
        super::CLIENT_FLAGS.cert
    } else if flag == Port::Peer.flag() {
        super::PEER_FLAGS.cert
    } else {
        flag
    }
}

/// Renews the certificates whenever they are due. The ports notice the changed files themselves.
pub(crate) async fn keep_renewed(certificates: Vec<OwnCertificate>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for certificate in &certificates {
            block_in_place(|| certificate.renew_if_due(unix_now_s()));
        }
    }
}

/// The self-signed certificate of one port.
pub(crate) struct OwnCertificate {
    pub(super) port: Port,
    files: ServerFiles,
    hosts: Vec<String>,
    lifetime_s: i64,
}

impl OwnCertificate {
    /// Loads the certificate, after creating or renewing it if necessary.
    pub(super) fn load(&self) -> Result<ServerTls, SelfSignedError> {
        let cert = &self.files.cert;
        if cert.exists() && self.files.key.exists() {
            self.renew_if_due(unix_now_s());
        } else {
            let created = self.create(unix_now_s());
            created.map_err(|error| SelfSignedError::Create(cert.clone(), error))?;
            tracing::info!(cert = %cert.display(), "created a self-signed certificate");
        }

        Ok(ServerTls::load(self.files.clone())?)
    }

    fn create(&self, now_s: i64) -> io::Result<()> {
        let ServerFiles { cert, key, .. } = &self.files;
        let key_pair =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;

        // Only this user gets access to the directory and the files.
        private::create_dir(cert.parent().unwrap_or(cert))?;
        private::replace(key, key_pair.serialize_pem().as_bytes())?;
        self.write_certificate(&key_pair, now_s, now_s)
    }

    /// A failure is only logged, because the node can go on with the old certificate.
    fn renew_if_due(&self, now_s: i64) {
        let Some(old) = SelfIssued::read(&self.files.cert) else {
            return;
        };
        if !self.is_due(&old, now_s) {
            return;
        }

        let cert = self.files.cert.display();
        match self.renew(&old, now_s) {
            Ok(()) => tracing::info!(%cert, "renewed a self-signed certificate"),
            Err(error) => tracing::warn!(%cert, %error, "cannot renew a self-signed certificate"),
        }
    }

    fn is_due(&self, old: &SelfIssued, now_s: i64) -> bool {
        // A certificate that an operator has put there is not the node's to replace.
        if ![ORGANIZATION, ETCD_ORGANIZATION].contains(&old.organization.as_str()) {
            return false;
        }

        let remaining_s = old.not_after - now_s;
        match self.port {
            Port::Client => remaining_s <= CLIENT_RENEWAL_S,
            Port::Peer => remaining_s <= PEER_RENEWAL_S || now_s < old.not_before,
        }
    }

    fn renew(&self, old: &SelfIssued, now_s: i64) -> io::Result<()> {
        let key = pem::private_key(&self.files.key)?;
        let key_pair = KeyPair::try_from(&key).map_err(io::Error::other)?;

        // With the old start, the certificate stays valid if the clock is ahead and gets corrected.
        self.write_certificate(&key_pair, old.not_before.min(now_s), now_s)
    }

    fn write_certificate(&self, key_pair: &KeyPair, start_s: i64, now_s: i64) -> io::Result<()> {
        let mut params = CertificateParams::new(self.hosts.clone()).map_err(io::Error::other)?;
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, ORGANIZATION);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // rcgen would derive it from the key, and browsers reject a number that is used twice.
        params.serial_number = Some(rand::random::<u64>().into());

        let time = |unix_s: i64| UNIX_EPOCH + Duration::from_secs(unix_s.max(0).unsigned_abs());
        params.not_before = time(start_s).into();
        params.not_after = time(now_s + self.lifetime_s).into();

        let certificate = params.self_signed(key_pair).map_err(io::Error::other)?;
        private::replace(&self.files.cert, certificate.pem().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kv_tls::internals::{DateProblem, server_certificate_status};

    use super::*;
    use crate::security::tls::TlsArgs;

    /// The certificates for clients and for members, created `age_s` ago.
    fn create_both(dir: &Path, age_s: i64) -> Vec<OwnCertificate> {
        let args = TlsArgs {
            auto_tls: true,
            peer_auto_tls: true,
            self_signed_cert_validity: 1,
            ..TlsArgs::default()
        };
        let tls = args.config(&[], &[], &[], &[]).unwrap();

        let certificates = tls.own.certificates(dir);
        assert_eq!(certificates.len(), 2);
        for certificate in &certificates {
            certificate.create(unix_now_s() - age_s).unwrap();
        }
        certificates
    }

    fn dates(certificate: &OwnCertificate) -> SelfIssued {
        SelfIssued::read(&certificate.files.cert).unwrap()
    }

    fn problem(certificate: &OwnCertificate, now_s: i64) -> Option<DateProblem> {
        let dates = dates(certificate);
        DateProblem::find(dates.not_before, dates.not_after, now_s).map(|found| found.0)
    }

    #[test]
    fn expired_certificates_are_renewed_at_the_start() {
        let dir = tempfile::tempdir().unwrap();
        for certificate in create_both(dir.path(), 400 * DAY_S) {
            let tls = certificate.load().unwrap();

            let loaded = server_certificate_status(&tls).validities[0];
            assert_eq!(loaded.flag, certificate.port.flag());
            assert!(loaded.not_after > unix_now_s() + 364 * DAY_S);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificates_are_renewed_while_the_node_runs() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = create_both(dir.path(), YEAR_S - 600);
        let paths: Vec<_> = certificates
            .iter()
            .map(|it| it.files.cert.clone())
            .collect();

        let renewal = tokio::time::timeout(CHECK_INTERVAL * 2, keep_renewed(certificates));
        renewal.await.unwrap_err();

        for path in paths {
            assert!(SelfIssued::read(&path).unwrap().not_after > unix_now_s() + 364 * DAY_S);
        }
    }

    #[test]
    fn the_certificate_for_members_causes_no_warning_in_ten_years() {
        let dir = tempfile::tempdir().unwrap();
        let peer = &create_both(dir.path(), 0)[1];

        for week in 0..520 {
            let now_s = unix_now_s() + week * 7 * DAY_S;
            assert_eq!(problem(peer, now_s), None, "week {week}");
            peer.renew_if_due(now_s);
        }
    }

    #[test]
    fn the_certificate_that_clients_trust_is_kept_until_its_last_hour() {
        let dir = tempfile::tempdir().unwrap();
        let client = &create_both(dir.path(), 0)[0];
        let first = dates(client);

        for now_s in [0, first.not_after - HOUR_S - 1] {
            client.renew_if_due(now_s);
            assert_eq!(dates(client), first);
        }

        client.renew_if_due(first.not_after - HOUR_S);
        assert_eq!(problem(client, first.not_after), None);
    }

    #[test]
    fn a_renewal_under_a_wrong_clock_is_valid_after_its_correction() {
        let dir = tempfile::tempdir().unwrap();
        for certificate in create_both(dir.path(), 0) {
            certificate.renew_if_due(unix_now_s() + 5 * YEAR_S);
            assert_eq!(problem(&certificate, unix_now_s()), None);
        }
    }

    #[test]
    fn a_certificate_from_elsewhere_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let peer = &create_both(dir.path(), 0)[1];
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::OrganizationName, "shop");
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        let foreign = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        fs::write(&peer.files.cert, foreign.pem()).unwrap();

        peer.renew_if_due(unix_now_s());

        assert_eq!(fs::read_to_string(&peer.files.cert).unwrap(), foreign.pem());
    }
}
