//! TLS for clients.

use std::{cell::RefCell, io, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, client::danger::ServerCertVerifier, pki_types::ServerName, sign::SingleCertAndKey,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    AllowedCertificates, FlagNames, HANDSHAKE_TIMEOUT, Revocable, TlsError,
    error::{explain, is_tls_error, unknown_issuer_hint},
    expiry_log::ExpiryLog,
    files,
    reload::ReloadingValue,
    revocable::Presented,
    trust::{ServerVerifier, TrustStore, UNKNOWN_ISSUER},
    validity::{CertificateStatus, Validity},
};

/// The certificate files of a client.
#[derive(Debug, Clone)]
pub struct ClientFiles {
    /// The trusted CAs or certificates of servers. `None` for the CAs of the system.
    pub ca: Option<PathBuf>,
    /// Further restrictions on trusted servers: their permitted names, and revoked certificates.
    pub allowed: AllowedCertificates,
    /// The client's certificate and its chain, for servers that require one.
    pub cert: Option<PathBuf>,
    /// The private key of the certificate.
    pub key: Option<PathBuf>,
    /// Accept any server certificate, for any host. Anyone between client and server can then read
    /// and change everything.
    pub insecure_skip_verify: bool,
    /// The names of the command-line flags for these files, for use in messages.
    pub flags: FlagNames,
}

/// The application protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alpn {
    /// HTTP/2.
    Http2,
    /// HTTP/1.1.
    Http1,
}

struct ClientConfigs {
    http2: Arc<ClientConfig>,
    http1: Arc<ClientConfig>,
    verifier: Arc<ServerVerifier>,
    /// The validity periods of the client's certificate and of the CAs, for expiry warnings.
    validities: Vec<Validity>,
}

impl ClientConfigs {
    fn verify(&self, server: &Presented, host: &ServerName<'_>) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = (&server.leaf, &server.intermediates);
        let ocsp_response = &[];
        self.verifier
            .verify_server_cert(leaf, intermediates, host, ocsp_response, server.time)
            .map(drop)
    }
}

impl AsRef<[Validity]> for ClientConfigs {
    fn as_ref(&self) -> &[Validity] {
        &self.validities
    }
}

impl ClientFiles {
    /// Reads the files. With `is_for_proxy`, a client certificate must not have a common name.
    fn load(
        &self,
        is_for_proxy: bool,
        previous: Option<&ClientConfigs>,
    ) -> Result<ClientConfigs, TlsError> {
        let flags = self.flags;
        let refused = |source| TlsError::Refused {
            flag: flags.ca,
            source,
        };
        let provider = Arc::new(crate::crypto::provider().map_err(refused)?);
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(refused)?;

        let trust_store = match &self.ca {
            _ if self.insecure_skip_verify => None,
            Some(ca) => Some(TrustStore::from_file(flags.ca, ca)?),
            None => Some(TrustStore::from_system(flags.ca)?),
        };
        let mut validities = Vec::new();
        // Expiry is reported only for CAs from a file, and not for those of the system.
        if self.ca.is_some()
            && let Some(trust_store) = &trust_store
        {
            validities.extend(trust_store.validity(flags.ca));
        }

        let verifier = ServerVerifier::new(trust_store, self.allowed.clone(), provider.clone())?;
        if let Some(previous) = previous {
            verifier.check_may_replace(&previous.verifier)?;
        }
        let verifier = Arc::new(verifier);
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());

        let mut config =
            match files::require_both_or_neither(flags, self.cert.as_ref(), self.key.as_ref())? {
                None => builder.with_no_client_auth(),
                Some((cert, key)) => {
                    let certified_key = files::load_certified_key(flags, cert, key, &provider)?;
                    validities.extend(Validity::from_chain(flags.cert, &certified_key.cert));
                    if is_for_proxy {
                        files::reject_common_name(flags.cert, cert, &certified_key)?;
                    }
                    builder
                        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)))
                }
            };

        config.alpn_protocols = vec![b"h2".to_vec()];
        let http2 = Arc::new(config.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(ClientConfigs {
            http2,
            http1: Arc::new(config),
            verifier,
            validities,
        })
    }
}

/// The validity periods of a client's current certificates, and the error of a failed reload.
#[must_use]
pub fn client_certificate_status(tls: &ClientTls) -> CertificateStatus {
    CertificateStatus {
        validities: tls.0.configs.current().validities.clone(),
        failure: tls.0.configs.reload_error(),
    }
}

/// Opens TLS connections. From the first one on, it logs a daily warning while its certificate or
/// its CAs are close to their expiry.
#[derive(Clone)]
pub struct ClientTls(ClientState);

#[derive(Clone)]
struct ClientState {
    /// Rebuilt when a file changes.
    configs: Arc<ReloadingValue<ClientConfigs>>,
    expiry_log: ExpiryLog,
    /// Whether a file, which can change, decides which servers are accepted.
    has_trusted_file: bool,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

impl ClientTls {
    /// Reads the files.
    ///
    /// # Errors
    /// If they cannot be used.
    pub fn load(files: ClientFiles) -> Result<ClientTls, TlsError> {
        ClientTls::load_with(files, false)
    }

    /// Like [`ClientTls::load`], for a proxy: rejects a certificate with a common name, also when
    /// it is renewed. etcd treats the name as a user, so all clients of the proxy would act as that
    /// user.
    ///
    /// # Errors
    /// If the files cannot be used.
    pub fn load_for_proxy(files: ClientFiles) -> Result<ClientTls, TlsError> {
        ClientTls::load_with(files, true)
    }

    fn load_with(files: ClientFiles, is_for_proxy: bool) -> Result<ClientTls, TlsError> {
        let revocation_path = files.allowed.revoked.as_ref().map(|file| &file.path);
        let paths = [&files.ca, &files.cert, &files.key].map(Option::as_ref);
        let paths = paths
            .into_iter()
            .chain([revocation_path])
            .flatten()
            .cloned()
            .collect();

        Ok(ClientTls(ClientState {
            has_trusted_file: files.ca.is_some() && !files.insecure_skip_verify,
            configs: Arc::new(ReloadingValue::new(paths, move |previous| {
                files.load(is_for_proxy, previous)
            })?),
            expiry_log: ExpiryLog::default(),
        }))
    }

    /// Performs the handshake with the server `host` (a name, or an address without brackets),
    /// within [`HANDSHAKE_TIMEOUT`].
    ///
    /// With TLS 1.3, the server may check the client's certificate only after this returns.
    /// [`crate::notify_on_first_byte()`] reports whether the server then sends anything.
    ///
    /// # Errors
    /// If the handshake fails or the server's certificate is rejected. The message says why.
    pub async fn connect(
        &self,
        stream: TcpStream,
        host: &str,
        alpn: Alpn,
    ) -> io::Result<Revocable<TlsStream<TcpStream>>> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{host:?} is not a host name"),
            )
        })?;
        self.0.expiry_log.start(&self.0.configs);

        let configs = self.0.configs.current();
        let config = match alpn {
            Alpn::Http2 => &configs.http2,
            Alpn::Http1 => &configs.http1,
        };
        // The verifier puts the name of an unknown CA into this task-local variable.
        let handshake = UNKNOWN_ISSUER.scope(RefCell::default(), async {
            let connected = TlsConnector::from(config.clone())
                .connect(name.clone(), stream)
                .await;
            connected.map_err(|error| explain_handshake_error(&error))
        });

        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        let stream = stream.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out")
        })??;

        let (socket, session) = stream.get_ref();
        let server = Presented::from_handshake(socket, session);
        let rejection = server.filter(|_| self.0.has_trusted_file).map(|server| {
            server.wait_for_rejection(&self.0.configs, configs, move |configs, server| {
                configs.verify(server, &name)
            })
        });
        Ok(Revocable::new(stream, rejection))
    }
}

/// Rewrites the error of a handshake for users. Must be called in the scope of `UNKNOWN_ISSUER`.
fn explain_handshake_error(error: &io::Error) -> io::Error {
    if !is_tls_error(error) {
        return io::Error::new(error.kind(), explain(error));
    }

    let issuer = UNKNOWN_ISSUER
        .with(RefCell::take)
        .map(|name| unknown_issuer_hint(&name));
    io::Error::other(format!(
        "TLS: {}{}",
        explain(error),
        issuer.unwrap_or_default()
    ))
}
