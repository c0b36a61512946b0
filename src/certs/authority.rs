//! A CA: creates itself, and signs certificates and revocation lists.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use kv_tls::{internals::is_signed_by, pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData, RevokedCertParams, SerialNumber,
};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::files::{
    CERTIFICATE_FILE_MODE, SECRET_FILE_MODE, cert_path, inspect_certificate, key_path, list_path,
    pkcs12_and_password_paths, read_first_certificate,
};
use super::ledger::RevocationTimes;
use super::pkcs12;
use super::staged::StagedFiles;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The validity of certificates. Browsers reject long-lived ones, and with one year, renewal is due
/// on the same date every year.
const CERTIFICATE_DAYS: u32 = 365;
const CA_DAYS: u32 = 10 * 365;
/// New certificates are valid from this long ago, for machines whose clock is slow.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// A CA that keeps its own files and the certificates that it issues in one directory.
pub(super) struct CertificateAuthority {
    pub(super) name: &'static str,
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    expires_at: SystemTime,
}

impl CertificateAuthority {
    pub(super) fn open_or_create(
        dir: &Path,
        name: &'static str,
    ) -> anyhow::Result<CertificateAuthority> {
        if !cert_path(dir, name).exists() && !key_path(dir, name).exists() {
            CertificateAuthority::create(dir, name)?;
        }
        CertificateAuthority::open(dir, name)
    }

    pub(super) fn open(dir: &Path, name: &'static str) -> anyhow::Result<CertificateAuthority> {
        let cert = cert_path(dir, name);
        let key = key_path(dir, name);
        let key_der =
            pem::private_key(&key).with_context(|| format!("cannot read {}", key.display()))?;
        let key_pair = KeyPair::try_from(&key_der)
            .with_context(|| format!("{} is not a private key", key.display()))?;

        let (expires_at, key_matches) = inspect_certificate(&cert, |certificate| {
            let unix_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
            let key_matches = certificate.public_key().raw == key_pair.subject_public_key_info();
            Ok((UNIX_EPOCH + Duration::from_secs(unix_s), key_matches))
        })?;
        ensure!(
            key_matches,
            "{} is not the key of {}",
            key.display(),
            cert.display()
        );
        ensure!(
            expires_at > SystemTime::now(),
            "{} has expired: move it and its key away, run this again, and distribute the new one",
            cert.display()
        );

        Ok(CertificateAuthority {
            name,
            dir: dir.to_owned(),
            issuer: Issuer::from_ca_cert_der(&read_first_certificate(&cert)?, key_pair)
                .with_context(|| format!("{} is not a CA certificate", cert.display()))?,
            expires_at,
        })
    }

    fn create(dir: &Path, name: &str) -> anyhow::Result<()> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = certificate_params(
            Some(&format!("Quorate {name}")),
            SystemTime::now() + DAY * CA_DAYS,
        );
        // A path length of 0 forbids intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let mut staged = StagedFiles::default();
        stage_cert_and_key(&mut staged, dir, name, &params.self_signed(&key)?, &key)?;
        staged.commit()
    }

    /// Issues a certificate for hosts or for a user. A user also gets a PKCS #12 file, which
    /// browsers can import. Returns the serial number.
    pub(super) fn issue(
        &self,
        staged: &mut StagedFiles,
        name: &str,
        user: Option<&str>,
        hosts: &[String],
    ) -> anyhow::Result<BigUint> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = certificate_params(
            user,
            self.expires_at
                .min(SystemTime::now() + DAY * CERTIFICATE_DAYS),
        );
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        let certificate = params.signed_by(&key, &self.issuer)?;
        stage_cert_and_key(staged, &self.dir, name, &certificate, &key)?;

        if let Some(user) = user {
            let bundle = pkcs12::create_bundle(
                &format!("Quorate {user}"),
                certificate.der(),
                key.serialized_der(),
            )
            .with_context(|| format!("cannot encrypt the key of {user}"))?;
            let (bundle_path, password_path) = pkcs12_and_password_paths(&self.dir, name);
            staged.write(&bundle_path, bundle.der, SECRET_FILE_MODE)?;
            // The password is not printed, because the output ends up in logs.
            staged.write(&password_path, bundle.password + "\n", SECRET_FILE_MODE)?;
        }

        let (_, parsed) = X509Certificate::from_der(certificate.der())?;
        Ok(parsed.serial.clone())
    }

    /// Whether it expires so soon that new certificates get less than their usual validity.
    pub(super) fn shortens_certificates(&self) -> bool {
        self.expires_at < SystemTime::now() + DAY * CERTIFICATE_DAYS
    }

    /// Whether it has signed a certificate or a revocation list, in DER.
    pub(super) fn has_signed(&self, der: &[u8]) -> bool {
        is_signed_by(der, &self.issuer.key().subject_public_key_info())
    }

    /// Whether it has this distinguished name, in DER.
    pub(super) fn has_name(&self, name: &[u8]) -> anyhow::Result<bool> {
        inspect_certificate(&cert_path(&self.dir, self.name), |certificate| {
            Ok(certificate.subject().as_raw() == name)
        })
    }

    /// A CA that the operator has put into the directory may lack this permission.
    pub(super) fn may_sign_lists(&self) -> bool {
        let usages = self.issuer.key_usages();
        usages.is_empty() || usages.contains(&KeyUsagePurpose::CrlSign)
    }

    pub(super) fn list_path(&self) -> PathBuf {
        list_path(&self.dir, self.name)
    }

    /// Signs a revocation list, and returns it in PEM.
    pub(super) fn sign_list(
        &self,
        number: &BigUint,
        revoked: &RevocationTimes,
    ) -> anyhow::Result<String> {
        let to_serial = |number: &BigUint| SerialNumber::from(number.to_bytes_be());
        let entries = revoked.iter().map(|(serial, unix_s)| RevokedCertParams {
            serial_number: to_serial(serial),
            revocation_time: (UNIX_EPOCH + Duration::from_secs(*unix_s)).into(),
            reason_code: None,
            invalidity_date: None,
        });

        let list = CertificateRevocationListParams {
            this_update: (SystemTime::now() - CLOCK_SKEW).into(),
            // OpenSSL, and so most proxies, reject every client once a list has expired. This is
            // the date that RFC 5280 reserves for "never".
            next_update: rcgen::date_time_ymd(9999, 12, 31)
                + Duration::from_secs(DAY.as_secs() - 1),
            crl_number: to_serial(number),
            issuing_distribution_point: None,
            revoked_certs: entries.collect(),
            key_identifier_method: self.key_identifier()?,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    /// OpenSSL finds the CA of a list by this identifier, so it must be that of the certificate.
    fn key_identifier(&self) -> anyhow::Result<KeyIdMethod> {
        inspect_certificate(&cert_path(&self.dir, self.name), |certificate| {
            let mut extensions = certificate.iter_extensions();
            let own = extensions.find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            });
            Ok(own.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified))
        })
    }
}

fn certificate_params(common_name: Option<&str>, expires_at: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "Quorate");
    if let Some(name) = common_name {
        params.distinguished_name.push(DnType::CommonName, name);
    }

    params.not_before = (SystemTime::now() - CLOCK_SKEW).into();
    params.not_after = expires_at.into();
    params
}

fn stage_cert_and_key(
    staged: &mut StagedFiles,
    dir: &Path,
    name: &str,
    certificate: &rcgen::Certificate,
    key: &KeyPair,
) -> anyhow::Result<()> {
    staged.write(&key_path(dir, name), key.serialize_pem(), SECRET_FILE_MODE)?;
    staged.write(
        &cert_path(dir, name),
        certificate.pem(),
        CERTIFICATE_FILE_MODE,
    )
}
