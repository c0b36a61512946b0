//! The command line of `quorate balancer`, and the settings that it results in.
//!
//! A seed is a configured host and port from which the balancer discovers backends.

pub(crate) mod args;
mod guards;
pub(crate) mod public;
pub(crate) mod tls;

use std::sync::Arc;

use clap::ArgGroup;
use clap::builder::Resettable;
use futures::future::BoxFuture;
use kv_client::internals::{password_file, set_password_file};
use kv_client::{Client, Credentials};

use crate::telemetry::access_log::AccessLog;
// The flags of `Args` and `Options` were released as public structs.
use crate::backend::health::Thresholds;
use crate::balancer::StartError;
use crate::check::CheckTiming;
use crate::config::{Handover, ListenerLimits, NewerSettings, PoolConfig, Redirect, Settings};
use crate::flags::args::{Args, Options};
use crate::flags::public::PublicFlags;
use crate::flags::tls::ClientRestrictions;
use crate::upstream::Limits;
use crate::upstream::login::Login;
use crate::upstream::resolve::SystemResolver;

/// The group of the flags that give the web listener a certificate.
const SITE_CERTIFICATE: &str = "site_certificate";

/// All flags of the balancer. A new one is a field here, beside the released ones.
#[derive(Debug, Clone, clap::Args)]
#[command(group = ArgGroup::new(SITE_CERTIFICATE).args(["cert_file", "site_cert_file"]).multiple(true))]
#[command(mut_arg("redirect_http", |flag| flag.requires(Resettable::Reset).requires(SITE_CERTIFICATE)))]
pub struct AllFlags {
    #[command(flatten)]
    pub(crate) args: Args,
    // Otherwise the last heading of `args` would continue.
    #[command(flatten, next_help_heading = None)]
    pub(crate) options: Options,
    #[command(flatten)]
    pub(crate) ports: PortFlags,
    /// Replace the balancer that runs on the same addresses, without closing its ports. It stops
    /// once this one is ready, and finishes its requests. Requires Linux and the same user.
    #[arg(long, env = "QUORATE_TAKE_OVER")]
    pub(crate) take_over: bool,
    #[command(flatten)]
    pub(crate) client_restrictions: ClientRestrictions,
    /// Let clients on other machines use the store without a certificate, although the balancer
    /// presents --backend-cert on their behalf.
    #[arg(long, env = "QUORATE_ALLOW_ANONYMOUS_CLIENTS", help_heading = "TLS")]
    pub(crate) allow_anonymous_clients: bool,
    #[command(flatten)]
    pub(crate) public: PublicFlags,
}

/// The ports that browsers use, if port forwarding changes them.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct PortFlags {
    /// Port in the statistics page's link to the console [default: the port of --listen-client]
    #[arg(long, value_name = "PORT", env = "QUORATE_CONSOLE_PORT")]
    console_port: Option<u16>,
    /// Port in the links to the site [default: the port of --listen-http]
    #[arg(long, value_name = "PORT", env = "QUORATE_SITE_PORT")]
    site_port: Option<u16>,
    /// Port in the console's link to the statistics page [default: the port of --listen-stats]
    #[arg(long, value_name = "PORT", env = "QUORATE_STATS_PAGE_PORT")]
    stats_page_port: Option<u16>,
}

impl AllFlags {
    /// Runs a balancer until `shutdown` resolves or another one takes over, then drains it.
    ///
    /// # Errors
    /// If a file, a password or a listening address cannot be used; the error names the flag.
    pub fn run(self, mut shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            // Only a balancer that runs here can exit when it is replaced.
            let handover = if self.take_over {
                Handover::TakeOver
            } else {
                Handover::FromDraining
            };
            let mut settings = self.into_settings()?;
            guards::ensure_no_ignored_protection(&settings, |name| std::env::var(name).ok())?;
            settings.newer.handover = handover;

            // A balancer that is stopped before it has taken over leaves the other one running.
            let balancer = tokio::select! {
                biased;
                () = &mut shutdown => return Ok(()),
                started = settings.start(Arc::new(SystemResolver)) => started?,
            };
            balancer.run_until(shutdown).await;
            Ok(())
        })
    }

    /// Reads the certificates and the password, and opens the access log.
    pub(crate) fn into_settings(self) -> Result<Settings, StartError> {
        let AllFlags {
            args,
            options,
            ports,
            take_over: _,
            client_restrictions,
            allow_anonymous_clients,
            public,
        } = self;
        let needs_client_certificates =
            guards::has_node_certificate(&args) && !allow_anonymous_clients;

        let backend_tls = args.tls.backends(&args.seed, &args.web_seed)?;
        let [node_listener_tls, web_listener_tls] =
            args.tls.load_for_listeners(client_restrictions)?;

        let credentials = args.login.credentials()?;
        let has_user = credentials.is_some();
        // The balancer needs its own client of the store to log in, and to read the keys with which
        // services announce their instances and routes.
        let reads_store = has_user || args.web_service.is_some() || args.web_routes;
        let store = if reads_store && !args.seed.is_empty() {
            Some(new_store_client(&args, credentials)?)
        } else {
            None
        };
        let login_client = store.clone().filter(|_| has_user);
        let access_log = open_access_log(&args)?;

        let nodes = PoolConfig {
            flag: "--listen-client",
            listen: args.listen_client,
            seeds: args.seed,
            service: None,
            has_routes: false,
            tls: node_listener_tls,
            files: Vec::new(),
        };
        let web = PoolConfig {
            flag: "--listen-http",
            listen: args.listen_http,
            seeds: args.web_seed,
            service: args.web_service,
            has_routes: args.web_routes,
            tls: public.load_site_tls()?.or(web_listener_tls),
            files: args.web_files,
        };

        let settings = Settings {
            nodes: Some(nodes).filter(PoolConfig::is_enabled),
            web: Some(web).filter(PoolConfig::is_enabled),
            stats: args.listen_stats,
            redirect: args.redirect_http.map(|listen| Redirect {
                listen,
                https_port: args.https_port.unwrap_or(args.listen_http.port()),
            }),
            discovery_interval: args.discovery_interval,
            drain_timeout: args.drain_timeout,
            check: CheckTiming {
                interval: args.check_interval,
                timeout: args.check_timeout,
            },
            thresholds: Thresholds {
                // Consecutive health checks after which a backend counts as up (`rise`) or down.
                rise: args.rise,
                fall: args.fall,
                // Consecutive failed requests that eject a backend, and how long its first ejection
                // lasts.
                eject_after: args.eject_after,
                eject_base: args.eject_time,
                ..Thresholds::default()
            },
            limits: Limits {
                http2_connections: args.node_connections as usize,
                in_flight_max: args.max_in_flight as usize,
                connect_timeout: args.connect_timeout,
                response_timeout: args.response_timeout,
                ..Limits::default()
            },
            listener: ListenerLimits {
                connections_max: args.max_connections as usize,
                // The time that a new connection has to send its first request.
                first_timeout: args.header_timeout,
            },
            route_in_flight_max: args.max_in_flight_per_route as usize,
            access_log: access_log.map(Arc::new),
            backend_tls,
            login: Arc::new(Login::new(login_client)),
            store,
            trusted_proxies: options.trusted_proxies,
            has_cache: !options.no_cache,
            newer: NewerSettings {
                console_port: ports.console_port,
                site_port: ports.site_port,
                stats_page_port: ports.stats_page_port,
                writes_per_minute: public.writes_per_minute(),
                requests_per_client: public.requests_per_client(),
                handover: Handover::Disabled,
            },
        };
        if needs_client_certificates {
            guards::ensure_no_anonymous_clients(&settings)?;
        }
        Ok(settings)
    }
}

fn open_access_log(args: &Args) -> Result<Option<AccessLog>, StartError> {
    let Some(file) = &args.access_log else {
        return Ok(None);
    };

    match AccessLog::open(file, args.access_log_format) {
        Ok(log) => Ok(Some(log)),
        Err(source) => Err(StartError::AccessLog {
            file: file.clone(),
            source,
        }),
    }
}

/// A client with which the balancer itself logs in and reads the store.
fn new_store_client(
    args: &Args,
    credentials: Option<Credentials>,
) -> Result<Client, kv_client::Error> {
    let endpoints = args.seed.iter().map(|seed| {
        // A seed with TLS is displayed with its scheme.
        let scheme = if seed.tls { "" } else { "http://" };
        format!("{scheme}{seed}")
    });
    let mut config = kv_client::Config::new(endpoints);
    config.credentials = credentials;
    config.tls = kv_client::Tls {
        ca: args.tls.backend_cacert.clone(),
        cert: args.tls.backend_cert.clone(),
        key: args.tls.backend_key.clone(),
        insecure_skip_verify: false,
    };

    let client = Client::new(config)?;
    // If the password comes from a file, the client reads it again whenever it is rejected.
    set_password_file(&client, password_file(&args.login));
    Ok(client)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        flags: AllFlags,
    }

    fn parse(args: &[&str]) -> Result<AllFlags, String> {
        let all = std::iter::once("loadbalancer").chain(args.iter().copied());
        Cli::try_parse_from(all)
            .map(|cli| cli.flags)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn omitted_ports_and_flags_get_their_defaults() {
        let flags = parse(&["--seed", "kv-node,10.0.0.2:12379", "--web-seed", "webapp"]).unwrap();

        let args = &flags.args;
        let seeds: Vec<String> = args
            .seed
            .iter()
            .chain(&args.web_seed)
            .map(ToString::to_string)
            .collect();
        assert_eq!(seeds, ["kv-node:2379", "10.0.0.2:12379", "webapp:3000"]);
        assert_eq!(args.check_interval, Duration::from_millis(500));

        let settings = flags.into_settings().unwrap();
        assert_eq!(settings.nodes.unwrap().listen.port(), 2379);
    }

    #[test]
    fn a_listener_without_seeds_is_not_configured() {
        let settings = parse(&["--web-seed", "webapp"])
            .unwrap()
            .into_settings()
            .unwrap();
        assert!(settings.nodes.is_none() && settings.web.is_some());
    }

    #[test]
    fn a_service_replaces_seeds() {
        let flags = parse(&["--seed", "kv-node", "--web-service", "webapp"]).unwrap();
        let web = flags.into_settings().unwrap().web.unwrap();
        assert_eq!(
            (web.seeds.len(), web.service.as_deref()),
            (0, Some("webapp"))
        );
    }

    #[test]
    fn the_store_and_the_statistics_are_private_unless_their_addresses_are_chosen() {
        for (line, expected) in [
            ("", "0.0.0.0:8080 127.0.0.1:2379 127.0.0.1:8404 None"),
            (
                "--public",
                "0.0.0.0:8080 127.0.0.1:2379 127.0.0.1:8404 Some(30)",
            ),
            (
                "--public --listen-client 0.0.0.0:2379 --max-writes-per-minute 0",
                "0.0.0.0:8080 0.0.0.0:2379 127.0.0.1:8404 None",
            ),
            (
                "--listen-stats 10.0.0.1:1 --max-writes-per-minute 5 --public",
                "0.0.0.0:8080 127.0.0.1:2379 10.0.0.1:1 Some(5)",
            ),
        ] {
            let line = format!("--seed a --web-seed w {line}");
            let args: Vec<&str> = line.split_whitespace().collect();
            let settings = parse(&args).unwrap().into_settings().unwrap();

            let (web, nodes) = (settings.web.unwrap(), settings.nodes.unwrap());
            let observed = format!(
                "{} {} {} {:?}",
                web.listen, nodes.listen, settings.stats, settings.newer.writes_per_minute
            );
            assert_eq!(observed, expected, "{line}");
        }
    }

    #[test]
    fn a_variable_of_compose_is_refused_if_the_site_lacks_its_protection() {
        for (name, value, flags, is_refused) in [
            ("QUORATE_PUBLISH", "0.0.0.0:80", "", true),
            ("QUORATE_PUBLISH", "", "", false),
            ("QUORATE_PUBLISH", "0.0.0.0:80", "--public", false),
            ("QUORATE_PUBLISH", ":80", "--listen-http [::1]:80", false),
            ("QUORATE_SITE_CERTS", "/site", "--public", true),
            ("QUORATE_BIND", "127.0.0.1", "", true),
            ("QUORATE_BIND", "10.0.0.1", "", true),
            ("QUORATE_BIND", "[::]", "", false),
            ("QUORATE_BIND", "fd::1", "--listen-http [fd::1]:1", false),
        ] {
            let line = format!("--web-seed w {flags}");
            let args: Vec<&str> = line.split_whitespace().collect();
            let settings = parse(&args).unwrap().into_settings().unwrap();

            let variable = |wanted: &str| (wanted == name).then(|| value.to_owned());
            let result = guards::ensure_no_ignored_protection(&settings, variable);
            assert_eq!(result.is_err(), is_refused, "{name}={value} {flags}");
        }
    }

    #[test]
    fn a_redirect_needs_either_certificate() {
        let redirect = ["--seed", "a", "--redirect-http", "127.0.0.1:80"];
        let error = parse(&redirect).unwrap_err();
        assert!(error.contains("--cert-file"), "{error}");

        for flag in ["--cert-file", "--site-cert-file"] {
            parse(&[&redirect[..], &[flag, "site.pem"]].concat()).unwrap();
        }
    }

    #[test]
    fn restrictions_on_certificates_need_a_ca() {
        for flag in ["--client-crl-file", "--client-cert-allowed-hostname"] {
            let error = parse(&["--seed", "a", flag, "b"])
                .unwrap()
                .into_settings()
                .unwrap_err();
            assert_eq!(error.to_string(), format!("{flag} needs --trusted-ca-file"));
        }
    }

    #[test]
    fn errors_name_the_flag() {
        for (args, flag) in [
            (&[][..], "--seed"),
            (
                &["--seed", "a", "--check-interval", "5"],
                "--check-interval",
            ),
            (
                &["--seed", "a", "--check-interval", "0s"],
                "--check-interval",
            ),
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
