//! Reads certificates, keys and revocation lists from PEM files.
//!
//! Errors have the kind [`io::ErrorKind::InvalidData`] if the contents are at fault, and never
//! quote them. Callers add the flag and [the path](shown).

mod file;

use std::{io, path::Path};

use rustls::pki_types::pem::SectionKind;
pub use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

use crate::{der, secrets, weak_key};
use file::PemFile;

/// The largest file with certificates or keys. All public CAs together take 0.2 MiB.
pub const FILE_BYTES_MAX: usize = 16 << 20;
/// The largest file with revocation lists: a million certificates.
const REVOCATION_FILE_BYTES_MAX: usize = 64 << 20;

/// The kinds of blocks that hold a private key.
const PRIVATE_KEY_KINDS: [SectionKind; 3] = [
    SectionKind::PrivateKey,
    SectionKind::RsaPrivateKey,
    SectionKind::EcPrivateKey,
];

/// The path as a message may show it. Users sometimes pass a key itself instead of its path, as
/// other programs allow. Such a "path" is replaced with a placeholder.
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
    let file = parse(&read(path, FILE_BYTES_MAX)?)?;
    let certificates = complete_blocks(&file, SectionKind::Certificate)?;
    Ok(certificates.into_iter().map(Into::into).collect())
}

/// Reads the revocation lists of a file, at least one. As in etcd, the file may also be one list in
/// DER.
pub(crate) fn revocation_lists(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let bytes = read(path, REVOCATION_FILE_BYTES_MAX)?;
    if der::parse_sequence(&bytes).is_some() {
        return Ok(vec![bytes]);
    }
    complete_blocks(&parse(&bytes)?, SectionKind::Crl)
}

/// Reads the first private key of a file.
///
/// # Errors
/// If it cannot be read or has none, or the key is damaged, encrypted, weak or of an unsupported
/// kind.
pub fn private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let file = parse(&read(path, FILE_BYTES_MAX)?)?;

    // As in Go, the contents decide the format: people who add markers by hand often choose the
    // wrong ones.
    let der = find_block(&file, &PRIVATE_KEY_KINDS)
        .ok_or_else(|| missing_block_error(&file, SectionKind::PrivateKey))?;
    let keys = crate::crypto::provider()
        .map_err(io::Error::other)?
        .key_provider;
    let weakness = match PrivateKeyDer::try_from(der.to_vec()) {
        Ok(key) if keys.load_private_key(key.clone_key()).is_ok() => return Ok(key),
        // The crypto library rejects the key. Check for a weakness, to give a more precise reason.
        Ok(key) => weak_key::private_key_weakness(&key),
        Err(_) => None,
    };

    Err(invalid_data(match weakness {
        Some(weakness) => format!("it is {weakness}"),
        None => {
            "the key is damaged or of an unsupported kind: use RSA, ECDSA with P-256, P-384 or \
                 P-521, or Ed25519"
                .to_owned()
        }
    }))
}

/// A public key in DER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicKey {
    /// A `SubjectPublicKeyInfo`: the key and its algorithm. Its PEM label is `PUBLIC KEY`.
    Info(Vec<u8>),
    /// A bare RSA modulus and exponent. Its PEM label is `RSA PUBLIC KEY`.
    Rsa(Vec<u8>),
}

/// Reads the first public key of a file, or else that of its first certificate.
///
/// # Errors
/// If it cannot be read or has neither, or the key is damaged or weak.
pub fn public_key(path: &Path) -> io::Result<PublicKey> {
    let file = parse(&read(path, FILE_BYTES_MAX)?)?;
    let der = find_block(&file, &[SectionKind::PublicKey])
        .or_else(|| find_block(&file, &[SectionKind::Certificate]))
        .ok_or_else(|| missing_block_error(&file, SectionKind::PublicKey))?;

    let key_info = match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Some(certificate.tbs_certificate.subject_pki),
        Err(_) => SubjectPublicKeyInfo::from_der(der)
            .ok()
            .map(|(_, info)| info),
    };
    let (key, weakness) = match (key_info, der::parse_sequence(der).as_deref()) {
        (Some(info), _) => (
            PublicKey::Info(info.raw.to_vec()),
            weak_key::public_key_weakness(&info),
        ),
        // A bare RSA key is a sequence of the modulus and the exponent.
        (None, Some([modulus, _exponent])) => (
            PublicKey::Rsa(der.to_vec()),
            weak_key::modulus_weakness(modulus.contents),
        ),
        _ => return Err(invalid_data("the public key is damaged".to_owned())),
    };

    match weakness {
        Some(weakness) => Err(invalid_data(format!("it is {weakness}"))),
        None => Ok(key),
    }
}

fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    match kv_input::read(path, bytes_max) {
        // `shown` hides a path that looks like PEM or a key, which the user has passed by mistake.
        Err(_) if shown(path) != path => Err(invalid_data(
            "expected the path of a file, not its contents".to_owned(),
        )),
        result => result,
    }
}

fn parse(bytes: &[u8]) -> io::Result<PemFile> {
    PemFile::parse(bytes).map_err(invalid_data)
}

/// The DER of all blocks of a kind, at least one.
fn complete_blocks(file: &PemFile, kind: SectionKind) -> io::Result<Vec<Vec<u8>>> {
    let blocks = file.blocks.iter().filter(|block| block.0 == kind);
    let blocks: Vec<_> = blocks.map(|(_, der)| der.clone()).collect();
    if blocks.is_empty() {
        return Err(missing_block_error(file, kind));
    }

    match blocks
        .iter()
        .position(|der| der::parse_sequence(der).is_none())
    {
        None => Ok(blocks),
        Some(index) => Err(invalid_data(format!(
            "{} {} is damaged: a part of it is missing or repeated",
            kind_name(kind),
            index + 1
        ))),
    }
}

/// The DER of the first block that has one of these kinds.
fn find_block<'a>(file: &'a PemFile, kinds: &[SectionKind]) -> Option<&'a [u8]> {
    let block = file.blocks.iter().find(|(kind, _)| kinds.contains(kind));
    block.map(|(_, der)| der.as_slice())
}

/// Says what the file contains instead of a block of this kind.
fn missing_block_error(file: &PemFile, kind: SectionKind) -> io::Error {
    // A key in an unusable format explains more than anything else in the file.
    let cause = match (file.unsupported_key, file.blocks.first()) {
        (Some(description), _) => format!(": it contains {description}"),
        (None, Some((other, _))) => format!(": it contains a {}", kind_name(*other)),
        (None, None) => String::new(),
    };
    invalid_data(format!("no PEM {} found{cause}", kind_name(kind)))
}

fn kind_name(kind: SectionKind) -> &'static str {
    match kind {
        SectionKind::Certificate => "certificate",
        SectionKind::Csr => "certificate request",
        SectionKind::Crl => "revocation list",
        SectionKind::PublicKey => "public key",
        _ if PRIVATE_KEY_KINDS.contains(&kind) => "private key",
        _ => "block of another kind",
    }
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
