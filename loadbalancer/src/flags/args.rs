//! The flags of a balancer. The doc comments of the fields are the text of `--help`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::ArgGroup;
use kv_client::LoginArgs;
use kv_tls::address::AddressError;

use crate::flags::public::PublicFlags;
use crate::flags::tls::TlsArgs;
use crate::request::client_info::AddressRange;
use crate::response::files::Files;
use crate::services::is_service_name;
use crate::telemetry::access_log::Format;
use crate::upstream::seed::Seed;

/// Default port of storage nodes in `--seed`.
const NODE_PORT: u16 = 2379;
/// Default port of web apps in `--web-seed`.
const WEB_PORT: u16 = 3000;
/// The group of the flags that give the web listener a certificate.
const SITE_CERTIFICATE: &str = "site_certificate";

/// Balance requests across storage nodes (gRPC and HTTP) and web apps (HTTP).
///
/// Storage nodes are found through --seed and the cluster's member list. Web apps are found through
/// --web-seed, or through their announcements in the store with --web-service and --web-routes.
/// Names are resolved again every --discovery-interval. A listener is opened only if one of these
/// flags is given for it.
#[derive(Debug, Clone, clap::Args)]
#[command(group = ArgGroup::new(SITE_CERTIFICATE).args(["cert_file", "site_cert_file"]).multiple(true))]
#[command(mut_arg("redirect_http", |flag| flag.requires(SITE_CERTIFICATE)))]
pub struct Args {
    /// Address for clients of the storage nodes (gRPC and HTTP).
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "127.0.0.1:2379",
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
        default_value = "127.0.0.1:8404",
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
    /// Service name under which web apps announce themselves in the store, as services/NAME/…;
    /// requires --seed.
    #[arg(long, value_name = "NAME", env = "QUORATE_WEB_SERVICE", requires = "seed", value_parser = parse_service)]
    pub web_service: Option<String>,
    /// On --listen-http, route requests to services by the paths that they announce in the store;
    /// requires --seed.
    #[arg(long, env = "QUORATE_WEB_ROUTES", requires = "seed")]
    pub web_routes: bool,
    /// On --listen-http, serve the files in a directory under a path, such as /assets=./public. Can
    /// be repeated.
    #[arg(
        long,
        value_name = "PATH=DIR",
        value_delimiter = ',',
        env = "QUORATE_WEB_FILES"
    )]
    pub web_files: Vec<Files>,
    /// Address at which clients are redirected to HTTPS, usually port 80. Plain HTTP on
    /// --listen-http is always redirected.
    #[arg(long, value_name = "ADDR:PORT", env = "QUORATE_REDIRECT_HTTP")]
    pub redirect_http: Option<SocketAddr>,
    /// Port that clients are redirected to [default: the port of --listen-http].
    #[arg(
        long,
        value_name = "PORT",
        env = "QUORATE_HTTPS_PORT",
        requires = "redirect_http"
    )]
    pub https_port: Option<u16>,
    /// Log each request on --listen-http to this file, or to standard output if it is -. The file
    /// can be rotated at any time.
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
        value_parser = parse_duration)]
    pub discovery_interval: Duration,
    /// Time between health checks of a backend.
    #[arg(long, value_name = "TIME", default_value = "500ms", env = "QUORATE_CHECK_INTERVAL",
        value_parser = parse_duration)]
    pub check_interval: Duration,
    /// Timeout of a health check.
    #[arg(long, value_name = "TIME", default_value = "500ms", env = "QUORATE_CHECK_TIMEOUT",
        value_parser = parse_duration)]
    pub check_timeout: Duration,
    /// Consecutive successful checks after which a backend is used again.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_RISE",
        value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rise: u32,
    /// Consecutive failed checks after which a backend is no longer used.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_FALL",
        value_parser = clap::value_parser!(u32).range(1..=100))]
    pub fall: u32,
    /// Consecutive failed requests after which a backend is ejected for a while; a failure to
    /// connect ejects it at once.
    #[arg(long, value_name = "N", default_value_t = 5, env = "QUORATE_EJECT_AFTER",
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub eject_after: u32,
    /// Length of the first ejection; it doubles each time, up to 30 s.
    #[arg(long, value_name = "TIME", default_value = "1s", env = "QUORATE_EJECT_TIME",
        value_parser = parse_duration)]
    pub eject_time: Duration,
    /// Timeout for connecting to a backend.
    #[arg(long, value_name = "TIME", default_value = "1s", env = "QUORATE_CONNECT_TIMEOUT",
        value_parser = parse_duration)]
    pub connect_timeout: Duration,
    /// Timeout from the end of an HTTP request until its response begins (gRPC calls have their own
    /// deadlines).
    #[arg(long, value_name = "TIME", default_value = "60s", env = "QUORATE_RESPONSE_TIMEOUT",
        value_parser = parse_duration)]
    pub response_timeout: Duration,
    /// Timeout for the first request on a client connection.
    #[arg(long, value_name = "TIME", default_value = "10s", env = "QUORATE_HEADER_TIMEOUT",
        value_parser = parse_duration)]
    pub header_timeout: Duration,
    /// Time that requests in flight have to finish after SIGTERM.
    #[arg(long, value_name = "TIME", default_value = "10s", env = "QUORATE_DRAIN_TIMEOUT",
        value_parser = parse_duration)]
    pub drain_timeout: Duration,
    /// Maximum number of client connections per listener; idle ones are closed to make room for new
    /// ones.
    #[arg(long, value_name = "N", default_value_t = 4096, env = "QUORATE_MAX_CONNECTIONS",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_connections: u32,
    /// Maximum number of requests in flight per backend; further ones are rejected with 503 or
    /// RESOURCE_EXHAUSTED. A single client address can use at most half of them.
    #[arg(long, value_name = "N", default_value_t = 4096, env = "QUORATE_MAX_IN_FLIGHT",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_in_flight: u32,
    /// Maximum number of requests in flight per announced path, for all instances of the service
    /// together. A single client address can use at most half of them.
    #[arg(long, value_name = "N", default_value_t = 1024, env = "QUORATE_MAX_IN_FLIGHT_PER_ROUTE",
        value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max_in_flight_per_route: u32,
    /// HTTP/2 connections to each storage node under load. Writes and streams of etcd's clients get
    /// as many again.
    #[arg(long, value_name = "N", default_value_t = 2, env = "QUORATE_NODE_CONNECTIONS",
        value_parser = clap::value_parser!(u32).range(1..=64))]
    pub node_connections: u32,
    /// Proxies in front of the balancer, such as an ingress: comma-separated addresses or ranges,
    /// such as 10.0.0.0/8. Their X-Forwarded-* and Forwarded headers are passed on and name the
    /// client. Other clients' headers are replaced.
    #[arg(
        long,
        value_name = "ADDR[/BITS]",
        value_delimiter = ',',
        env = "QUORATE_TRUSTED_PROXIES"
    )]
    pub trusted_proxies: Vec<AddressRange>,
    /// On --listen-http, forward every request, instead of caching responses that allow it with
    /// Cache-Control: s-maxage.
    #[arg(long, env = "QUORATE_NO_CACHE")]
    pub no_cache: bool,
    /// Port in the statistics page's link to the console [default: the port of --listen-client]
    #[arg(long, value_name = "PORT", env = "QUORATE_CONSOLE_PORT")]
    pub console_port: Option<u16>,
    /// Port in the links to the site [default: the port of --listen-http]
    #[arg(long, value_name = "PORT", env = "QUORATE_SITE_PORT")]
    pub site_port: Option<u16>,
    /// Port in the console's link to the statistics page [default: the port of --listen-stats]
    #[arg(long, value_name = "PORT", env = "QUORATE_STATS_PAGE_PORT")]
    pub stats_page_port: Option<u16>,
    /// Replace the balancer that runs on the same addresses, without closing its ports. It stops
    /// once this one is ready, and finishes its requests. Requires Linux and the same user.
    #[arg(long, env = "QUORATE_TAKE_OVER")]
    pub take_over: bool,
    /// Credentials for the storage nodes.
    #[command(flatten)]
    pub login: LoginArgs,
    /// TLS.
    #[command(flatten)]
    pub tls: TlsArgs,
    #[command(flatten)]
    pub(crate) public: PublicFlags,
}

fn parse_service(text: &str) -> Result<String, String> {
    if !is_service_name(text) {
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

/// The longest duration that a flag accepts. A longer one is probably a mistake.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// Parses times such as `500ms`, `2s` or `1.5m`. Rejects zero and times above [`DURATION_MAX`].
fn parse_duration(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(time) if !time.is_zero() && time <= DURATION_MAX => Ok(time),
        _ => Err("expected a duration such as 500ms, 2s or 1m".into()),
    }
}
