//! Starts a service, announces it in the store, and shuts it down.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::IntoResponse;
use axum::{Router, middleware, routing::get};
use http::StatusCode;
use kv_client::internals::{PasswordFile, set_password_file};
use kv_client::{Announcement, Client, Config, Credentials, Documents, Instance, LiveCopy};
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::TcpListener;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::BODY_BYTES_MAX;
use crate::layers::{convert_errors_to_json, observe};

/// How long requests in progress may take when the service stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the balancer waits for a response, unless the service changes it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Balancers learn within this time that the service has left, and may still send requests until
/// then.
const DEREGISTRATION_DELAY: Duration = Duration::from_millis(500);
/// Pause before a failed operation is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause before a service asks again whether it can log in.
const LOGIN_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Flags of every service.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// The store: a balancer or nodes, separated by commas
    #[arg(
        long,
        global = true,
        env = "STORE",
        value_name = "URL[,URL...]",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:2379"
    )]
    pub store: Vec<String>,

    /// Folder with the service's password for the store, in a file named after the service
    #[arg(long, global = true, env = "SECRETS", value_name = "DIR")]
    pub secrets: Option<PathBuf>,

    /// Address to listen on; with port 0 the system selects a free port
    #[arg(
        long,
        global = true,
        env = "LISTEN",
        value_name = "ADDR:PORT",
        default_value = "127.0.0.1:0"
    )]
    pub listen: SocketAddr,

    /// Name of this host, shown on pages and used by the balancer to connect if the service listens
    /// on 0.0.0.0
    #[arg(
        long,
        global = true,
        env = "HOSTNAME",
        value_name = "NAME",
        default_value = "localhost"
    )]
    pub host: String,
}

/// Calls `attempt` until it succeeds. Each failure is logged as "cannot `action` yet".
pub async fn retry<T, E: Display, A>(action: &str, mut attempt: impl FnMut() -> A) -> T
where
    A: Future<Output = Result<T, E>>,
{
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => tracing::warn!(%error, "cannot {action} yet"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// A service that is about to run. Clones share their state.
#[derive(Clone, Debug)]
pub struct Service {
    /// The service's name in the store.
    pub name: &'static str,
    /// The host that it runs on.
    pub host: String,
    /// A client of the store, logged in as a user with the service's name.
    pub store: Client,
    /// Cancelled when the process is asked to stop. Work that runs until the process stops must
    /// watch it.
    pub stop: CancellationToken,
    /// How long the balancer waits for a response.
    pub response_timeout: Duration,
    /// What the balancer speaks to the service, such as `http2` for gRPC. The default is HTTP/1.1.
    pub protocol: Option<&'static str>,
    listen: SocketAddr,
    /// One task for each in-memory copy made by [`Service::live_copy`], which ends when the copy
    /// has been loaded.
    initial_loads: TaskTracker,
}

impl Service {
    /// Prepares a service. It connects to the store when it first needs it.
    ///
    /// # Errors
    /// If an address is malformed, or the password cannot be read.
    pub fn open(args: &Args, name: &'static str) -> anyhow::Result<Service> {
        let credentials = args
            .secrets
            .as_deref()
            .map(|secrets| read_credentials(secrets, name));
        let config = Config {
            credentials: credentials.transpose()?,
            ..Config::new(&args.store)
        };
        let store = Client::new(config).context("--store")?;

        let password_file = args.secrets.as_ref().map(|secrets| PasswordFile {
            path: secrets.join(name),
            read: crate::read_password,
        });
        // The client reads this file again whenever the store rejects its password.
        set_password_file(&store, password_file);

        let service = Service {
            name,
            host: args.host.clone(),
            store,
            stop: CancellationToken::new(),
            response_timeout: RESPONSE_TIMEOUT,
            protocol: None,
            listen: args.listen,
            initial_loads: TaskTracker::new(),
        };

        if let Err(error) = quorate_trace::export_from_env(name) {
            tracing::warn!(%error, "traces are not exported");
        }

        let shutdown_signal = kv_process::lifeline::shutdown()?;
        let stop = service.stop.clone();
        tokio::spawn(async move {
            shutdown_signal.await;
            stop.cancel();
        });
        Ok(service)
    }

    /// Waits until the store has enabled authentication and has logged this service in, or until
    /// the process is asked to stop.
    ///
    /// A service that started earlier would have to log in once authentication is enabled, and
    /// could not renew its leases until then. The store checks passwords slowly and one at a time,
    /// so on a busy machine the leases would expire.
    pub async fn wait_for_login(&self) {
        let started = Instant::now();
        let logged_in = async {
            while retry("log in", || self.store.token()).await.is_none() {
                // Authentication is still disabled. Clear the client's record that it needs no
                // token, so that the next attempt asks the store again.
                self.store.give_up_token();
                // Back off in proportion to the wait so far, so that polling adds little load to a
                // slow machine.
                let pause = (started.elapsed() / 5).clamp(RETRY_INTERVAL, LOGIN_INTERVAL_MAX);
                tokio::time::sleep(pause).await;
            }
        };
        self.stop.run_until_cancelled(logged_in).await;
    }

    /// The name on the balancer's page, such as `storefront-1`. The service's name is prepended
    /// unless the host name contains it, because the host name of a container is only a number.
    fn instance_name(&self) -> String {
        if self.host.contains(self.name) {
            self.host.clone()
        } else {
            format!("{}-{}", self.name, self.host)
        }
    }

    /// Keeps a copy of documents in memory. The service announces itself only after it has read
    /// them: a restarted instance would otherwise get requests that it cannot answer yet.
    pub fn live_copy<T>(&self, documents: &Documents<T>) -> LiveCopy<T>
    where
        T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
    {
        let copy = documents.live_copy_in_background();
        let mut initial_reader = copy.clone();
        // The copy logs its problems, and keeps trying.
        self.initial_loads
            .spawn(async move { while initial_reader.changed().await.is_err() {} });
        copy
    }

    /// Like [`Service::serve`], for a service that programs call: unknown paths, wrong methods and
    /// malformed queries are answered with a [`Problem`](crate::Problem) too.
    ///
    /// # Errors
    /// If the address is in use.
    pub async fn serve_api(self, paths: &[&str], router: Router) -> anyhow::Result<()> {
        let router = router.layer(middleware::from_fn(convert_errors_to_json));
        self.serve(paths, router).await
    }

    /// Serves HTTP until the process is asked to stop, and then finishes requests in progress. The
    /// balancer passes requests for `paths` on to the service; without any, only other services
    /// reach it.
    ///
    /// # Errors
    /// If the address is in use.
    pub async fn serve(self, paths: &[&str], router: Router) -> anyhow::Result<()> {
        let listener = TcpListener::bind(self.listen).await.with_context(|| {
            format!(
                "cannot listen on {}: choose another address with --listen",
                self.listen
            )
        })?;

        let address = listener.local_addr()?;
        let advertised_address = if address.ip().is_unspecified() {
            format!("{}:{}", self.host, address.port())
        } else {
            address.to_string()
        };
        let instance = Instance {
            address: format!("http://{advertised_address}"),
            host: self.host.clone(),
            paths: paths.iter().map(|path| (*path).to_owned()).collect(),
            timeout: Some(format!("{}s", self.response_timeout.as_secs())),
        };
        tracing::info!(service = self.name, address = instance.address, "serving");
        let mut announcement = Announcement::new(self.name, instance)
            .name(self.instance_name())
            .health("/readyz");
        if let Some(protocol) = self.protocol {
            announcement = announcement.protocol(protocol);
        }

        let router = router
            .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
            // Traces and logs each request.
            .layer(middleware::from_fn(observe))
            // After the layers, so that health checks are neither traced nor logged.
            .route(
                "/readyz",
                get(readiness).with_state(self.initial_loads.clone()),
            );

        // First the announcement is withdrawn, so that the balancer sends nothing more. Then the
        // port is closed.
        let stop = self.stop.clone();
        let announce_until_stopped = async move {
            self.initial_loads.close();
            let is_loaded = stop
                .run_until_cancelled(self.initial_loads.wait())
                .await
                .is_some();
            if is_loaded {
                // Publishes the announcement, and renews its lease until the service stops.
                announcement.keep(self.store, stop.cancelled()).await;
            }
            tokio::time::sleep(DEREGISTRATION_DELAY).await;
        };

        // The examples serve with plain axum, as a user's service would. Only Quorate's own servers
        // use the crate `kv_serve`.
        let server = axum::serve(listener, router).with_graceful_shutdown(announce_until_stopped);
        let drain_timeout = async {
            self.stop.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = server => result.context("cannot serve"),
            () = drain_timeout => Ok(()),
        }
    }
}

/// Answers `/readyz`, with 503 until all copies have read their documents. Kubernetes stops an old
/// instance as soon as its replacement is ready.
async fn readiness(State(initial_loads): State<TaskTracker>) -> impl IntoResponse {
    // Tells the balancer that slow requests never delay this response, so a health check that
    // times out means that the instance is frozen.
    let headers = [("quorate-concurrent", "1")];

    if initial_loads.is_empty() {
        (StatusCode::OK, headers, "ok\n")
    } else {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            headers,
            "reading from the store\n",
        )
    }
}

fn read_credentials(secrets: &Path, name: &str) -> anyhow::Result<Credentials> {
    let file = secrets.join(name);
    let password =
        crate::read_password(&file).with_context(|| format!("--secrets: {}", file.display()))?;
    Ok(Credentials {
        name: name.to_owned(),
        password,
    })
}
