//! TLS flags, named as in etcdctl.

use std::path::PathBuf;

use kv_client::Tls;

/// TLS settings. If any of them is set, endpoints without a scheme use https.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct TlsArgs {
    /// CA certificates for verifying servers
    #[arg(long_help = "CA certificates for verifying servers [default: the system's]")]
    #[arg(long, global = true, value_name = "FILE", env = "ETCDCTL_CACERT")]
    pub cacert: Option<PathBuf>,
    /// Certificate to present to servers
    #[arg(
        id = "tls_cert",
        long = "cert",
        global = true,
        value_name = "FILE",
        env = "ETCDCTL_CERT"
    )]
    pub cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(
        id = "tls_key",
        long = "key",
        global = true,
        value_name = "FILE",
        env = "ETCDCTL_KEY"
    )]
    pub key: Option<PathBuf>,
    /// Do not verify servers; for tests only
    #[arg(long_help = "Accept any server certificate; for tests only")]
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    pub insecure_skip_tls_verify: bool,
}

impl TlsArgs {
    /// The settings of the client library.
    #[must_use]
    pub(crate) fn config(&self) -> Tls {
        Tls {
            ca: self.cacert.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            insecure_skip_verify: self.insecure_skip_tls_verify,
        }
    }
}
