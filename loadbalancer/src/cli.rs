//! The command line of `quorate balancer`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_client::{Client, Credentials, LoginArgs};
use kv_tls::address::AddressError;

use crate::access_log::{AccessLog, Format};
use crate::balancer::{Balancer, StartError};
use crate::check::CheckTiming;
pub use crate::config::Options;
use crate::config::{Config, ListenerLimits, PoolConfig, Redirect};
use crate::files::Files;
use crate::health::Thresholds;
use crate::login::Login;
use crate::resolve::SystemResolver;
use crate::seed::Seed;
use crate::services::is_name;
use crate::tls::TlsArgs;
use crate::upstream::Limits;
pub use crate::visitor::{AddressRange, InvalidRange};

/// Default port of storage nodes in `--seed`.
const NODE_PORT: u16 = 2379;
/// Default port of web apps in `--web-seed`.
const WEB_PORT: u16 = 3000;

/// Balance requests across storage nodes (gRPC and HTTP) and web apps (HTTP).
///
/// Storage nodes are found through --seed and the cluster's member list. Web apps are found through --web-seed, or
/// through their announcements in the store with --web-service and --web-routes. Names are resolved again every
/// --discovery-interval. A listener is opened only if one of these flags is given for it.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Address for clients of the storage nodes (gRPC and HTTP).
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "0.0.0.0:2379",
        env = "QUORATE_LISTEN_CLIENT"
    )]
    pub listen_client: SocketAddr,
    /// Address for clients of the web apps (HTTP).
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "0.0.0.0:8080",
        env = "QUORATE_LISTEN_HTTP"
    )]
    pub listen_http: SocketAddr,
    /// Address for the stats page, /stats.json, /metrics, /livez and /readyz.
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "0.0.0.0:8404",
        env = "QUORATE_LISTEN_STATS"
    )]
    pub listen_stats: SocketAddr,
    /// Storage nodes: comma-separated names or addresses. A name can resolve to several addresses.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', env = "QUORATE_SEED",
        value_parser = parse_node_seed, required_unless_present = "web_seed")]
    pub seed: Vec<Seed>,
    /// Web apps, in the same format.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', env = "QUORATE_WEB_SEED",
        value_parser = parse_web_seed)]
    pub web_seed: Vec<Seed>,
    /// Service name under which web apps announce themselves in the store, as services/NAME/…; requires --seed.
    #[arg(long, value_name = "NAME", env = "QUORATE_WEB_SERVICE", requires = "seed", value_parser = parse_service)]
    pub web_service: Option<String>,
    /// On --listen-http, route requests to services by the paths that they announce in the store; requires --seed.
    #[arg(long, env = "QUORATE_WEB_ROUTES", requires = "seed")]
    pub web_routes: bool,
    /// On --listen-http, serve the files in a folder under a path, such as /assets=./public. Can be repeated.
    #[arg(
        long,
        value_name = "PATH=DIR",
        value_delimiter = ',',
        env = "QUORATE_WEB_FILES"
    )]
    pub web_files: Vec<Files>,
    /// Address at which clients are redirected to HTTPS, usually port 80. Plain HTTP on --listen-http is always redirected.
    #[arg(
        long,
        value_name = "ADDR:PORT",
        env = "QUORATE_REDIRECT_HTTP",
        requires = "cert_file"
    )]
    pub redirect_http: Option<SocketAddr>,
    /// Port that clients are redirected to [default: that of --listen-http].
    #[arg(
        long,
        value_name = "PORT",
        env = "QUORATE_HTTPS_PORT",
        requires = "redirect_http"
    )]
    pub https_port: Option<u16>,
    /// Log each request on --listen-http to this file, or to standard output if it is -. The file can be rotated at
    /// any time.
    #[arg(long, value_name = "FILE", env = "QUORATE_ACCESS_LOG")]
    pub access_log: Option<PathBuf>,
    /// Format of the access log.
    #[arg(
        long,
        value_name = "FORMAT",
        value_enum,
        default_value = "combined",
        env = "QUORATE_ACCESS_LOG_FORMAT"
    )]
    pub access_log_format: Format,
    /// Time between lookups of the names and the member list.
    #[arg(long, value_name = "TIME", default_value = "1s", env = "QUORATE_DISCOVERY_INTERVAL",
        value_parser = parse_time)]
    pub discovery_interval: Duration,
    /// Time between health checks of a backend.
    #[arg(long, value_name = "TIME", default_value = "500ms", env = "QUORATE_CHECK_INTERVAL",
        value_parser = parse_time)]
    pub check_interval: Duration,
    /// Timeout of a health check.
    #[arg(long, value_name = "TIME", default_value = "500ms", env = "QUORATE_CHECK_TIMEOUT",
        value_parser = parse_time)]
    pub check_timeout: Duration,
    /// Consecutive successful checks after which a backend is used again.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_RISE",
        value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rise: u32,
    /// Consecutive failed checks after which a backend is no longer used.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_FALL",
        value_parser = clap::value_parser!(u32).range(1..=100))]
    pub fall: u32,
    /// Consecutive failed requests after which a backend is ejected for a while; a failure to connect ejects it at
    /// once.
    #[arg(long, value_name = "N", default_value_t = 5, env = "QUORATE_EJECT_AFTER",
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub eject_after: u32,
    /// Length of the first ejection; it doubles each time, up to 30 s.
    #[arg(long, value_name = "TIME", default_value = "1s", env = "QUORATE_EJECT_TIME",
        value_parser = parse_time)]
    pub eject_time: Duration,
    /// Timeout for connecting to a backend.
    #[arg(long, value_name = "TIME", default_value = "1s", env = "QUORATE_CONNECT_TIMEOUT",
        value_parser = parse_time)]
    pub connect_timeout: Duration,
    /// Timeout from the end of an HTTP request until its response begins (gRPC calls have their own deadlines).
    #[arg(long, value_name = "TIME", default_value = "60s", env = "QUORATE_RESPONSE_TIMEOUT",
        value_parser = parse_time)]
    pub response_timeout: Duration,
    /// Timeout for the first request on a client connection.
    #[arg(long, value_name = "TIME", default_value = "10s", env = "QUORATE_HEADER_TIMEOUT",
        value_parser = parse_time)]
    pub header_timeout: Duration,
    /// Time that requests in flight have to finish after SIGTERM.
    #[arg(long, value_name = "TIME", default_value = "10s", env = "QUORATE_DRAIN_TIMEOUT",
        value_parser = parse_time)]
    pub drain_timeout: Duration,
    /// Maximum number of client connections per listener; idle ones are closed to make room for new ones.
    #[arg(long, value_name = "N", default_value_t = 4096, env = "QUORATE_MAX_CONNECTIONS",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_connections: u32,
    /// Maximum number of requests in flight per backend; further ones are rejected with 503 or RESOURCE_EXHAUSTED.
    /// A single client address can use at most half of them.
    #[arg(long, value_name = "N", default_value_t = 4096, env = "QUORATE_MAX_IN_FLIGHT",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_in_flight: u32,
    /// Maximum number of requests in flight per announced path, for all instances of the service together.
    /// A single client address can use at most half of them.
    #[arg(long, value_name = "N", default_value_t = 1024, env = "QUORATE_MAX_IN_FLIGHT_PER_ROUTE",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_in_flight_per_route: u32,
    /// HTTP/2 connections to each storage node.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_NODE_CONNECTIONS",
        value_parser = clap::value_parser!(u32).range(1..=64))]
    pub node_connections: u32,
    /// Credentials for the storage nodes.
    #[command(flatten)]
    pub login: LoginArgs,
    /// TLS.
    #[command(flatten)]
    pub tls: TlsArgs,
}

/// All flags of `quorate balancer`.
#[derive(Debug, Clone, clap::Args)]
#[non_exhaustive]
pub struct Flags {
    /// Those that make up the [`Config`].
    #[command(flatten)]
    pub args: Args,
    /// The others.
    #[command(flatten)]
    pub options: Options,
}

impl From<Args> for Flags {
    fn from(args: Args) -> Flags {
        let options = Options::default();
        Flags { args, options }
    }
}

impl Flags {
    /// Runs a balancer until `shutdown` resolves, then drains it.
    ///
    /// # Errors
    /// If a file, a password or a listening address cannot be used; the error names the flag.
    pub fn run(self, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let config = self.args.into_config()?;
            let balancer = Balancer::start_with(config, &self.options, Arc::new(SystemResolver)).await?;
            shutdown.await;
            tracing::info!("draining");
            balancer.shutdown().await;
            Ok(())
        })
    }
}

impl Args {
    /// Converts the arguments into a configuration.
    ///
    /// # Errors
    /// If the certificates, the password or the access log cannot be used; the error names the flag and the file.
    pub fn into_config(self) -> Result<Config, StartError> {
        let backend_tls = self.tls.backends(&self.seed, &self.web_seed)?;
        let [nodes_tls, web_tls] = self.tls.listeners()?;
        let credentials = self.login.credentials()?;
        let has_user = credentials.is_some();
        let reads_store = has_user || self.web_service.is_some() || self.web_routes;
        let is_client = !self.seed.is_empty() && reads_store;
        let store = is_client.then(|| self.store(credentials)).transpose()?;
        let open_log = |file: &PathBuf| {
            let log = AccessLog::open(file, self.access_log_format);
            log.map_err(|source| StartError::AccessLog {
                file: file.clone(),
                source,
            })
        };
        let access_log = self.access_log.as_ref().map(open_log).transpose()?;
        let nodes = PoolConfig {
            flag: "--listen-client",
            listen: self.listen_client,
            seeds: self.seed,
            service: None,
            has_routes: false,
            tls: nodes_tls,
            files: Vec::new(),
        };
        let web = PoolConfig {
            flag: "--listen-http",
            listen: self.listen_http,
            seeds: self.web_seed,
            service: self.web_service,
            has_routes: self.web_routes,
            tls: web_tls,
            files: self.web_files,
        };
        Ok(Config {
            nodes: Some(nodes).filter(PoolConfig::is_wanted),
            web: Some(web).filter(PoolConfig::is_wanted),
            stats: self.listen_stats,
            redirect: self.redirect_http.map(|listen| Redirect {
                listen,
                https_port: self.https_port.unwrap_or(self.listen_http.port()),
            }),
            discovery_interval: self.discovery_interval,
            drain_timeout: self.drain_timeout,
            check: CheckTiming {
                interval: self.check_interval,
                timeout: self.check_timeout,
            },
            thresholds: Thresholds {
                rise: self.rise,
                fall: self.fall,
                eject_after: self.eject_after,
                eject_base: self.eject_time,
                ..Thresholds::default()
            },
            limits: Limits {
                http2_connections: self.node_connections as usize,
                in_flight_max: self.max_in_flight as usize,
                connect_timeout: self.connect_timeout,
                response_timeout: self.response_timeout,
                ..Limits::default()
            },
            listener: ListenerLimits {
                connections_max: self.max_connections as usize,
                first_timeout: self.header_timeout,
            },
            route_in_flight_max: self.max_in_flight_per_route as usize,
            access_log: access_log.map(Arc::new),
            backend_tls,
            login: Arc::new(Login::new(store.clone().filter(|_| has_user))),
            store,
        })
    }

    /// A client with which the balancer itself logs in and reads the store.
    fn store(&self, credentials: Option<Credentials>) -> Result<Client, kv_client::Error> {
        let scheme = |seed: &Seed| if seed.tls { "" } else { "http://" };
        let mut config =
            kv_client::Config::new(self.seed.iter().map(|seed| format!("{}{seed}", scheme(seed))));
        config.credentials = credentials;
        config.tls = kv_client::Tls {
            ca: self.tls.backend_cacert.clone(),
            cert: self.tls.backend_cert.clone(),
            key: self.tls.backend_key.clone(),
            insecure_skip_verify: false,
        };
        Client::new(config)
    }
}

fn parse_service(text: &str) -> Result<String, String> {
    if !is_name(text) {
        return Err("a name can contain only letters, digits, '-', '.' and '_'".into());
    }
    Ok(text.to_owned())
}

fn parse_node_seed(text: &str) -> Result<Seed, AddressError> {
    Seed::parse(text, NODE_PORT)
}

fn parse_web_seed(text: &str) -> Result<Seed, AddressError> {
    Seed::parse(text, WEB_PORT)
}

/// Longer times are probably a mistake.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Parses times such as `500ms`, `2s` or `1.5m`. Rejects zero and times above [`TIME_MAX`].
fn parse_time(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(time) if !time.is_zero() && time <= TIME_MAX => Ok(time),
        _ => Err("expected a duration such as 500ms, 2s or 1m".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        flags: Flags,
    }

    fn parse(args: &[&str]) -> Result<Args, String> {
        let all = std::iter::once("loadbalancer").chain(args.iter().copied());
        Cli::try_parse_from(all)
            .map(|cli| cli.flags.args)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn defaults_and_seeds() {
        let args = parse(&["--seed", "kv-node,10.0.0.2:12379", "--web-seed", "webapp"]).unwrap();
        let shown: Vec<String> = args
            .seed
            .iter()
            .chain(&args.web_seed)
            .map(ToString::to_string)
            .collect();
        assert_eq!(shown, ["kv-node:2379", "10.0.0.2:12379", "webapp:3000"]);
        assert_eq!(args.check_interval, Duration::from_millis(500));
        let config = args.into_config().unwrap();
        assert_eq!(config.nodes.unwrap().listen.port(), 2379);
    }

    #[test]
    fn a_listener_without_seeds_is_not_configured() {
        let config = parse(&["--web-seed", "webapp"]).unwrap().into_config().unwrap();
        assert!(config.nodes.is_none() && config.web.is_some());
    }

    #[test]
    fn a_service_replaces_seeds() {
        let args = parse(&["--seed", "kv-node", "--web-service", "webapp"]).unwrap();
        let web = args.into_config().unwrap().web.unwrap();
        assert_eq!((web.seeds.len(), web.service.as_deref()), (0, Some("webapp")));
    }

    #[test]
    fn errors_name_the_flag() {
        for (args, flag) in [
            (&[][..], "--seed"),
            (&["--seed", "a", "--check-interval", "5"], "--check-interval"),
            (&["--seed", "a", "--check-interval", "0s"], "--check-interval"),
            (&["--seed", "a", "--listen-http", "8080"], "--listen-http"),
            (&["--seed", "https://:1"], "--seed"),
            (&["--seed", "a", "--rise", "0"], "--rise"),
            (&["--web-seed", "a", "--web-service", "webapp"], "--seed"),
            (&["--web-seed", "a", "--web-routes"], "--seed"),
            (&["--seed", "a", "--web-service", "a/b"], "--web-service"),
            (
                &["--seed", "a", "--trusted-proxies", "10.0.0.0/8,ingress"],
                "--trusted-proxies",
            ),
            (&["--seed", "a", "--sead", "b"], "--sead"),
        ] {
            let error = parse(args).unwrap_err();
            assert!(error.contains(flag), "{error}");
        }
    }
}
