//! A port whose requests go to a proxy, and its graceful shutdown.

use std::sync::Arc;
use std::time::Duration;

use kv_serve::{Port, Sender};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::backend::Kind;
use crate::pool::Pool;
use crate::proxy::Proxy;
use crate::request::client_info::ClientInfo;
use crate::telemetry::responses::ResponseStats;

/// How long streams continue after their port has closed. In that time, a `Lock` call that does not
/// have to wait finishes, and HTTP/2 clients learn that they must resume on another connection.
const STREAM_GRACE: Duration = Duration::from_millis(50);
/// How long clients of the store have to read their last responses and disconnect. A suspended
/// client never does, and waiting for it would prolong the downtime of the web port, which closes
/// first.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running listener for clients.
#[derive(Debug)]
pub(crate) struct ProxyListener {
    proxy: Arc<Proxy>,
    /// The backends of this port: storage nodes (`Kind::Node`) or web apps.
    pool: Arc<Pool>,
    stop: CancellationToken,
    /// Returns whether all requests finished.
    task: JoinHandle<bool>,
}

impl ProxyListener {
    pub(crate) fn start(
        port: Port,
        listener: TcpListener,
        proxy: Proxy,
        pool: Arc<Pool>,
        responses: Arc<ResponseStats>,
    ) -> Self {
        let proxy = Arc::new(proxy);
        let stop = port.stop.clone();

        let shared_proxy = Arc::clone(&proxy);
        // The outer closure runs for each connection; `Sender` describes its client.
        let task = tokio::spawn(port.serve(listener, move |sender: Sender| {
            let peer = ClientInfo::new(sender.address.ip(), sender.is_secure);
            let connection = Arc::new((Arc::clone(&shared_proxy), Arc::clone(&responses), peer));
            move |request| {
                let connection = Arc::clone(&connection);
                async move {
                    let (proxy, responses, peer) = &*connection;
                    let started = Instant::now();
                    let response = proxy.handle(request, peer).await;
                    responses.record(response.status(), started.elapsed());
                    response
                }
            }
        }));

        ProxyListener {
            proxy,
            pool,
            stop,
            task,
        }
    }

    /// Ends each WebSocket of a service at its next pause.
    pub(crate) fn end_idle_tunnels(&self) {
        self.proxy.end_idle_tunnels();
    }

    /// Closes the port, ends streams, and waits for the other requests. Returns whether they
    /// finished in time.
    pub(crate) async fn drain(mut self, deadline: Instant) -> bool {
        self.stop.cancel();
        if let Ok(all_finished) = timeout(STREAM_GRACE, &mut self.task).await {
            return all_finished.unwrap_or(false);
        }

        self.proxy.end_streams();
        let finished = tokio::select! {
            all_finished = &mut self.task => return all_finished.unwrap_or(false),
            // All requests to the store have ended, but some clients have not disconnected.
            () = wait_until_idle(&self.pool), if self.pool.kind == Kind::Node => true,
            () = sleep_until(deadline) => false,
        };

        tracing::warn!(finished, "closing the remaining connections");
        self.task.abort();
        // The task has a result of its own only if it ended just before it was aborted.
        self.task.await.unwrap_or(finished)
    }
}

/// Resolves once no request has been in flight for [`DISCONNECT_TIMEOUT`].
async fn wait_until_idle(pool: &Pool) {
    let mut idle_since = Instant::now();
    while idle_since.elapsed() < DISCONNECT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        if pool.in_flight() > 0 {
            idle_since = Instant::now();
        }
    }
}
