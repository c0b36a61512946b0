//! Addresses and TLS for all programs: certificate files, handshakes and connections.
//!
//! TLS 1.2 is the minimum, implemented by rustls; servers can be stricter
//! ([`Protocols`]). Changed files are reloaded without a restart; if they do not fit together, the
//! old ones remain in use. Errors in the files are reported at startup with the name of the flag
//! and the file. Handshakes are limited to [`HANDSHAKE_TIMEOUT`]. An open connection fails once the
//! reloaded files no longer accept the other side ([`Revocable`]).
//!
//! The feature `aws-lc`, which is the default, or `ring` chooses the crypto provider.
//!
//! Callers define the flags, and decide what the owner of a certificate ([`PeerCertificate`]) may
//! do.
//!
//! Two wrappers for streams help clients: `Corked` sends the headers of an HTTP/2 request in one
//! packet with its body, and `Heard` reports when the first byte from the server has arrived.

pub mod address;
mod client;
mod connector;
mod corked;
mod crypto;
mod der;
mod error;
mod expiring_clients;
mod expiry_log;
mod files;
mod heard;
mod identity;
pub mod pem;
mod protocols;
mod reload;
mod revocable;
mod revocation;
pub mod secrets;
mod server;
mod signature;
// Rewrites certificates that Go accepts into a form that rustls can verify.
mod stand_in;
mod stream;
mod sync;
#[cfg(feature = "testing")]
pub mod testing;
mod trust;
mod validity;
mod weak_key;

pub use client::{Alpn, ClientFiles, ClientTls};
pub use connector::Connector;
pub use corked::Corked;
pub use error::{TlsError, explain};
// The names of the flags that give the certificate files, for error messages.
pub use files::FlagNames;
pub use heard::{Heard, notify_on_first_byte};
pub use identity::PeerCertificate;
pub use protocols::{Protocols, Version, cipher_suite};
pub use revocable::Revocable;
pub use revocation::RevocationFile;
pub use rustls::{CipherSuite, pki_types::ServerName};
pub use server::{HANDSHAKE_TIMEOUT, ServerFiles, ServerTls, begins_tls};
pub use stream::{AnyStream, ReadWrite, Stream};
pub use tokio_rustls::server::TlsStream as ServerTlsStream;
// Restricts the trusted certificates to those that have an allowed name and are not revoked.
pub use trust::AllowedCertificates;
#[cfg(any(all(test, feature = "testing"), feature = "fuzzing"))]
#[doc(hidden)]
pub use trust::fuzz;

/// For the other crates of Quorate. Not a stable API.
#[doc(hidden)]
pub mod internals {
    pub use crate::{
        client::client_certificate_status,
        error::{CLIENT_CA_HINT, PEER_CA_HINT},
        revocation::read_revocation_lists,
        secrets::redact_secrets,
        server::{
            log_server_expiry, next_client_expiry, requires_client_certificate,
            server_certificate_status,
        },
        signature::is_signed_by,
        validity::{CertificateStatus, DateProblem, SelfIssued, Validity, unix_now_s},
    };
}
