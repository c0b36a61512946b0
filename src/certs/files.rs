//! The names and permissions of the files in a directory of certificates, and how to read them.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use kv_tls::pem;
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub(super) const CLIENT_CA: &str = "client-ca";
pub(super) const PEER_CA: &str = "peer-ca";

/// The permissions of files that contain keys or passwords.
pub(super) const SECRET_FILE_MODE: u32 = 0o600;
pub(super) const CERTIFICATE_FILE_MODE: u32 = 0o644;

pub(super) fn cert_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.pem"))
}

pub(super) fn key_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}-key.pem"))
}

/// The PKCS #12 file of a user, and the file with its password.
pub(super) fn pkcs12_and_password_paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (
        dir.join(format!("{name}.p12")),
        dir.join(format!("{name}.password")),
    )
}

/// The revocation list of a CA: `client-crl.pem` for `client-ca`.
pub(super) fn list_path(dir: &Path, ca: &str) -> PathBuf {
    dir.join(format!("{}-crl.pem", ca.trim_end_matches("-ca")))
}

/// The serial number of a certificate.
pub(super) fn read_serial(path: &Path) -> anyhow::Result<BigUint> {
    inspect_certificate(path, |certificate| Ok(certificate.serial.clone()))
}

/// The hosts of a certificate, or none if the file does not exist.
pub(super) fn read_hosts(path: &Path) -> anyhow::Result<Vec<String>> {
    if !path.exists() {
        return Ok(Vec::new());
    }

    inspect_certificate(path, |certificate| {
        let names = certificate.subject_alternative_name()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let hosts = names.map(|name| match name {
            GeneralName::DNSName(name) => Ok((*name).to_owned()),
            GeneralName::IPAddress(bytes) => Ok(decode_ip_address(bytes)?.to_string()),
            other => bail!("{} is for {other}, which is not a host", path.display()),
        });
        hosts.collect()
    })
}

/// The users who have certificates in this directory.
pub(super) fn list_users(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut users = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let name = entry?.file_name();
        let user = name
            .to_str()
            .and_then(|name| name.strip_prefix("user-")?.strip_suffix(".pem"));
        // `user-NAME-key.pem` matches the pattern too, but only a certificate has a key beside it.
        if let Some(user) = user
            && key_path(dir, &format!("user-{user}")).exists()
        {
            users.push(user.to_owned());
        }
    }
    Ok(users)
}

fn decode_ip_address(bytes: &[u8]) -> anyhow::Result<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).context("an address has 4 or 16 bytes")
}

/// Parses the first certificate in a file, and returns what `extract` takes from it.
pub(super) fn inspect_certificate<T>(
    path: &Path,
    extract: impl FnOnce(&X509Certificate<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let der = read_first_certificate(path)?;
    let (_, certificate) = X509Certificate::from_der(&der)
        .with_context(|| format!("{} is not a certificate", path.display()))?;
    extract(&certificate)
}

pub(super) fn read_first_certificate(path: &Path) -> anyhow::Result<pem::CertificateDer<'static>> {
    let certificates =
        pem::certificates(path).with_context(|| format!("cannot read {}", path.display()))?;
    certificates.into_iter().next().context("no certificate")
}
