//! The command line of `quorate balancer`, and the settings that it results in.
//!
//! A seed is a configured host and port from which the balancer discovers backends.

pub(crate) mod args;
mod guards;
pub(crate) mod public;
pub(crate) mod tls;

use std::sync::Arc;

use futures::future::BoxFuture;
use kv_client::internals::{password_file, set_password_file};
use kv_client::{Client, Credentials};

use crate::backend::health::Thresholds;
use crate::balancer::StartError;
use crate::check::CheckTiming;
use crate::config::{Handover, ListenerLimits, PoolConfig, PublishedPorts, Redirect, Settings};
use crate::flags::args::Args;
use crate::telemetry::access_log::AccessLog;
use crate::upstream::Limits;
use crate::upstream::login::Login;
use crate::upstream::resolve::SystemResolver;

/// Runs a balancer until `shutdown` resolves or another one takes over, then drains it.
///
/// # Errors
/// If a file, a password or a listening address cannot be used; the error names the flag.
pub fn run(args: Args, mut shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), StartError>> {
    Box::pin(async move {
        let settings = args.into_settings()?;
        guards::ensure_no_ignored_protection(&settings, |name| std::env::var(name).ok())?;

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

impl Args {
    /// Reads the certificates and the password, and opens the access log.
    fn into_settings(self) -> Result<Settings, StartError> {
        let needs_client_certificates =
            guards::has_node_certificate(&self) && !self.tls.allow_anonymous_clients;

        let backend_tls = self.tls.backends(&self.seed, &self.web_seed)?;
        let [node_listener_tls, web_listener_tls] = self.tls.load_for_listeners()?;

        let credentials = self.login.credentials()?;
        let has_user = credentials.is_some();
        // The balancer needs its own client of the store to log in, and to read the keys with which
        // services announce their instances and routes.
        let reads_store = has_user || self.web_service.is_some() || self.web_routes;
        let store = if reads_store && !self.seed.is_empty() {
            Some(new_store_client(&self, credentials)?)
        } else {
            None
        };
        let login_client = store.clone().filter(|_| has_user);
        let access_log = open_access_log(&self)?;

        let nodes = PoolConfig {
            flag: "--listen-client",
            listen: self.listen_client,
            seeds: self.seed,
            service: None,
            has_routes: false,
            tls: node_listener_tls,
            files: Vec::new(),
        };
        let web = PoolConfig {
            flag: "--listen-http",
            listen: self.listen_http,
            seeds: self.web_seed,
            service: self.web_service,
            has_routes: self.web_routes,
            tls: self.public.load_site_tls()?.or(web_listener_tls),
            files: self.web_files,
        };

        let settings = Settings {
            nodes: Some(nodes).filter(PoolConfig::is_enabled),
            web: Some(web).filter(PoolConfig::is_enabled),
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
                // Consecutive health checks after which a backend counts as up (`rise`) or down.
                rise: self.rise,
                fall: self.fall,
                // Consecutive failed requests that eject a backend, and how long its first ejection
                // lasts.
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
                // The time that a new connection has to send its first request.
                first_timeout: self.header_timeout,
            },
            route_in_flight_max: self.max_in_flight_per_route as usize,
            access_log: access_log.map(Arc::new),
            backend_tls,
            login: Arc::new(Login::new(login_client)),
            store,
            trusted_proxies: self.trusted_proxies,
            has_cache: !self.no_cache,
            published_ports: PublishedPorts {
                console: self.console_port,
                site: self.site_port,
                stats: self.stats_page_port,
            },
            writes_per_minute: self.public.writes_per_minute(),
            requests_per_client: self.public.requests_per_client(),
            handover: if self.take_over {
                Handover::TakeOver
            } else {
                Handover::FromDraining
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
        flags: Args,
    }

    fn parse(args: &[&str]) -> Result<Args, String> {
        let all = std::iter::once("loadbalancer").chain(args.iter().copied());
        Cli::try_parse_from(all)
            .map(|cli| cli.flags)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn omitted_ports_and_flags_get_their_defaults() {
        let flags = parse(&["--seed", "kv-node,10.0.0.2:12379", "--web-seed", "webapp"]).unwrap();

        let seeds: Vec<String> = flags
            .seed
            .iter()
            .chain(&flags.web_seed)
            .map(ToString::to_string)
            .collect();
        assert_eq!(seeds, ["kv-node:2379", "10.0.0.2:12379", "webapp:3000"]);
        assert_eq!(flags.check_interval, Duration::from_millis(500));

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
                web.listen, nodes.listen, settings.stats, settings.writes_per_minute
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
