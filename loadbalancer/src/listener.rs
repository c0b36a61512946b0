//! A port whose requests go to a proxy, and its graceful shutdown.

use std::sync::Arc;
use std::time::Duration;

use kv_serve::{Port, Sender};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::proxy::Proxy;
use crate::visitor::Visitor;

/// How long streams continue after their port has closed. In that time, a call for a free lock finishes, and clients
/// of HTTP/2 learn that they must resume on another connection.
const STREAM_GRACE: Duration = Duration::from_millis(50);

/// A running listener for clients.
#[derive(Debug)]
pub(crate) struct ProxyListener {
    proxy: Arc<Proxy>,
    stop: CancellationToken,
    /// Returns whether all requests finished.
    task: JoinHandle<bool>,
}

impl ProxyListener {
    pub(crate) fn start(port: Port, listener: TcpListener, proxy: Proxy) -> Self {
        let proxy = Arc::new(proxy);
        let stop = port.stop.clone();

        let shared = Arc::clone(&proxy);
        let task = tokio::spawn(port.serve(listener, move |sender: Sender| {
            let visitor = Visitor::new(sender.address.ip(), sender.is_secure);
            let connection = Arc::new((Arc::clone(&shared), visitor));
            move |request| {
                let connection = Arc::clone(&connection);
                async move { connection.0.handle(request, &connection.1).await }
            }
        }));
        ProxyListener { proxy, stop, task }
    }

    /// Closes the port, ends streams, and waits for the other requests. Returns whether they finished in time.
    pub(crate) async fn drain(mut self, deadline: Instant) -> bool {
        self.stop.cancel();
        if let Ok(finished) = timeout(STREAM_GRACE, &mut self.task).await {
            return finished.unwrap_or(false);
        }

        self.proxy.end_streams();
        if let Ok(finished) = timeout_at(deadline, &mut self.task).await {
            return finished.unwrap_or(false);
        }

        tracing::warn!("the drain timeout has passed; closing the remaining connections");
        self.task.abort();
        self.task.await.unwrap_or(false)
    }
}
