//! Checks an announced instance once, in the same way as the balancer does.

use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use kv_tls::{AllowedCertificates, ClientFiles, ClientTls, FlagNames, TlsError};

use crate::check;
use crate::services::ParsedAnnouncement;
use crate::upstream::Dialer;
use crate::upstream::resolve::{Resolve, SystemResolver};
use crate::upstream::seed::Seed;

/// How many addresses of a host name are tried.
const ADDRESSES_MAX: usize = 4;
/// The longest wait of [`Probe::check_briefly`].
const BRIEF_CHECK_MAX: Duration = Duration::from_secs(2);

/// Flags for health checks, named as those of the balancer.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Health checks")]
pub struct ProbeArgs {
    /// Timeout of a check, unless the announcement has its own. `quorate announce` adds an explicit
    /// value to the announcement
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub(super) check_timeout: Duration,
    /// CA certificates for verifying instances with https:// addresses [default: the system's]
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_CACERT")]
    backend_cacert: Option<PathBuf>,
    /// Certificate to present to instances
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_CERT")]
    backend_cert: Option<PathBuf>,
    /// Private key for --backend-cert
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKEND_KEY")]
    backend_key: Option<PathBuf>,
}

pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    kv_process::duration::parse(text).ok_or("expected a time with a unit, such as 500ms or 2s")
}

/// Checks instances.
#[derive(Debug)]
pub struct Probe {
    timeout: Duration,
    /// An error is reported only when an instance uses TLS, because a machine may have no CA
    /// certificates.
    tls: Result<ClientTls, TlsError>,
}

impl Probe {
    /// Loads the certificates.
    ///
    /// # Errors
    /// If a flag names a file that cannot be used.
    pub fn new(args: ProbeArgs) -> Result<Probe, TlsError> {
        let files = ClientFiles {
            ca: args.backend_cacert,
            // Any name in a trusted certificate is accepted.
            allowed: AllowedCertificates::default(),
            cert: args.backend_cert,
            key: args.backend_key,
            insecure_skip_verify: false,
            // The names of the flags, for error messages.
            flags: FlagNames {
                cert: "--backend-cert",
                key: "--backend-key",
                ca: "--backend-cacert",
                client_auth: "",
            },
        };

        let has_files = files.ca.is_some() || files.cert.is_some() || files.key.is_some();
        let tls = match ClientTls::load(files) {
            Err(error) if has_files => return Err(error),
            tls => tls,
        };

        let timeout = args.check_timeout;
        Ok(Probe { timeout, tls })
    }

    /// Like [`Probe::check`], for an address at which no response is expected. A socket that
    /// systemd has opened for the server accepts the connection, and then stays silent.
    pub(super) async fn check_briefly(
        &self,
        endpoint: &Seed,
        instance: &ParsedAnnouncement,
    ) -> Result<String, String> {
        let check = tokio::time::timeout(BRIEF_CHECK_MAX, self.check(endpoint, instance)).await;
        check.map_err(|elapsed| elapsed.to_string())?
    }

    /// Checks the instance at `endpoint`. Returns a summary of the result, as `Ok` if the instance
    /// is healthy and as `Err` otherwise.
    ///
    /// One healthy address of a host name is enough, as it is for the balancer: many servers listen
    /// on only one of the addresses of `localhost`.
    pub(super) async fn check(
        &self,
        endpoint: &Seed,
        instance: &ParsedAnnouncement,
    ) -> Result<String, String> {
        let tls = match (&self.tls, endpoint.tls) {
            (_, false) => None,
            (Ok(tls), true) => Some((tls.clone(), endpoint.host.clone())),
            (Err(error), true) => return Err(error.to_string()),
        };
        let addrs = SystemResolver.resolve(&endpoint.host, endpoint.port).await;
        let addrs = addrs.map_err(|error| format!("cannot resolve {}: {error}", endpoint.host))?;

        let mut checks: FuturesUnordered<_> = addrs
            .into_iter()
            .take(ADDRESSES_MAX)
            .map(|addr| {
                let tls = tls.clone();
                let protocol = instance.protocol;
                async move {
                    let dialer = Dialer {
                        addr,
                        tls,
                        protocol,
                    };
                    Box::pin(check::run_once(
                        &dialer,
                        instance.health.as_ref(),
                        instance.check_timeout.unwrap_or(self.timeout),
                    ))
                    .await
                }
            })
            .collect();

        // The last failure is the most informative, because an address on which nothing listens
        // fails first.
        let mut failure = format!("{} has no address", endpoint.host);
        while let Some(check) = checks.next().await {
            if check.passed {
                return Ok(check.summary);
            }
            failure = check.summary;
        }
        Err(failure)
    }
}
