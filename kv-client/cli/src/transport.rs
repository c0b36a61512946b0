//! Less common flags for connections, most of them etcdctl's.

use std::{path::PathBuf, time::Duration};

use clap::ArgAction;
use kv_client::Config;
use kv_process::{errln, srv_urls};
use tonic::codegen::http::HeaderValue;

use super::{
    exit::{Exit, Failure},
    values::parse_duration,
};

/// By default, etcd closes connections that are pinged more often than every 5 s. Its own client
/// raises shorter intervals too.
const KEEP_ALIVE_INTERVAL_MIN: Duration = Duration::from_secs(6);

/// Flags that few users need. `None` stands for the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct TransportArgs {
    /// If false, use TLS by default
    #[arg(
        long_help = "If false, endpoints without a scheme use TLS. If true, http:// endpoints are \
        accepted although certificates are set"
    )]
    #[arg(long, global = true, hide_short_help = true, value_name = "BOOL")]
    #[arg(env = "ETCDCTL_INSECURE_TRANSPORT", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) insecure_transport: Option<bool>,
    /// Ping a server that is silent for this long
    #[arg(
        long_help = "Ping a server that is silent for this long during a request, at least 6s; 0 \
        disables pings [default: 6s]"
    )]
    #[arg(long, global = true, hide_short_help = true, value_name = "TIME")]
    #[arg(env = "ETCDCTL_KEEPALIVE_TIME", value_parser = parse_duration_or_zero)]
    keepalive_time: Option<Duration>,
    /// Timeout of a ping
    #[arg(
        long_help = "Close a connection if a ping is not answered within this time [default: 4s]"
    )]
    #[arg(long, global = true, hide_short_help = true, value_name = "TIME")]
    #[arg(env = "ETCDCTL_KEEPALIVE_TIMEOUT", value_parser = parse_duration_or_zero)]
    keepalive_timeout: Option<Duration>,
    /// Maximum size of a request
    #[arg(long_help = "Maximum size of a gRPC request; 0 leaves the limit to the server")]
    #[arg(long, global = true, hide_short_help = true, value_name = "BYTES")]
    #[arg(env = "ETCDCTL_MAX_REQUEST_BYTES")]
    max_request_bytes: Option<usize>,
    /// Maximum size of a response to get
    #[arg(long_help = "Maximum size of a response to get; 0 for no limit")]
    #[arg(long, global = true, hide_short_help = true, value_name = "BYTES")]
    #[arg(env = "ETCDCTL_MAX_RECV_BYTES")]
    max_recv_bytes: Option<usize>,
    /// File with the password of --user
    #[arg(long_help = "File with the password of --user; read again if the password is rejected")]
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE")]
    #[arg(env = "ETCDCTL_PASSWORD_FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Token to send instead of logging in
    #[arg(long_help = "Token to send instead of logging in with --user")]
    #[arg(long, global = true, hide_short_help = true, value_name = "TOKEN")]
    #[arg(env = "ETCDCTL_AUTH_JWT_TOKEN", hide_env_values = true, value_parser = parse_token)]
    #[arg(allow_hyphen_values = true)]
    auth_jwt_token: Option<HeaderValue>,
    /// Find servers in this domain's SRV records
    #[arg(
        long_help = "Domain whose SRV records (_etcd-client._tcp, _etcd-client-ssl._tcp) replace \
        --endpoints"
    )]
    #[arg(
        short = 'd',
        long,
        global = true,
        hide_short_help = true,
        value_name = "DOMAIN"
    )]
    #[arg(env = "ETCDCTL_DISCOVERY_SRV")]
    discovery_srv: Option<String>,
    /// Suffix of those records
    #[arg(long_help = "Suffix of those records, as in _etcd-client-NAME._tcp")]
    #[arg(long, global = true, hide_short_help = true, value_name = "NAME")]
    #[arg(env = "ETCDCTL_DISCOVERY_SRV_NAME")]
    discovery_srv_name: Option<String>,
    /// If false, use only records with TLS
    #[arg(long_help = "If false, only records with TLS are used [default: true]")]
    #[arg(long, global = true, hide_short_help = true, value_name = "BOOL")]
    #[arg(env = "ETCDCTL_INSECURE_DISCOVERY", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<bool>,
    /// Whether to connect and send requests as etcdctl does.
    #[arg(skip)]
    pub(crate) is_etcdctl: bool,
}

fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    match text {
        "0" | "0s" => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}

fn parse_token(text: &str) -> Result<HeaderValue, &'static str> {
    let mut token = HeaderValue::from_bytes(text.as_bytes())
        .map_err(|_| "a token must not contain control characters")?;
    token.set_sensitive(true);
    Ok(token)
}

impl TransportArgs {
    pub(crate) fn has_token(&self) -> bool {
        self.auth_jwt_token
            .as_ref()
            .is_some_and(|token| !token.is_empty())
    }

    /// Adds these flags to the settings of a client.
    pub(crate) fn apply_to(&self, config: Config) -> Config {
        // A size of 0 means no limit, and a timeout of 0 means the default.
        let limit_or_max =
            |bytes: Option<usize>| bytes.filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
        let timeout = self.keepalive_timeout.filter(|timeout| !timeout.is_zero());

        Config {
            keep_alive_interval: match self.keepalive_time {
                None => config.keep_alive_interval,
                Some(Duration::ZERO) => None,
                Some(interval) => Some(interval.max(KEEP_ALIVE_INTERVAL_MIN)),
            },
            keep_alive_timeout: timeout.unwrap_or(config.keep_alive_timeout),
            request_bytes_max: limit_or_max(self.max_request_bytes),
            range_bytes_max: limit_or_max(self.max_recv_bytes),
            token: self.auth_jwt_token.clone().filter(|_| self.has_token()),
            limits_before_sorting: self.is_etcdctl,
            ..config
        }
    }

    fn discovery_domain(&self) -> Option<&str> {
        self.discovery_srv
            .as_deref()
            .filter(|domain| !domain.is_empty())
    }

    /// The endpoints to connect to: those from the SRV records of `--discovery-srv` if it is set,
    /// or else `flag_endpoints` with the default scheme.
    pub(crate) async fn resolve_endpoints(
        &self,
        flag_endpoints: &[String],
    ) -> Result<Vec<String>, Failure> {
        let Some(domain) = self.discovery_domain() else {
            return Ok(flag_endpoints
                .iter()
                .map(|endpoint| self.apply_default_scheme(endpoint))
                .collect());
        };

        let suffix = self.discovery_srv_name.as_deref().unwrap_or_default();
        let discovered = srv_urls("etcd-client", domain, suffix).await;
        let urls = discovered
            .map_err(|error| error.to_string())
            .and_then(|urls| self.filter_discovered_urls(urls));

        urls.map_err(|reason| {
            let message = format!("--discovery-srv {}: {reason}", domain.escape_debug());
            let hint =
                "nothing was sent; check the domain's SRV records, or use --endpoints instead";
            Failure::new(Exit::NoQuorum, message, hint)
        })
    }

    fn apply_default_scheme(&self, endpoint: &str) -> String {
        if self.insecure_transport == Some(false) && !endpoint.contains("://") {
            format!("https://{endpoint}")
        } else {
            endpoint.to_owned()
        }
    }

    fn filter_discovered_urls(&self, urls: Vec<String>) -> Result<Vec<String>, String> {
        let allows_insecure = self.insecure_discovery != Some(false);
        let (accepted, ignored): (Vec<_>, Vec<_>) = urls
            .into_iter()
            .partition(|url| allows_insecure || url.starts_with("https://"));
        for url in &ignored {
            errln!("warning: {url:?} has no TLS, and --insecure-discovery=false ignores it");
        }

        match (&accepted[..], &ignored[..]) {
            ([], []) => Err("the domain lists no endpoints".to_owned()),
            ([], _) => Err("the domain lists no endpoints with TLS".to_owned()),
            _ => Ok(accepted),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::Cli;

    const PROGRAM: &str = "q";
    const VERSION: &str = "1";

    fn parse_flags(flags: &str) -> TransportArgs {
        let words = format!("q get k {flags}");
        let words: Vec<_> = words.split_whitespace().map(OsString::from).collect();
        Cli::read(PROGRAM, VERSION, &words)
            .unwrap()
            .global
            .transport
    }

    #[tokio::test]
    async fn only_endpoints_without_a_scheme_are_secured() {
        let given = ["a:1".to_owned(), "http://b:1".to_owned()];
        for (flags, first) in [
            ("", "a:1"),
            ("--insecure-transport", "a:1"),
            ("--insecure-transport=false", "https://a:1"),
            ("--insecure-transport=0", "https://a:1"),
        ] {
            let endpoints = parse_flags(flags).resolve_endpoints(&given).await.unwrap();
            assert_eq!(endpoints, [first, "http://b:1"], "{flags}");
        }
    }

    #[test]
    fn secure_discovery_needs_tls() {
        let urls = || vec!["http://a:1".to_owned(), "https://b:1".to_owned()];
        let insecure = parse_flags("-d example.com.");
        assert_eq!(insecure.filter_discovered_urls(urls()), Ok(urls()));

        let secure = parse_flags("-d example.com. --insecure-discovery=false");
        assert_eq!(
            secure.filter_discovered_urls(urls()).unwrap(),
            ["https://b:1"]
        );
        assert!(
            secure
                .filter_discovered_urls(urls()[..1].to_vec())
                .unwrap_err()
                .ends_with("with TLS")
        );
    }

    #[test]
    fn pings_are_never_more_frequent_than_etcd_tolerates() {
        for (time, seconds) in [("2s", Some(6)), ("1m", Some(60)), ("0", None)] {
            let flags = parse_flags(&format!("--keepalive-time {time}"));
            let config = flags.apply_to(Config::new(["a:1"]));
            assert_eq!(config.keep_alive_interval, seconds.map(Duration::from_secs));
        }
    }

    /// One in 64 tokens begins with a hyphen, and so do some generated passwords.
    #[test]
    fn secrets_can_begin_with_a_hyphen() {
        for secret in ["-W-H0Mj5", "-wjson", "--H0Mj5"] {
            let token = parse_flags(&format!("--auth-jwt-token {secret}")).auth_jwt_token;
            assert_eq!(token.unwrap(), secret);

            let words = format!(
                "q user add a --new-user-password {secret} --user root --password {secret}"
            );
            let words: Vec<_> = words.split_whitespace().map(OsString::from).collect();
            let global = Cli::read(PROGRAM, VERSION, &words).unwrap().global;
            assert_eq!(global.password.as_deref(), Some(secret));
        }
    }

    #[test]
    fn a_token_is_not_shown() {
        assert!(!format!("{:?}", parse_flags("--auth-jwt-token s3cret")).contains("s3cret"));
    }
}
