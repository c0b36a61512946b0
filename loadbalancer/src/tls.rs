//! TLS flags for connections to backends and from clients.

use std::path::PathBuf;

use kv_tls::{Allowed, ClientFiles, ClientTls, Flags, ServerFiles, ServerTls, TlsError};

use crate::seed::Seed;

const BACKEND: Flags = Flags {
    cert: "--backend-cert",
    key: "--backend-key",
    ca: "--backend-cacert",
    client_auth: "",
};
const LISTEN: Flags = Flags {
    cert: "--cert-file",
    key: "--key-file",
    ca: "--trusted-ca-file",
    client_auth: "--client-cert-auth",
};

/// TLS flags.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsArgs {
    /// CA certificates for verifying backends with https:// addresses [default: the system's].
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_CACERT")]
    pub backend_cacert: Option<PathBuf>,
    /// Certificate to present to backends. It must not have a common name: nodes that authenticate by certificate
    /// would treat every client of the balancer as that user.
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_CERT")]
    pub backend_cert: Option<PathBuf>,
    /// Private key for --backend-cert.
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_KEY")]
    pub backend_key: Option<PathBuf>,
    /// Certificate to present to clients, who must then use TLS.
    #[arg(long, value_name = "FILE", env = "QUORATE_CERT_FILE")]
    pub cert_file: Option<PathBuf>,
    /// Private key for --cert-file.
    #[arg(long, value_name = "FILE", env = "QUORATE_KEY_FILE")]
    pub key_file: Option<PathBuf>,
    /// CA certificates for verifying clients of the storage nodes, which must then present a certificate signed by
    /// one of them. Clients of the web apps never need one.
    #[arg(long, value_name = "FILE", env = "QUORATE_TRUSTED_CA_FILE")]
    pub trusted_ca_file: Option<PathBuf>,
}

impl TlsArgs {
    /// TLS for connections to backends, if any of them can use it.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub fn backends(&self, seeds: &[Seed], web_seeds: &[Seed]) -> Result<Option<ClientTls>, TlsError> {
        let files = [&self.backend_cacert, &self.backend_cert, &self.backend_key];
        let is_wanted =
            files.iter().any(|file| file.is_some()) || seeds.iter().chain(web_seeds).any(|seed| seed.tls);
        if !is_wanted {
            return Ok(None);
        }
        let files = ClientFiles {
            ca: self.backend_cacert.clone(),
            allowed: Allowed::default(),
            cert: self.backend_cert.clone(),
            key: self.backend_key.clone(),
            insecure_skip_verify: false,
            flags: BACKEND,
        };
        ClientTls::load_for_proxy(files).map(Some)
    }

    /// TLS for the listeners of the storage nodes and of the web apps, if enabled.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub(crate) fn listeners(&self) -> Result<[Option<ServerTls>; 2], TlsError> {
        let cert = self.cert_file.as_ref();
        let key = self.key_file.as_ref();
        let files = ServerFiles::of_flags(LISTEN, cert, key, self.trusted_ca_file.as_ref(), false)?;
        let Some(files) = files else {
            return Ok([None, None]);
        };
        let browsers = ServerFiles {
            trusted_ca: None,
            ..files.clone()
        };
        Ok([Some(ServerTls::load(files)?), Some(ServerTls::load(browsers)?)])
    }
}
