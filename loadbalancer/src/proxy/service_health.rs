//! `GET /v1/balancer/health` on the port of the store: the states of the announced instances, for
//! the console's Services page. A node cannot report them, because it never connects to an address
//! that a client has announced.
//!
//! The route needs no login, so it names no service and no address. An instance is identified by a
//! hash of its key, which the page computes too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use http::{Response, StatusCode};

use crate::pool::Pool;
use crate::response::body::ProxyBody;
use crate::response::error::local_response;
use crate::routes::Routes;

pub(crate) const PATH: &str = "/v1/balancer/health";

/// Reports the health of services. It holds the default pool and the routes of the web listener, if
/// there is one.
#[derive(Debug)]
pub(crate) struct ServiceHealth {
    /// The ID in the balancer's reports, by which the console recognizes the one that serves it.
    balancer_id: String,
    listener: OnceLock<(Arc<Pool>, Arc<Routes>)>,
}

impl ServiceHealth {
    pub(crate) fn new(balancer_id: String) -> ServiceHealth {
        ServiceHealth {
            balancer_id,
            listener: OnceLock::new(),
        }
    }

    pub(crate) fn set_listener(&self, pool: &Arc<Pool>, routes: &Arc<Routes>) {
        self.listener
            .get_or_init(|| (Arc::clone(pool), Arc::clone(routes)));
    }

    /// Responds with the states of each instance, by the hash of its key.
    ///
    /// An instance can have several backends: one for each address of its host, and for each of its
    /// paths.
    pub(crate) fn respond(&self) -> Response<ProxyBody> {
        let mut states: BTreeMap<u32, BTreeSet<&str>> = BTreeMap::new();
        if let Some((default_pool, routes)) = self.listener.get() {
            let pools = routes
                .routes_longest_first()
                .into_iter()
                .map(|route| route.pool);
            for pool in pools.chain([Arc::clone(default_pool)]) {
                for backend in pool.backends().iter() {
                    if let Some(key) = backend.announcement_key() {
                        let (state, _since) = backend.state();
                        states
                            .entry(hash_announcement_key(&key))
                            .or_default()
                            .insert(state.as_str());
                    }
                }
            }
        }

        let json = serde_json::json!({ "id": self.balancer_id, "instances": states });
        local_response(StatusCode::OK, "application/json", json.to_string())
    }
}

/// The FNV-1a hash of an announcement's key. The console computes it too, and browsers offer their
/// own hash functions only over HTTPS.
fn hash_announcement_key(key: &[u8]) -> u32 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;

    key.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(PRIME)
    })
}
