//! Connections that switch from HTTP/1.1 to another protocol, such as WebSocket.
//!
//! hyper's own upgrades would leave the task of the connection, and with it all limits. Here, the
//! other protocol counts as a request in progress until it ends, and a port that stops waits for it
//! like for any other.

use std::{fmt, sync::Arc};

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use kv_tls::AnyStream;
use parking_lot::Mutex;

use crate::{
    answer::{Answer, AnyBody},
    clients::Underway,
};

/// An extension of a response with the status 101: what to do with the connection after it. The
/// body of the response is not sent, but kept until the connection ends, with everything that it
/// holds.
#[derive(Clone)]
pub struct Upgrade(Arc<dyn Fn(AnyStream) -> BoxFuture<'static, ()> + Send + Sync>);

impl Upgrade {
    /// `speak` gets the connection, which is closed when its future ends.
    pub fn new(
        speak: impl Fn(AnyStream) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Upgrade {
        Upgrade(Arc::new(speak))
    }
}

impl fmt::Debug for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upgrade").finish_non_exhaustive()
    }
}

/// The upgrade of a connection, from its response until hyper is done.
#[derive(Clone, Default)]
pub(crate) struct Pending(Arc<Mutex<Option<(Upgrade, AnyBody, Underway)>>>);

impl Pending {
    /// The response for hyper. If it has an upgrade, that is kept, and its request stays in
    /// progress.
    pub(crate) fn answer(
        &self,
        mut response: Response<AnyBody>,
        underway: Underway,
    ) -> Response<Answer> {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(upgrade) = response.extensions_mut().remove()
        {
            let (head, body) = response.into_parts();
            *self.0.lock() = Some((upgrade, body, underway));
            return Response::from_parts(head, Answer::Own(None));
        }
        Answer::given(response, underway)
    }

    /// Speaks the other protocol. False if there was no upgrade.
    pub(crate) async fn speak(self, stream: AnyStream) -> bool {
        let Some((Upgrade(speak), _body, _underway)) = self.0.lock().take() else {
            return false;
        };
        speak(stream).await;
        true
    }
}
