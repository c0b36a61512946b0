//! The command line of `quorate web`, and its startup and shutdown.
//!
//! The web app lets visitors register names. `Registry` reads and writes them in the store, and
//! `NameFeed` passes new ones from a watch to the open pages.

use crate::app::App;
use crate::capacity::NameLimit;
use crate::clock::SystemClock;
use crate::health::SERVICE_NAME;
use crate::live::Names as NameFeed;
use crate::registry::{CALL_TIMEOUT, Registry};
use crate::server::{BindError, DRAIN_TIMEOUT, Server};
use futures::future::BoxFuture;
use kv_client::internals::{password_file, set_password_file};
use kv_client::{Client, Config, Instance, LoginArgs, LoginError, Tls};
use kv_serve::shutdown_deadline;
use kv_tls::address::{Address, AddressError};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The value of `--advertise` that stands for the system's host name and the port.
const ADVERTISE_AUTO: &str = "auto";
/// The longest host name, as in DNS.
const HOST_NAME_BYTES_MAX: usize = 253;
/// How long the port stays open after the announcement is withdrawn. Balancers notice the
/// withdrawal only after a moment, and cannot retry every request that fails on a closing port.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(200);

/// Arguments of the web app.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Address to listen on
    #[arg(
        long,
        env = "QUORATE_WEB_LISTEN",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:3000"
    )]
    pub listen: String,

    /// Addresses of the store: the balancer, or storage nodes, separated by commas
    #[arg(
        long,
        env = "QUORATE_ENDPOINTS",
        value_name = "URL[,URL...]",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,

    /// Host name to show on the page and to store with each registered name [default: the system's
    /// host name]
    #[arg(long, env = "QUORATE_HOST_NAME", value_name = "NAME", value_parser = parse_host_name)]
    pub host_name: Option<String>,

    /// URL of this instance, announced in the store for the balancer; "auto" uses the system's host
    /// name and the port, or the address of --listen if that is on loopback
    #[arg(long, env = "QUORATE_WEB_ADVERTISE", value_name = "URL", value_parser = parse_advertise_url)]
    pub advertise: Option<String>,

    /// Address of the cluster's console, for a link on every page. Without a host, as in
    /// http://:2379/console/, the link leads to the host that the browser visits
    #[arg(long, env = "QUORATE_WEB_CONSOLE", value_name = "URL")]
    pub console: Option<String>,

    /// CA certificates for verifying https endpoints of the store [default: the system's]
    #[arg(long, env = "QUORATE_WEB_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,

    /// Certificate to present to the store
    #[arg(long, env = "QUORATE_WEB_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,

    /// Private key for --cert
    #[arg(long, env = "QUORATE_WEB_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Credentials for the store.
    #[command(flatten)]
    pub login: LoginArgs,

    /// Protect a site that anyone can reach: allow fewer names, reject words that mix
    /// look-alike scripts, and hide the console and the metrics from visitors
    #[arg(long, env = "QUORATE_PUBLIC", help_heading = "Public site")]
    pub public: bool,

    /// Close registration at this number of names; 0 closes it at once [default: one name per 16
    /// KiB of the store's quota; with --public, at most 100000]
    #[arg(
        long,
        env = "QUORATE_MAX_NAMES",
        value_name = "N",
        help_heading = "Public site"
    )]
    pub max_names: Option<u64>,
}

/// Why the web app does not start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The password cannot be read.
    #[error(transparent)]
    Login(#[from] LoginError),
    /// An endpoint or a TLS file cannot be used.
    #[error("--endpoints")]
    Endpoints(#[from] kv_client::Error),
    /// Certificates are set, but no endpoint uses TLS.
    #[error(
        "--cacert and --cert would have no effect, because --endpoints begin with http://: use https://, or omit them"
    )]
    UnusedCertificates,
    /// The port cannot be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The local address cannot be read.
    #[error(transparent)]
    Address(#[from] std::io::Error),
    /// The task that watches the store for new names has panicked.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Serves until `shutdown` resolves, then drains.
///
/// # Errors
/// If a file, a password, an endpoint or the listening address cannot be used. An unreachable store
/// is not an error: the page reports it until the store responds.
pub fn run(args: Args, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), RunError>> {
    Box::pin(serve(args, shutdown))
}

async fn serve(args: Args, shutdown: BoxFuture<'_, ()>) -> Result<(), RunError> {
    let Args {
        listen,
        endpoints,
        host_name,
        advertise,
        console,
        cacert,
        cert,
        key,
        login,
        public: is_public,
        max_names,
    } = args;
    let host = host_name.unwrap_or_else(system_host_name);

    let config = Config {
        request_timeout: CALL_TIMEOUT,
        credentials: login.credentials()?,
        tls: Tls {
            ca: cacert,
            cert,
            key,
            insecure_skip_verify: false,
        },
        ..Config::new(endpoints.iter())
    };
    if config.has_unused_certificates() {
        return Err(RunError::UnusedCertificates);
    }
    let client = Client::new(config)?;
    // The client rereads the file if its password is rejected, so a new password needs no restart.
    set_password_file(&client, password_file(&login));

    let server = Server::bind(&listen).await?;
    let address = server.local_addr()?;
    tracing::info!(%address, host, endpoints = endpoints.join(","), "serving");

    let stop = CancellationToken::new();
    let announce_task = advertise.map(|url| {
        let instance = Instance {
            address: advertised_url(url, address),
            host: host.clone(),
            paths: Vec::new(),
            timeout: None,
        };
        let client = client.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            instance
                .announce(client, SERVICE_NAME, stop.cancelled())
                .await
        })
    });

    let name_feed = Arc::new(NameFeed::default());
    let watch_task = tokio::spawn(
        name_feed
            .clone()
            .watch_store(client.clone(), stop.clone().cancelled_owned()),
    );
    let name_limit = match max_names {
        Some(names_max) => Arc::new(NameLimit::fixed(names_max)),
        None => start_quota_limit(is_public, &client, endpoints, &stop),
    };
    let registry = Registry::new(client);
    let app = App {
        is_public,
        name_limit: Some(name_limit),
        console_url: console.filter(|_| !is_public),
        ..App::new(registry, name_feed, Arc::new(SystemClock), host)
    };

    let mut shutdown_guard = None;
    let graceful_shutdown = async {
        shutdown.await;
        // This guard ends the process unless it is dropped soon after the drain timeout.
        shutdown_guard = Some(shutdown_deadline(DRAIN_TIMEOUT));
        // Before the drain, withdraw the announcement, so that balancers send no new requests, and
        // end the event streams, so that open pages connect to another instance.
        stop.cancel();
        if let Some(announce_task) = announce_task {
            let _ = announce_task.await;
            tokio::time::sleep(WITHDRAWAL_DELAY).await;
        }
    };
    server.serve(app.router(), graceful_shutdown).await;

    watch_task.await?;
    drop(shutdown_guard);
    tracing::info!("stopped");
    Ok(())
}

/// Resolves `--advertise`. The host name need not resolve to a loopback address.
fn advertised_url(url: String, address: SocketAddr) -> String {
    if url != ADVERTISE_AUTO {
        url
    } else if address.ip().is_loopback() {
        format!("http://{address}")
    } else {
        format!("http://{}:{}", system_host_name(), address.port())
    }
}

/// Returns a limit on names that follows the store's quota until `stop` is cancelled.
fn start_quota_limit(
    is_public: bool,
    client: &Client,
    endpoints: Vec<String>,
    stop: &CancellationToken,
) -> Arc<NameLimit> {
    let limit = Arc::new(NameLimit::share_of_quota(is_public));
    let (task_limit, client, stop) = (Arc::clone(&limit), client.clone(), stop.clone());
    tokio::spawn(async move {
        stop.run_until_cancelled(task_limit.follow_quota(&client, &endpoints))
            .await
    });
    limit
}

fn system_host_name() -> String {
    let name = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    if name.is_empty() {
        "localhost".to_owned()
    } else {
        name
    }
}

fn parse_advertise_url(text: &str) -> Result<String, String> {
    if text == ADVERTISE_AUTO {
        return Ok(text.to_owned());
    }

    let address: Address = text
        .parse()
        .map_err(|error: AddressError| error.to_string())?;
    // `tls` is `None` if the text has no scheme.
    match address.tls {
        Some(_) => Ok(text.to_owned()),
        None => Err("expected a URL such as http://web-1:3000, or auto".to_owned()),
    }
}

fn parse_host_name(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("the name is empty".to_owned());
    }
    if text.len() > HOST_NAME_BYTES_MAX {
        return Err(format!(
            "the name has more than {HOST_NAME_BYTES_MAX} bytes"
        ));
    }
    if text.chars().any(char::is_control) {
        return Err("the name contains a control character".to_owned());
    }

    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertise_accepts_only_auto_and_http_urls() {
        for good in ["auto", "http://web-1:3000", "https://10.0.0.7"] {
            assert_eq!(parse_advertise_url(good), Ok(good.to_owned()));
        }
        for bad in ["", "web-1:3000", "ftp://web-1", "http://"] {
            assert!(parse_advertise_url(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn host_name_is_trimmed_and_validated() {
        assert_eq!(parse_host_name(" web-1 "), Ok("web-1".to_owned()));
        assert!(parse_host_name("").is_err());
        assert!(parse_host_name("a\nb").is_err());
        assert!(parse_host_name(&"a".repeat(254)).is_err());
        assert!(!system_host_name().is_empty());
    }
}
