//! Errors of certificates and handshakes, with messages that say what to do.

use std::{io, path::PathBuf};

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Why certificate files cannot be used. Each message names the flag.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// Only one half of a pair of flags was given, such as a certificate without its key.
    #[error("{given} needs {missing}")]
    Half {
        /// The flag that was given.
        given: &'static str,
        /// The flag that was not.
        missing: &'static str,
    },
    /// A file cannot be read.
    #[error("{flag} {}: {source}", path.display())]
    Read {
        /// The flag.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file does not contain what it should.
    #[error("{flag} {}: {what}", path.display())]
    Content {
        /// The flag.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The key does not match the certificate.
    #[error("{key_flag} {} is not the key of {cert_flag} {}", key.display(), cert.display())]
    KeyMismatch {
        /// Flag of the certificate.
        cert_flag: &'static str,
        /// The certificate.
        cert: PathBuf,
        /// Flag of the key.
        key_flag: &'static str,
        /// The key.
        key: PathBuf,
    },
    /// No CA file was given, and the system has no CAs.
    #[error("this system has no CA certificates: specify the trusted CAs with {0}")]
    NoSystemRoots(&'static str),
    /// Client certificates are required, but no CA is trusted for them.
    #[error("{auth_flag} needs {ca_flag}, the trusted CAs of clients")]
    NoClientCa {
        /// The flag that was given.
        auth_flag: &'static str,
        /// The flag that was not.
        ca_flag: &'static str,
    },
    /// The TLS library rejects the files.
    #[error("{flag}: {source}")]
    Refused {
        /// The flag.
        flag: &'static str,
        /// The error from rustls.
        source: Error,
    },
}

/// Explains why a handshake or connection failed.
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(find_tls_error) {
        Some(tls) => explain_tls_error(tls),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the connection was closed during the TLS handshake".to_owned()
        }
        None => error.to_string(),
    }
}

fn find_tls_error<'e>(
    error: &'e (dyn std::error::Error + Send + Sync + 'static),
) -> Option<&'e Error> {
    let mut next: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = next {
        if let Some(tls) = error.downcast_ref() {
            return Some(tls);
        }

        // `io::Error::source` skips the error that it wraps, and returns the source of that error.
        next = match error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
        {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}

pub(crate) fn explain_tls_error(error: &Error) -> String {
    let text = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the other side's certificate is not from a trusted CA"
        }
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => "the other side's certificate has expired",
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "the other side's certificate is not valid yet",
        Error::InvalidCertificate(CertificateError::Revoked) => {
            "the other side's certificate has been revoked"
        }
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => {
            return format!("the other side's certificate is for another host: {error}");
        }
        Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            "the other side's certificate has none of the allowed names"
        }
        Error::InvalidCertificate(CertificateError::InvalidPurpose) => {
            "the other side's certificate is not for this use: its extended key usage lacks serverAuth or clientAuth"
        }
        Error::InvalidCertificate(CertificateError::Other(reason)) => {
            return format!("the other side's certificate was rejected: {reason}");
        }
        Error::InvalidCertificate(_) => {
            return format!("the other side's certificate was rejected: {error}");
        }
        Error::NoCertificatesPresented => "the client presented no certificate",
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side does not speak TLS"
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the other side requires a client certificate"
        }
        Error::AlertReceived(AlertDescription::UnknownCA) => {
            "the other side does not trust the CA of our certificate"
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the other side reports that our certificate has expired"
        }
        Error::AlertReceived(AlertDescription::CertificateRevoked) => {
            "the other side reports that our certificate has been revoked"
        }
        Error::AlertReceived(AlertDescription::AccessDenied) => {
            "the other side does not allow the names in our certificate"
        }
        Error::AlertReceived(AlertDescription::UnsupportedCertificate) => {
            "the other side rejects our certificate for this purpose: it may lack clientAuth or serverAuth in its extended key usage"
        }
        Error::AlertReceived(
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown,
        ) => "the other side rejects our certificate, or requires one",
        other => return other.to_string(),
    };
    text.to_owned()
}

/// Part of the error for a certificate of the CA that `quorate certs` makes for members.
pub const PEER_CA_HINT: &str = "it belongs to a node's peer port";
/// Part of the error for a certificate of the CA that `quorate certs` makes for clients.
pub const CLIENT_CA_HINT: &str = "it belongs to a client port";
/// A message shows at most this many characters of a CA's name, which the other side controls.
const NAME_CHARS_MAX: usize = 100;

/// A suffix for the error about an untrusted CA, which names that CA. If `quorate certs` made it,
/// the suffix also says which port it is for, because the client has often chosen the wrong port.
pub(crate) fn unknown_issuer_hint(name: &str) -> String {
    let name: String = name.chars().take(NAME_CHARS_MAX).collect();
    match &*name {
        "Quorate peer-ca" => format!(": {PEER_CA_HINT}, issued by {name:?}"),
        "Quorate client-ca" => format!(": {CLIENT_CA_HINT}, issued by {name:?}"),
        _ => format!(": it is issued by {name:?}"),
    }
}

/// Whether an error comes from TLS and not from the network.
pub(crate) fn is_tls_error(error: &io::Error) -> bool {
    error.get_ref().and_then(find_tls_error).is_some()
}
