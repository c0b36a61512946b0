//! Reads certificates, keys and revocation lists as people save them: PEM in any encoding and
//! layout, or DER.
//!
//! Errors have the kind [`io::ErrorKind::InvalidData`] if the contents are at fault, and never
//! quote them. Callers add the flag and [the path](shown).

mod blocks;

use std::{io, path::Path};

pub use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

use crate::{der, secrets, weak_key};
use blocks::{Block, BlockKind, PemFile};

/// The largest file with certificates or keys. All public CAs together take 0.2 MiB.
pub const FILE_BYTES_MAX: usize = 16 << 20;
/// The largest file with revocation lists: a million certificates.
const REVOCATION_FILE_BYTES_MAX: usize = 64 << 20;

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
    let certificates = read_blocks_of_kind(path, FILE_BYTES_MAX, BlockKind::Certificate)?;
    Ok(certificates.into_iter().map(Into::into).collect())
}

/// Reads the revocation lists of a file, at least one.
pub(crate) fn revocation_lists(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    read_blocks_of_kind(path, REVOCATION_FILE_BYTES_MAX, BlockKind::RevocationList)
}

/// Reads the first private key of a file.
///
/// # Errors
/// If it cannot be read or has none, or the key is damaged, encrypted, weak or of an unsupported
/// kind.
pub fn private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let file = read_pem_file(path, FILE_BYTES_MAX)?;

    // As in Go, the contents decide the format: people who add markers by hand often choose the
    // wrong ones.
    let block = find_block(&file, BlockKind::PrivateKey)?;
    let keys = crate::crypto::provider()
        .map_err(io::Error::other)?
        .key_provider;
    let weakness = match PrivateKeyDer::try_from(block_der(block)?.to_vec()) {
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
    let file = read_pem_file(path, FILE_BYTES_MAX)?;
    let block = find_block(&file, BlockKind::PublicKey)
        .or_else(|error| find_block(&file, BlockKind::Certificate).or(Err(error)))?;
    let der = block_der(block)?;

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

fn read_pem_file(path: &Path, bytes_max: usize) -> io::Result<PemFile> {
    match kv_input::read(path, bytes_max) {
        Ok(bytes) => Ok(PemFile::parse(&bytes)),
        // `shown` hides a path that looks like PEM or a key, which the user has passed by mistake.
        Err(_) if shown(path) != path => Err(invalid_data(
            "expected the path of a file, not its contents".to_owned(),
        )),
        Err(error) => Err(error),
    }
}

/// The contents of all blocks of a kind, at least one.
fn read_blocks_of_kind(path: &Path, bytes_max: usize, kind: BlockKind) -> io::Result<Vec<Vec<u8>>> {
    let file = read_pem_file(path, bytes_max)?;
    // Fails with an explanation if there is no such block.
    find_block(&file, kind)?;
    let matching = file.blocks.iter().filter(|block| block.kind == kind);
    let contents = matching
        .map(|block| block_der(block).map(<[u8]>::to_vec))
        .collect::<io::Result<_>>()?;

    let unsupported = file.blocks.iter().find(|block| {
        matches!(
            block.kind,
            BlockKind::TrustedCertificate | BlockKind::Pkcs7 | BlockKind::Pkcs12
        )
    });
    // Stray data lies outside all blocks, but looks like a part of a damaged one.
    if let Some(cause) = unsupported
        .and_then(describe_block)
        .or(file.stray_data_error)
    {
        // The file is still accepted, so that an upgrade does not keep a server from starting. The
        // level is `error`, because command-line clients hide warnings by default.
        tracing::error!("a part of {} is skipped: {cause}", path.display());
    }
    Ok(contents)
}

/// The first block of a kind. If there is none, the error says what the file contains instead.
fn find_block(file: &PemFile, kind: BlockKind) -> io::Result<&Block> {
    if let Some(block) = file.blocks.iter().find(|block| block.kind == kind) {
        return Ok(block);
    }

    let cause = explain_missing_block(file, kind);
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    Err(invalid_data(format!(
        "no PEM {} found{cause}",
        kind_name(kind)
    )))
}

/// The most likely reason why a file has no block of this kind.
fn explain_missing_block(file: &PemFile, kind: BlockKind) -> Option<String> {
    // A key in an unusable format explains more than anything else in the file.
    if kind == BlockKind::PrivateKey
        && let Some(key) = file
            .blocks
            .iter()
            .find(|block| matches!(block.kind, BlockKind::EncryptedKey | BlockKind::SshKey))
    {
        return describe_block(key);
    }

    file.stray_data_error
        .clone()
        .or_else(|| file.blocks.iter().find_map(describe_block))
}

/// The DER of a block, if it is complete.
fn block_der(block: &Block) -> io::Result<&[u8]> {
    let cause = match &block.der {
        // Keys are left to the crypto library, which tolerates bytes after their end.
        Ok(der) if block.kind == BlockKind::PrivateKey || der::parse_sequence(der).is_some() => {
            return Ok(der);
        }
        Ok(_) => "a part of it is missing or repeated",
        Err(cause) => cause,
    };

    Err(invalid_data(format!(
        "the {} at line {} is damaged: {cause}",
        kind_name(block.kind),
        block.line
    )))
}

fn kind_name(kind: BlockKind) -> &'static str {
    match kind {
        BlockKind::Certificate => "certificate",
        BlockKind::RevocationList => "revocation list",
        BlockKind::PublicKey => "public key",
        _ => "key",
    }
}

/// Describes an unexpected block for an error message, with a conversion command if one helps.
fn describe_block(block: &Block) -> Option<String> {
    let description = match block.kind {
        BlockKind::Certificate => "a certificate",
        BlockKind::TrustedCertificate => {
            "a TRUSTED CERTIFICATE of OpenSSL: convert it with `openssl x509 -in FILE`"
        }
        BlockKind::CertificateRequest => "a certificate request, which a CA has yet to sign",
        BlockKind::RevocationList => "a revocation list",
        BlockKind::PrivateKey => "a private key",
        BlockKind::EncryptedKey => {
            "an encrypted key: remove its passphrase with `openssl pkey -in FILE -out NEW`"
        }
        BlockKind::SshKey => {
            "a key in the format of OpenSSH: convert a copy with `ssh-keygen -p -m PKCS8 -f FILE`"
        }
        BlockKind::PublicKey => "a public key",
        BlockKind::Pkcs7 => {
            "PKCS#7: convert it with `openssl pkcs7 -print_certs -in FILE`, and `-inform DER` if it is binary"
        }
        BlockKind::Pkcs12 => "PKCS#12: convert it with `openssl pkcs12 -nodes -in FILE -out NEW`",
        BlockKind::Other => return None,
    };
    Some(format!("it contains {description}"))
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
