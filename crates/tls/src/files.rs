//! Loads the TLS files given in flags. Errors name the flag and the file.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustls::{
    crypto::CryptoProvider, pki_types::CertificateDer, server::ParsedCertificate,
    sign::CertifiedKey,
};

use crate::{PeerCertificate, TlsError, pem, stand_in::StandIn};

/// The names of the command-line flags for TLS files, for use in error messages.
#[derive(Debug, Clone, Copy)]
pub struct FlagNames {
    /// The flag for the certificate.
    pub cert: &'static str,
    /// The flag for the private key.
    pub key: &'static str,
    /// The flag for the trusted CAs.
    pub ca: &'static str,
    /// The flag that makes clients present a certificate; empty if there is no such flag.
    pub client_auth: &'static str,
}

/// Requires both files or neither.
pub(crate) fn require_both_or_neither<'p>(
    flags: FlagNames,
    cert: Option<&'p PathBuf>,
    key: Option<&'p PathBuf>,
) -> Result<Option<(&'p Path, &'p Path)>, TlsError> {
    // `Half` is the error for a flag that was given without its counterpart.
    let missing_flag = |given, missing| Err(TlsError::Half { given, missing });
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) => Ok(None),
        (Some(_), None) => missing_flag(flags.cert, flags.key),
        (None, Some(_)) => missing_flag(flags.key, flags.cert),
    }
}

/// Reads a certificate chain and a private key. The returned chain begins with the leaf, which is
/// the certificate that matches the key, wherever that is in the file.
pub(crate) fn load_certified_key(
    flags: FlagNames,
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let mut chain = load_certificates(flags.cert, cert)?;
    let private_key = load_file(flags.key, key, pem::private_key)?;
    let private_key = provider.key_provider.load_private_key(private_key);
    let private_key = private_key.map_err(|source| TlsError::Refused {
        flag: flags.key,
        source,
    })?;

    let parse_public_key = |certificate: &CertificateDer<'_>| {
        // webpki cannot parse some certificates that Go accepts. A `StandIn` is an equivalent copy
        // that it can parse.
        let stand_in = StandIn::for_leaf(certificate).certificate;
        ParsedCertificate::try_from(&stand_in).map(|parsed| parsed.subject_public_key_info())
    };
    let expected_key = private_key.public_key();
    let leaf_index = chain.iter().position(|certificate| {
        parse_public_key(certificate).is_ok_and(|actual| Some(&actual) == expected_key.as_ref())
    });
    let Some(leaf_index) = leaf_index else {
        // A certificate that cannot be parsed may be the leaf, so that error takes precedence.
        let parse_error = chain
            .iter()
            .find_map(|certificate| parse_public_key(certificate).err());
        return Err(match parse_error {
            Some(source) => TlsError::Refused {
                flag: flags.cert,
                source,
            },
            None => TlsError::KeyMismatch {
                cert_flag: flags.cert,
                cert: cert.to_owned(),
                key_flag: flags.key,
                key: key.to_owned(),
            },
        });
    };

    // If the leaf is not first, the file lists the chain from the root down. TLS needs the reverse.
    chain[..=leaf_index].reverse();
    Ok(CertifiedKey::new(chain, private_key))
}

/// Rejects a certificate with a common name. etcd treats the name as a user, but a proxy must not
/// be one.
///
/// # Errors
/// If it has one.
pub(crate) fn reject_common_name(
    flag: &'static str,
    path: &Path,
    certified_key: &CertifiedKey,
) -> Result<(), TlsError> {
    match certified_key
        .cert
        .first()
        .map(PeerCertificate::from_certificate)
    {
        Some(leaf) if !leaf.common_name.is_empty() => Err(TlsError::Content {
            flag,
            path: path.to_owned(),
            what: format!(
                "it has the common name {:?}, so every client would act as that user: issue a certificate \
                 without a common name",
                leaf.common_name
            ),
        }),
        _ => Ok(()),
    }
}

/// Reads the certificates of a file, at least one.
pub(crate) fn load_certificates(
    flag: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    load_file(flag, path, pem::certificates)
}

/// Reads a file with a function of [`pem`], and adds the flag and the file to its error.
pub(crate) fn load_file<T>(
    flag: &'static str,
    path: &Path,
    read: fn(&Path) -> io::Result<T>,
) -> Result<T, TlsError> {
    read(path).map_err(|source| {
        // `shown` hides the path if it is a key that was given in place of a file name.
        let path = pem::shown(path).to_owned();
        match source.kind() {
            io::ErrorKind::InvalidData => TlsError::Content {
                flag,
                path,
                what: source.to_string(),
            },
            _ => TlsError::Read { flag, path, source },
        }
    })
}
