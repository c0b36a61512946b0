//! TLS for servers.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use rustls::{
    ServerConfig,
    server::{NoServerSessionStorage, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    AllowedCertificates, FlagNames, PeerCertificate, Protocols, Revocable, TlsError,
    error::explain,
    expiring_clients::ExpiringClients,
    expiry_log::ExpiryLog,
    files,
    reload::ReloadingValue,
    revocable::Presented,
    trust::{self, ClientVerifier, TrustStore},
    validity::{CertificateStatus, Validity, unix_now_s},
};

/// How long a client has to read why its handshake failed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a handshake may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The first byte of every TLS connection: a record of the handshake (RFC 8446, 5.1).
const HANDSHAKE_RECORD: u8 = 22;
/// The response to clients that use HTTP without TLS. It has the same text as that of Go's servers,
/// because people search for it.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// The certificate files of a server.
#[derive(Debug, Clone)]
pub struct ServerFiles {
    /// The certificate and its chain.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The trusted CAs or certificates of clients. If this is set, clients must present a
    /// certificate, as in etcd.
    pub trusted_ca: Option<PathBuf>,
    /// Further restrictions on trusted clients: their permitted names, and revoked certificates.
    pub allowed: AllowedCertificates,
    /// Which versions and cipher suites are accepted.
    pub protocols: Protocols,
    /// The names of the command-line flags for these files, for use in messages.
    pub flags: FlagNames,
}

impl ServerFiles {
    /// Builds the settings from the values of command-line flags; `None` if no file is given.
    /// `flags` holds the names of those flags.
    ///
    /// # Errors
    /// If a file is given without another one that it needs.
    pub fn of_flags(
        flags: FlagNames,
        cert: Option<&PathBuf>,
        key: Option<&PathBuf>,
        trusted_ca: Option<&PathBuf>,
        requires_client_cert: bool,
    ) -> Result<Option<ServerFiles>, TlsError> {
        let cert_and_key = files::require_both_or_neither(flags, cert, key)?;
        if requires_client_cert && trusted_ca.is_none() {
            return Err(TlsError::NoClientCa {
                auth_flag: flags.client_auth,
                ca_flag: flags.ca,
            });
        }

        match cert_and_key {
            Some((cert, key)) => Ok(Some(ServerFiles {
                cert: cert.to_owned(),
                key: key.to_owned(),
                trusted_ca: trusted_ca.cloned(),
                allowed: AllowedCertificates::default(),
                protocols: Protocols::default(),
                flags,
            })),
            // `Half` is the error for one of two flags that need each other.
            None if requires_client_cert || trusted_ca.is_some() => Err(TlsError::Half {
                given: if requires_client_cert {
                    flags.client_auth
                } else {
                    flags.ca
                },
                missing: flags.cert,
            }),
            None => Ok(None),
        }
    }

    /// Whether both trust the same CA or certificate. Clients of one may then also be accepted by
    /// the other.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn shares_trust_with(&self, other: &ServerFiles) -> Result<bool, TlsError> {
        match (&self.trusted_ca, &other.trusted_ca) {
            (Some(path), Some(other_path)) => {
                trust::have_a_key_in_common(self.flags.ca, path, other.flags.ca, other_path)
            }
            _ => Ok(false),
        }
    }

    fn load(&self, previous: Option<&LoadedConfig>) -> Result<LoadedConfig, TlsError> {
        let flags = self.flags;
        let provider = self
            .protocols
            .provider()
            .map_err(|source| TlsError::Refused {
                flag: flags.cert,
                source,
            })?;
        let certified_key = files::load_certified_key(flags, &self.cert, &self.key, &provider)?;
        let mut validities = Vec::from_iter(Validity::from_chain(flags.cert, &certified_key.cert));

        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&self.protocols.versions())
            .map_err(|source| TlsError::Refused {
                flag: flags.cert,
                source,
            })?;
        let verifier = match &self.trusted_ca {
            None => None,
            Some(ca) => {
                let trust_store = TrustStore::from_file(flags.ca, ca)?;
                validities.extend(trust_store.validity(flags.ca));
                let verifier = ClientVerifier::new(trust_store, self.allowed.clone(), provider)?;
                if let Some(previous) = previous.and_then(|loaded| loaded.verifier.as_ref()) {
                    verifier.check_may_replace(previous)?;
                }
                Some(Arc::new(verifier))
            }
        };
        let builder = match &verifier {
            None => builder.with_no_client_auth(),
            Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
        };

        let mut config =
            builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
        // rustls refuses a client that offers none of these.
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        if self.trusted_ca.is_some() {
            // rustls does not verify the certificate of a resumed session. A client that kept
            // resuming would be accepted long after its certificate has expired.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }

        Ok(LoadedConfig {
            config: Arc::new(config),
            verifier,
            validities,
        })
    }
}

struct LoadedConfig {
    config: Arc<ServerConfig>,
    /// `None` if clients present no certificates.
    verifier: Option<Arc<ClientVerifier>>,
    /// The periods in which the certificate and the trusted CAs are valid.
    validities: Vec<Validity>,
}

impl LoadedConfig {
    fn verify(&self, client: &Presented) -> Result<(), rustls::Error> {
        if let Some(verifier) = &self.verifier {
            verifier.verify_client_cert(&client.leaf, &client.intermediates, client.time)?;
        }
        Ok(())
    }
}

impl AsRef<[Validity]> for LoadedConfig {
    fn as_ref(&self) -> &[Validity] {
        &self.validities
    }
}

/// The validity periods of a server's current certificates, and the error of a failed reload.
#[must_use]
pub fn server_certificate_status(tls: &ServerTls) -> CertificateStatus {
    CertificateStatus {
        validities: tls.0.loaded_config.current().validities.clone(),
        failure: tls.0.loaded_config.reload_error(),
    }
}

/// The next expiry among the certificates of recent clients that are overdue for renewal, in
/// seconds since 1970.
#[must_use]
pub fn next_client_expiry(tls: &ServerTls) -> Option<i64> {
    tls.0.expiring_clients.next_expiry(unix_now_s())
}

/// Whether clients must present a certificate.
#[must_use]
pub fn requires_client_certificate(tls: &ServerTls) -> bool {
    tls.0.requires_client_certificate
}

/// Logs warnings about the dates of the server's certificate and CAs, until `tls` and its clones
/// are dropped. Must be called on a Tokio runtime.
pub fn log_server_expiry(tls: &ServerTls) {
    tls.0.expiry_log.start(&tls.0.loaded_config);
}

/// Accepts TLS connections.
#[derive(Clone)]
pub struct ServerTls(ServerState);

#[derive(Clone)]
struct ServerState {
    /// Rebuilt when a file changes.
    loaded_config: Arc<ReloadingValue<LoadedConfig>>,
    expiry_log: ExpiryLog,
    expiring_clients: Arc<ExpiringClients>,
    requires_client_certificate: bool,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerTls")
    }
}

impl ServerTls {
    /// Reads the files.
    ///
    /// # Errors
    /// If they cannot be used.
    pub fn load(files: ServerFiles) -> Result<ServerTls, TlsError> {
        let revocation_path = files.allowed.revoked.as_ref().map(|file| &file.path);
        let paths = [
            Some(&files.cert),
            Some(&files.key),
            files.trusted_ca.as_ref(),
            revocation_path,
        ];
        let paths = paths.into_iter().flatten().cloned().collect();

        Ok(ServerTls(ServerState {
            requires_client_certificate: files.trusted_ca.is_some(),
            loaded_config: Arc::new(ReloadingValue::new(paths, move |previous| {
                files.load(previous)
            })?),
            expiry_log: ExpiryLog::default(),
            expiring_clients: Arc::default(),
        }))
    }

    /// Performs the handshake, within [`HANDSHAKE_TIMEOUT`]. Also returns the identity of the
    /// client, if clients must present a certificate.
    ///
    /// # Errors
    /// If the client does not speak TLS (HTTP clients receive an error response), or the handshake
    /// fails.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Revocable<TlsStream<TcpStream>>, Option<PeerCertificate>)> {
        let handshake = async {
            if !begins_tls(&stream).await? {
                return Err(reject_plain_http(stream).await);
            }

            let loaded = self.0.loaded_config.current();
            let acceptor = TlsAcceptor::from(loaded.config.clone());
            match acceptor.accept(stream).into_fallible().await {
                Ok(stream) => Ok((stream, loaded)),
                Err((error, stream)) => {
                    drain_and_close(stream).await;
                    Err(io::Error::other(explain(&error)))
                }
            }
        };

        let (stream, loaded) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(result) => result?,
            Err(_) => {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the TLS handshake timed out",
                ));
            }
        };

        let (socket, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(<[_]>::first);
        if let (Some(certificate), Ok(address)) = (certificate, socket.peer_addr()) {
            self.0
                .expiring_clients
                .observe(certificate, address.ip(), unix_now_s());
        }

        let peer = certificate.map(PeerCertificate::from_certificate);
        let rejection = Presented::from_handshake(socket, session).map(|client| {
            client.wait_for_rejection(&self.0.loaded_config, loaded, LoadedConfig::verify)
        });
        Ok((Revocable::new(stream, rejection), peer))
    }
}

/// Whether a connection begins with a TLS handshake. Waits up to [`HANDSHAKE_TIMEOUT`] for the
/// first byte, and leaves it unread.
///
/// # Errors
/// Those of the socket, or `UnexpectedEof` if it was closed before any data arrived.
pub async fn begins_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    let peeked = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    match peeked.map_err(|_| io::ErrorKind::TimedOut)?? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0] == HANDSHAKE_RECORD),
    }
}

/// Lets the client read why its handshake failed. Closing a socket with unread bytes would reset
/// the connection, and the reason would be lost.
async fn drain_and_close(mut stream: TcpStream) {
    let mut unread = [0; 4096];
    let draining = async {
        stream.shutdown().await?;
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT, draining).await;
}

async fn reject_plain_http(mut stream: TcpStream) -> io::Error {
    // Read first: closing a socket with unread bytes would reset the connection, and the response
    // would be lost.
    let mut head = [0; 4096];
    let _ = stream.try_read(&mut head);
    let _ = stream.write_all(PLAIN_HTTP_RESPONSE).await;
    let _ = stream.shutdown().await;
    io::Error::new(io::ErrorKind::InvalidData, "the client does not speak TLS")
}
