//! Why a balancer cannot start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use kv_client::LoginError;
use kv_tls::TlsError;

use super::handover::HandoverError;

/// Errors on startup.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error("{flag} {addr}: {}", describe_bind_error(flag, source))]
    Bind {
        /// The flag that sets it.
        flag: &'static str,
        /// The address.
        addr: SocketAddr,
        /// The error returned by the system.
        source: io::Error,
    },
    /// A certificate or a key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The password for the storage nodes cannot be used.
    #[error(transparent)]
    Login(#[from] LoginError),
    /// The client for the store rejected its configuration.
    #[error(transparent)]
    Store(#[from] kv_client::Error),
    /// The access log cannot be opened.
    #[error("--access-log {}", file.display())]
    AccessLog {
        /// The file.
        file: PathBuf,
        /// The error returned by the system.
        source: io::Error,
    },
    /// The balancer would lend its certificate to clients on other machines that have none.
    #[error(
        "anyone who can reach {addr} (--listen-client) would use the store with the certificate in \
         --backend-cert: require client certificates with --cert-file, --key-file and \
         --trusted-ca-file, or confirm this with --allow-anonymous-clients"
    )]
    AnonymousClients {
        /// The address for clients of the store.
        addr: SocketAddr,
    },
    /// A variable asks for a protection that the site would lack.
    #[error(
        "{variable} is a setting of docker-compose.yml, and would not protect this site: use \
         {flags} instead, or unset the variable"
    )]
    ComposeVariable {
        /// The variable's name.
        variable: &'static str,
        /// The flags that have its effect.
        flags: &'static str,
    },
}

fn describe_bind_error(flag: &str, error: &io::Error) -> String {
    let cause = match error.kind() {
        io::ErrorKind::AddrInUse => "the port is in use by another process".into(),
        io::ErrorKind::PermissionDenied => "no permission to use this port".into(),
        io::ErrorKind::AddrNotAvailable => "this machine has no such address".into(),
        _ => error.to_string(),
    };

    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        None => format!("{cause}; choose another ADDR:PORT with {flag}"),
        Some(HandoverError::Declined) => format!(
            "{cause}; choose another ADDR:PORT with {flag}, or stop and replace that balancer with --take-over"
        ),
        Some(HandoverError::NotOffered) => format!(
            "{cause}; --take-over requires a balancer of release 0.1.6 or later that runs on Linux, \
             as the same user and with the same {flag}"
        ),
        Some(HandoverError::WouldClosePort | HandoverError::WouldWeakenPort(_)) => {
            "not taken over, so the other balancer keeps running".to_owned()
        }
        Some(HandoverError::NotReady(reason)) => {
            format!("not taken over, so the other balancer keeps running: {reason}")
        }
    }
}
