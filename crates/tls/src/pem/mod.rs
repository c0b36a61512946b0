//! Reads certificates, keys and revocation lists as people save them: PEM in any encoding and
//! layout, or DER.
//!
//! Errors have the kind [`io::ErrorKind::InvalidData`] if the contents are at fault, and never
//! quote them. Callers add the flag and [the path](shown).

mod blocks;

use std::{io, path::Path};

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
pub use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

use crate::{der, secrets, weak};
use blocks::{Block, Blocks, Kind};

/// The largest file with certificates or keys. All public CAs together take 0.2 MiB.
pub const FILE_BYTES_MAX: usize = 16 << 20;
/// The largest file with revocation lists: a million certificates.
const LISTS_BYTES_MAX: usize = 64 << 20;

/// The path for a message. Some programs take a key where we take its path, and the key must not be
/// shown.
#[must_use]
pub fn shown(path: &Path) -> &Path {
    let text = path.to_string_lossy();
    if text.contains("-----BEGIN") || secrets::hide_keys(&text) != text {
        Path::new(secrets::HIDDEN)
    } else {
        path
    }
}

/// Reads the certificates of a file, at least one.
///
/// # Errors
/// If it cannot be read, has none, or one is damaged.
pub fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let all = all_of(path, FILE_BYTES_MAX, Kind::Certificate)?;
    Ok(all.into_iter().map(Into::into).collect())
}

/// Reads the revocation lists of a file, at least one.
pub(crate) fn revocation_lists(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    all_of(path, LISTS_BYTES_MAX, Kind::RevocationList)
}

/// Reads the first private key of a file.
///
/// # Errors
/// If it cannot be read or has none, or the key is damaged, encrypted, weak or of an unsupported
/// kind.
pub fn private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let blocks = read(path, FILE_BYTES_MAX)?;
    // As in Go, the contents decide the format: people who add markers by hand often choose the
    // wrong ones.
    let key = PrivateKeyDer::try_from(contents(first(&blocks, Kind::PrivateKey)?)?.to_vec());
    match key {
        Ok(key) if any_supported_type(&key).is_ok() => Ok(key),
        _ => Err(invalid(match key.ok().as_ref().and_then(weak::private_key) {
            Some(weakness) => format!("it is {weakness}"),
            None => "the key is damaged or of an unsupported kind: use RSA, ECDSA with P-256, P-384 or P-521, or Ed25519".to_owned(),
        })),
    }
}

/// A public key in DER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicKey {
    /// With its algorithm, which PEM calls `PUBLIC KEY`.
    Info(Vec<u8>),
    /// Only the numbers of RSA, which PEM calls `RSA PUBLIC KEY`.
    Rsa(Vec<u8>),
}

/// Reads the first public key of a file, or else that of its first certificate.
///
/// # Errors
/// If it cannot be read or has neither, or the key is damaged or weak.
pub fn public_key(path: &Path) -> io::Result<PublicKey> {
    let blocks = read(path, FILE_BYTES_MAX)?;
    let block = first(&blocks, Kind::PublicKey)
        .or_else(|none| first(&blocks, Kind::Certificate).or(Err(none)))?;
    let der = contents(block)?;
    let info = match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Some(certificate.tbs_certificate.subject_pki),
        Err(_) => SubjectPublicKeyInfo::from_der(der)
            .ok()
            .map(|(_, info)| info),
    };
    let (key, weakness) = match (info, der::fields(der).as_deref()) {
        (Some(info), _) => (PublicKey::Info(info.raw.to_vec()), weak::public_key(&info)),
        (None, Some([modulus, _])) => (
            PublicKey::Rsa(der.to_vec()),
            weak::modulus(modulus.contents),
        ),
        _ => return Err(invalid("the public key is damaged".to_owned())),
    };
    weakness.map_or(Ok(key), |weakness| {
        Err(invalid(format!("it is {weakness}")))
    })
}

fn read(path: &Path, bytes_max: usize) -> io::Result<Blocks> {
    match kv_input::read(path, bytes_max) {
        Ok(bytes) => Ok(Blocks::of(&bytes)),
        Err(_) if shown(path) != path => Err(invalid(
            "expected the path of a file, not its contents".to_owned(),
        )),
        Err(error) => Err(error),
    }
}

/// The contents of all blocks of a kind, at least one.
fn all_of(path: &Path, bytes_max: usize, kind: Kind) -> io::Result<Vec<Vec<u8>>> {
    let blocks = read(path, bytes_max)?;
    first(&blocks, kind)?;
    let wanted = blocks.all.iter().filter(|block| block.kind == kind);
    let all = wanted
        .map(|block| contents(block).map(<[u8]>::to_vec))
        .collect::<io::Result<_>>()?;
    let is_container = |block: &&Block| {
        matches!(
            block.kind,
            Kind::TrustedCertificate | Kind::Pkcs7 | Kind::Pkcs12
        )
    };
    if let Some(cause) = blocks
        .all
        .iter()
        .find(is_container)
        .and_then(advice)
        .or(blocks.stray)
    {
        // Servers have started with such files before, so they still do. Clients show only messages
        // of this level.
        tracing::error!("a part of {} is skipped: {cause}", path.display());
    }
    Ok(all)
}

/// The first block of a kind. If there is none, the error says what the file contains instead.
fn first(blocks: &Blocks, kind: Kind) -> io::Result<&Block> {
    blocks
        .all
        .iter()
        .find(|block| block.kind == kind)
        .ok_or_else(|| {
            let is_key = |block: &&Block| matches!(block.kind, Kind::EncryptedKey | Kind::SshKey);
            let key = blocks
                .all
                .iter()
                .find(is_key)
                .filter(|_| kind == Kind::PrivateKey);
            let instead = || blocks.all.iter().find_map(advice);
            let cause = key
                .and_then(advice)
                .or_else(|| blocks.stray.clone())
                .or_else(instead);
            let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
            invalid(format!("no PEM {} found{cause}", name(kind)))
        })
}

/// The DER of a block, if it is complete.
fn contents(block: &Block) -> io::Result<&[u8]> {
    let cause = match &block.der {
        // Keys are left to the crypto library, which tolerates bytes after their end.
        Ok(der) if block.kind == Kind::PrivateKey || der::fields(der).is_some() => return Ok(der),
        Ok(_) => "a part of it is missing or repeated",
        Err(cause) => cause,
    };
    Err(invalid(format!(
        "the {} at line {} is damaged: {cause}",
        name(block.kind),
        block.line
    )))
}

fn name(kind: Kind) -> &'static str {
    match kind {
        Kind::Certificate => "certificate",
        Kind::RevocationList => "revocation list",
        Kind::PublicKey => "public key",
        _ => "key",
    }
}

/// Says what a block is, for somebody who expected something else.
fn advice(block: &Block) -> Option<String> {
    let what = match block.kind {
        Kind::Certificate => "a certificate",
        Kind::TrustedCertificate => {
            "a TRUSTED CERTIFICATE of OpenSSL: convert it with `openssl x509 -in FILE`"
        }
        Kind::Request => "a certificate request, which a CA has yet to sign",
        Kind::RevocationList => "a revocation list",
        Kind::PrivateKey => "a private key",
        Kind::EncryptedKey => {
            "an encrypted key: remove its passphrase with `openssl pkey -in FILE -out NEW`"
        }
        Kind::SshKey => {
            "a key in the format of OpenSSH: convert a copy with `ssh-keygen -p -m PKCS8 -f FILE`"
        }
        Kind::PublicKey => "a public key",
        Kind::Pkcs7 => {
            "PKCS#7: convert it with `openssl pkcs7 -print_certs -in FILE`, and `-inform DER` if it is binary"
        }
        Kind::Pkcs12 => "PKCS#12: convert it with `openssl pkcs12 -nodes -in FILE -out NEW`",
        Kind::Other => return None,
    };
    Some(format!("it contains {what}"))
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
