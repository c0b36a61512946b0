//! `quorate health URL`: a health check for containers that contain only this binary.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use kv_process::{errln, outln};
use kv_tls::ClientTls;
use kv_tls::internals::redact_secrets;

use crate::http_client::get;

/// Arguments of `quorate health`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// URL to check, such as http://127.0.0.1:2379/readyz
    url: String,
    /// Timeout in seconds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=60))]
    timeout: u64,
    /// CA certificates for verifying an https server [default: the system's]
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CACERT")]
    cacert: Option<PathBuf>,
    /// Certificate to present to the server
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CERT")]
    cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, value_name = "FILE", env = "ETCDCTL_KEY")]
    key: Option<PathBuf>,
}

/// Sends one request, and succeeds if the status is 2xx. Prints the response, for `docker inspect`.
pub(crate) async fn run(args: Args) -> ExitCode {
    let url = args.url.clone();
    let timeout = Duration::from_secs(args.timeout);
    let response = match load_tls(args) {
        Ok(tls) => get(&url, tls, timeout).await,
        Err(error) => Err(error),
    };

    match response {
        Ok((status, text)) => {
            outln!("{status}\n{}", text.trim_end());
            if status.is_success() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(error) => {
            errln!("{}", redact_secrets(&format!("{url}: {error:#}")));
            ExitCode::FAILURE
        }
    }
}

/// The TLS settings for https. For http, no files are read.
fn load_tls(args: Args) -> anyhow::Result<Option<ClientTls>> {
    let url = args.url.parse::<http::Uri>();
    if !url.is_ok_and(|url| url.scheme() == Some(&http::uri::Scheme::HTTPS)) {
        return Ok(None);
    }

    let tls = kv_client::Tls {
        ca: args.cacert,
        cert: args.cert,
        key: args.key,
        insecure_skip_verify: false,
    };
    Ok(Some(tls.load()?))
}
