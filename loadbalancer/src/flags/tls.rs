//! TLS flags for connections to backends and from clients.
//!
//! A `Seed` is a configured backend address. `TlsError::Half` reports a flag that needs another.

use std::path::PathBuf;

use kv_tls::{
    AllowedCertificates, ClientFiles, ClientTls, FlagNames, RevocationFile, ServerFiles,
    ServerName, ServerTls, TlsError,
};

use crate::upstream::seed::Seed;

/// The names of the flags, for error messages.
const BACKEND_FLAGS: FlagNames = FlagNames {
    cert: "--backend-cert",
    key: "--backend-key",
    ca: "--backend-cacert",
    // Only listeners have such a flag.
    client_auth: "",
};
const LISTENER_FLAGS: FlagNames = FlagNames {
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
    /// Certificate to present to backends. It must not have a common name: nodes that authenticate
    /// by certificate would treat every client of the balancer as that user.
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
    /// CA certificates for verifying clients of the storage nodes, which must then present a
    /// certificate signed by one of them. Clients of the web apps never need one.
    #[arg(long, value_name = "FILE", env = "QUORATE_TRUSTED_CA_FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    // Nodes cannot apply the next two to the balancer's clients, because they see only its own
    // certificate.
    /// Accept only clients of the storage nodes whose certificate is for one of these hosts.
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', env = "QUORATE_CLIENT_CERT_ALLOWED_HOSTNAME",
        value_parser = parse_host)]
    pub client_cert_allowed_hostname: Vec<Option<ServerName<'static>>>,
    /// Revoked client certificates: one or more revocation lists (CRLs) in PEM, or one in DER.
    #[arg(long, value_name = "FILE", env = "QUORATE_CLIENT_CRL_FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// Let clients on other machines use the store without a certificate, although the balancer
    /// presents --backend-cert on their behalf.
    #[arg(long, env = "QUORATE_ALLOW_ANONYMOUS_CLIENTS")]
    pub allow_anonymous_clients: bool,
}

/// An empty name is ignored, as on a node.
fn parse_host(text: &str) -> Result<Option<ServerName<'static>>, &'static str> {
    if text.is_empty() {
        return Ok(None);
    }

    ServerName::try_from(text.to_owned())
        .map(Some)
        .map_err(|_| "expected a host name or an address")
}

impl TlsArgs {
    /// Fails without a CA: no certificates are requested then, so every client would be accepted.
    fn allowed_clients(&self) -> Result<AllowedCertificates, TlsError> {
        let allowed = AllowedCertificates {
            common_names: Vec::new(),
            hosts: self
                .client_cert_allowed_hostname
                .iter()
                .flatten()
                .cloned()
                .collect(),
            revoked: self.client_crl_file.clone().map(|path| RevocationFile {
                flag: "--client-crl-file",
                path,
            }),
        };

        let restricting_flag = match &allowed.revoked {
            Some(file) => Some(file.flag),
            None if allowed.is_everybody() => None,
            None => Some("--client-cert-allowed-hostname"),
        };
        match restricting_flag {
            Some(given) if self.trusted_ca_file.is_none() => Err(TlsError::Half {
                given,
                missing: LISTENER_FLAGS.ca,
            }),
            _ => Ok(allowed),
        }
    }

    /// Loads the TLS settings for connections to backends. `None` if no TLS file is given for them
    /// and no seed uses TLS.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub fn backends(
        &self,
        seeds: &[Seed],
        web_seeds: &[Seed],
    ) -> Result<Option<ClientTls>, TlsError> {
        let files = [&self.backend_cacert, &self.backend_cert, &self.backend_key];
        let needs_tls = files.iter().any(|file| file.is_some())
            || seeds.iter().chain(web_seeds).any(|seed| seed.tls);
        if !needs_tls {
            return Ok(None);
        }

        let files = ClientFiles {
            ca: self.backend_cacert.clone(),
            allowed: AllowedCertificates::default(),
            cert: self.backend_cert.clone(),
            key: self.backend_key.clone(),
            insecure_skip_verify: false,
            flags: BACKEND_FLAGS,
        };
        // Unlike `load`, this rejects a certificate with a common name.
        ClientTls::load_for_proxy(files).map(Some)
    }

    /// TLS for the listeners of the storage nodes and of the web apps, in that order, if enabled.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub(crate) fn load_for_listeners(&self) -> Result<[Option<ServerTls>; 2], TlsError> {
        let allowed = self.allowed_clients()?;
        let cert = self.cert_file.as_ref();
        let key = self.key_file.as_ref();
        // The balancer has no `--client-cert-auth`: `--trusted-ca-file` alone makes client
        // certificates mandatory.
        let client_cert_auth = false;
        let files = ServerFiles::of_flags(
            LISTENER_FLAGS,
            cert,
            key,
            self.trusted_ca_file.as_ref(),
            client_cert_auth,
        )?;
        let Some(files) = files else {
            return Ok([None, None]);
        };

        // Clients of the web apps never need a certificate.
        let web_files = ServerFiles {
            trusted_ca: None,
            ..files.clone()
        };
        let node_files = ServerFiles { allowed, ..files };
        Ok([
            Some(ServerTls::load(node_files)?),
            Some(ServerTls::load(web_files)?),
        ])
    }
}
