//! Chooses the storage nodes from which announcements are read.
//!
//! They come from the balancer's own pool. A client of the seeds would know neither the other
//! members nor which nodes belong to another cluster, and would stay with the first address of a
//! name even if that node is cut off.
//!
//! A seed is a configured host and port from which the balancer discovers nodes. A backend is
//! excluded if it is draining or belongs to another cluster.

use std::sync::Arc;
use std::time::Duration;

use kv_client::Client;
use kv_client::internals::single_node_client;

use crate::backend::Backend;
use crate::cluster::ClusterSelector;
use crate::pool::Pool;
use crate::upstream::seed::Seed;

/// Interval at which the node in use is compared with the others.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The storage nodes that the balancer knows.
#[derive(Clone)]
pub(crate) struct StorageNodes {
    pub pool: Arc<Pool>,
    pub cluster: Arc<ClusterSelector>,
}

/// Where announcements can be read.
#[derive(Clone)]
pub(crate) struct AnnouncementSources {
    /// A client of the store. Clients for single nodes copy its credentials and TLS settings.
    pub store: Client,
    /// `None` if the balancer does not serve this store. Then the client chooses among its own
    /// endpoints.
    pub nodes: Option<StorageNodes>,
}

/// A node to read from.
pub(super) struct SourceNode {
    pub client: Client,
    /// `None` if the client chooses among its own endpoints.
    backend: Option<Arc<Backend>>,
}

impl AnnouncementSources {
    /// The usable nodes or, if there are none, all that have been checked and are not excluded.
    pub(super) fn candidates(&self) -> Vec<SourceNode> {
        let Some(nodes) = &self.nodes else {
            let client = self.store.clone();
            return vec![SourceNode {
                client,
                backend: None,
            }];
        };

        let mut backends = nodes.pool.backends().to_vec();
        if self.has_usable_node() {
            backends.retain(|backend| backend.is_usable());
        } else {
            backends.retain(|backend| !backend.is_excluded() && backend.last_check().is_some());
        }

        backends
            .into_iter()
            .filter_map(|backend| self.create_source(backend))
            .collect()
    }

    /// Creates a client that connects only to this backend.
    fn create_source(&self, backend: Arc<Backend>) -> Option<SourceNode> {
        // With TLS, the URL must have the name for which the certificate is valid.
        let tls_server_name = backend.dial.server_name();
        let seed = Seed {
            host: tls_server_name.map_or_else(|| backend.addr.ip().to_string(), str::to_owned),
            port: backend.addr.port(),
            tls: tls_server_name.is_some(),
        };

        Some(SourceNode {
            client: single_node_client(&self.store, &seed.url(), backend.addr).ok()?,
            backend: Some(backend),
        })
    }

    pub(super) fn has_usable_node(&self) -> bool {
        self.nodes
            .as_ref()
            .is_some_and(|nodes| nodes.pool.usable_count() > 0)
    }

    /// The id of the cluster that is served, once it is known.
    pub(super) fn cluster_id(&self) -> Option<u64> {
        self.nodes.as_ref()?.cluster.id()
    }

    /// Whether the balancer serves another cluster than this one.
    pub(super) fn is_foreign_cluster(&self, cluster_id: u64) -> bool {
        self.cluster_id().is_some_and(|served| served != cluster_id)
    }

    /// Resolves once another node should be used: this one is excluded, or it is unusable while
    /// another is usable.
    pub(super) async fn wait_until_should_switch_from(&self, source: &SourceNode) {
        let Some(backend) = &source.backend else {
            return std::future::pending().await;
        };
        let should_switch =
            || backend.is_excluded() || (!backend.is_usable() && self.has_usable_node());
        while !should_switch() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}
