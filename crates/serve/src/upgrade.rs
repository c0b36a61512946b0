//! Connections that switch from HTTP/1.1 to another protocol, such as WebSocket.
//!
//! With hyper's own upgrades, a connection would move to another task and escape all limits. Here,
//! an upgraded connection counts as a request in progress until it ends, and a stopping port waits
//! for it as for any other request.

use std::{fmt, sync::Arc};

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use kv_tls::AnyStream;
use parking_lot::Mutex;

use crate::{
    clients::RequestGuard,
    response::{BoxBody, ResponseBody},
};

/// The handler that takes over a connection after a response with the status 101. A service puts it
/// into the extensions of that response. The body of the response is not sent, but is dropped only
/// when the connection ends, so that any guards in it stay alive.
#[derive(Clone)]
pub struct Upgrade(Arc<dyn Fn(AnyStream) -> BoxFuture<'static, ()> + Send + Sync>);

impl Upgrade {
    /// `handler` gets the connection, which is closed when its future ends.
    pub fn new(
        handler: impl Fn(AnyStream) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Upgrade {
        Upgrade(Arc::new(handler))
    }
}

impl fmt::Debug for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upgrade").finish_non_exhaustive()
    }
}

/// Stores an upgrade, with the body and the guard of its response, until hyper releases the
/// connection.
#[derive(Clone, Default)]
pub(crate) struct PendingUpgrade(Arc<Mutex<Option<(Upgrade, BoxBody, RequestGuard)>>>);

impl PendingUpgrade {
    /// Converts a response for hyper. If it contains an [`Upgrade`], that is stored, and its
    /// request stays in progress.
    pub(crate) fn intercept_response(
        &self,
        mut response: Response<BoxBody>,
        guard: RequestGuard,
    ) -> Response<ResponseBody> {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(upgrade) = response.extensions_mut().remove()
        {
            let (head, body) = response.into_parts();
            *self.0.lock() = Some((upgrade, body, guard));
            // hyper gets an empty body instead.
            return Response::from_parts(head, ResponseBody::Builtin(None));
        }
        ResponseBody::wrap_response(response, guard)
    }

    /// Runs the handler of the new protocol. False if there was no upgrade.
    pub(crate) async fn run_handler(self, stream: AnyStream) -> bool {
        let Some((Upgrade(handler), _body, _guard)) = self.0.lock().take() else {
            return false;
        };
        handler(stream).await;
        true
    }
}
