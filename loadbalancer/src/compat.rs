//! The released ways to start a balancer. They convert into [`AllFlags`] and [`Settings`], and
//! nothing else in the crate uses them.
//!
//! Users construct these types, so they never change. A new flag or setting gets the value here
//! that keeps their behaviour.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_client::Client;
use kv_tls::ClientTls;

use crate::backend::health::Thresholds;
use crate::balancer::{Balancer, StartError};
use crate::check::CheckTiming;
use crate::config::{ListenerLimits, NewerSettings, PoolConfig, Redirect, Settings};
use crate::flags::args::{Args, Options};
use crate::flags::public::PublicFlags;
use crate::flags::tls::ClientRestrictions;
use crate::flags::{AllFlags, PortFlags};
use crate::telemetry::access_log::AccessLog;
use crate::upstream::Limits;
use crate::upstream::login::Login;
use crate::upstream::resolve::Resolve;

/// Configuration of a balancer.
#[derive(Debug, Clone)]
pub struct Config {
    /// Storage nodes. `None`: no listener for them.
    pub nodes: Option<PoolConfig>,
    /// Web apps. `None`: no listener for them.
    pub web: Option<PoolConfig>,
    /// Address of the stats listener.
    pub stats: SocketAddr,
    /// Redirects clients to HTTPS.
    pub redirect: Option<Redirect>,
    /// Interval at which names are resolved and the member list is fetched.
    pub discovery_interval: Duration,
    /// Time that requests in flight have to finish on shutdown.
    pub drain_timeout: Duration,
    /// Timing of the health checks.
    pub check: CheckTiming,
    /// Thresholds for the states up, down and ejected.
    pub thresholds: Thresholds,
    /// Limits per backend.
    pub limits: Limits,
    /// Limits for clients, per listener.
    pub listener: ListenerLimits,
    /// Maximum number of requests in flight per announced path, for all instances of the service
    /// together.
    pub route_in_flight_max: usize,
    /// Log of the requests on the web listener.
    pub access_log: Option<Arc<AccessLog>>,
    /// TLS for connections to backends.
    pub backend_tls: Option<ClientTls>,
    /// Client for reading the announcements of services.
    pub store: Option<Client>,
    /// Credentials for querying nodes.
    pub login: Arc<Login>,
}

impl Settings {
    /// The settings that the released types describe.
    #[must_use]
    pub fn from_released(config: Config, options: &Options) -> Settings {
        Settings {
            nodes: config.nodes,
            web: config.web,
            stats: config.stats,
            redirect: config.redirect,
            discovery_interval: config.discovery_interval,
            drain_timeout: config.drain_timeout,
            check: config.check,
            thresholds: config.thresholds,
            limits: config.limits,
            listener: config.listener,
            route_in_flight_max: config.route_in_flight_max,
            access_log: config.access_log,
            backend_tls: config.backend_tls,
            store: config.store,
            login: config.login,
            trusted_proxies: options.trusted_proxies.clone(),
            has_cache: !options.no_cache,
            newer: NewerSettings::default(),
        }
    }
}

impl Balancer {
    /// Binds all listeners and starts the balancer.
    ///
    /// # Errors
    /// [`StartError::Bind`] if a listener cannot be bound. In that case, nothing is started.
    pub async fn start(config: Config, resolver: Arc<dyn Resolve>) -> Result<Balancer, StartError> {
        Balancer::start_with(config, &Options::default(), resolver).await
    }

    /// Like [`Balancer::start`], with further settings.
    ///
    /// # Errors
    /// [`StartError::Bind`] if a listener cannot be bound. In that case, nothing is started.
    pub async fn start_with(
        config: Config,
        options: &Options,
        resolver: Arc<dyn Resolve>,
    ) -> Result<Balancer, StartError> {
        Settings::from_released(config, options)
            .start(resolver)
            .await
    }
}

/// The flags that `quorate balancer` has in release 0.1.2.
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
        self.into_all_flags().run(shutdown)
    }

    fn into_all_flags(self) -> AllFlags {
        let Flags { args, options } = self;
        AllFlags {
            args,
            options,
            ports: PortFlags::default(),
            client_restrictions: ClientRestrictions::default(),
            public: PublicFlags::default(),
            take_over: false,
            allow_anonymous_clients: false,
        }
    }
}

impl Args {
    /// Converts the arguments into a configuration.
    ///
    /// # Errors
    /// If the certificates, the password or the access log cannot be used; the error names the flag
    /// and the file.
    pub fn into_config(self) -> Result<Config, StartError> {
        let settings = Flags::from(self).into_all_flags().into_settings()?;
        Ok(Config {
            nodes: settings.nodes,
            web: settings.web,
            stats: settings.stats,
            redirect: settings.redirect,
            discovery_interval: settings.discovery_interval,
            drain_timeout: settings.drain_timeout,
            check: settings.check,
            thresholds: settings.thresholds,
            limits: settings.limits,
            listener: settings.listener,
            route_in_flight_max: settings.route_in_flight_max,
            access_log: settings.access_log,
            backend_tls: settings.backend_tls,
            store: settings.store,
            login: settings.login,
        })
    }
}

/// Runs a balancer until `shutdown` resolves, then drains it. [`Flags::run`] does that with
/// [`Options`].
///
/// # Errors
/// If a file, a password or a listening address cannot be used; the error names the flag.
pub fn run(args: Args, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), StartError>> {
    Flags::from(args).run(shutdown)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<A: clap::Args>(line: &str) -> A {
        let parser = A::augment_args(clap::Command::new("balancer").no_binary_name(true));
        A::from_arg_matches(&parser.try_get_matches_from(line.split(' ')).unwrap()).unwrap()
    }

    #[test]
    fn the_released_types_result_in_the_same_settings() {
        for line in [
            "--seed a",
            "--web-seed w --no-cache --trusted-proxies 10.0.0.0/8",
            "--seed a,b --web-seed w --listen-stats 127.0.0.1:1 --discovery-interval 2s --drain-timeout 3s \
             --check-interval 4s --rise 5 --max-in-flight 6 --max-connections 7 --max-in-flight-per-route 8",
        ] {
            let expected = format!("{:?}", parse::<AllFlags>(line).into_settings().unwrap());
            let flags: Flags = parse(line);

            let from_flags = flags.clone().into_all_flags().into_settings().unwrap();
            let from_config =
                Settings::from_released(flags.args.into_config().unwrap(), &flags.options);

            assert_eq!(format!("{from_flags:?}"), expected);
            assert_eq!(format!("{from_config:?}"), expected);
        }
    }
}
