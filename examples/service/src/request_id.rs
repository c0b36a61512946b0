//! The ID that connects what all services log for one request.

use std::fmt;

use http::{HeaderMap, HeaderValue};
use quorate_trace::REQUEST_ID;
use serde::{Deserialize, Serialize};
use tracing::Instrument;

tokio::task_local! {
    static CURRENT: RequestId;
}

/// The ID of a request, from its header `x-request-id`. Store it with work that is done later, and
/// do that work in [`RequestId::scope`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId(String);

impl RequestId {
    /// The ID of the request that this task is working on.
    pub fn current() -> Option<RequestId> {
        CURRENT.try_with(RequestId::clone).ok()
    }

    /// Runs `work` with `id` as the current request ID, which is added to its log lines and to the
    /// requests that it sends with [`Http`](crate::Http). If `id` is `None`, no ID is set.
    pub async fn scope<F: Future>(id: Option<RequestId>, work: F) -> F::Output {
        let Some(id) = id else {
            return work.await;
        };
        // The span has the level ERROR, so that text logs show the ID at every log level.
        let span = tracing::error_span!("request", %id);
        CURRENT.scope(id, work.instrument(span)).await
    }

    /// The ID in the headers, or a new one for a request that has not passed the balancer.
    pub(crate) fn from_headers(headers: &HeaderMap) -> RequestId {
        let header_id = quorate_trace::request_id(headers);
        RequestId(header_id.map_or_else(crate::new_secret, str::to_owned))
    }

    pub(crate) fn write_header(&self, headers: &mut HeaderMap) {
        if let Ok(id) = HeaderValue::from_str(&self.0) {
            headers.insert(REQUEST_ID, id);
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
