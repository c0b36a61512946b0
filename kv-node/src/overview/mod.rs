//! The cluster status and diagnosis for operators: `/v1/cluster`, the console and `quorate top`.
//!
//! May import `node` and the layers below it.
//!
//! While an operator is viewing the status, the node that serves it polls all members once a second
//! and combines the responses. Otherwise, members only probe their links, and poll each other once
//! a minute or when they notice a fault.
//!
//! The timeline is the list of recent events that operators see.
//!
//! | module | contents |
//! | --- | --- |
//! | `local_status`, `evidence` | what this node says about itself, its links and its machine |
//! | `poll`, `messages` | polls the members |
//! | `merge`, `problems` | combine the responses, and make the diagnosis (no I/O) |
//! | `balancers` | combines the reports of balancers, and finds sites that are down (no I/O) |
//! | `collector` | passes reports to all subscribers |
//! | `periodic` | passes the findings to the log and the metrics |
//! | `load` | the requests of the last hour |
//! | `releases` | which release a member runs |
//! | `recorder` | notes elections, changes of members and alarms in the timeline |
//! | `event_exchange` | passes on the events that only one member notices |
//! | `trace`, `causal_order` | follow one write through the cluster |
//! | `usage` | the busiest clients and the largest prefixes |
//! | `attribution` | who uses prefix quotas, leases and limits |
//! | `transfer` | transfers leadership, from any member |

mod attribution;
mod balancers;
mod causal_order;
mod collector;
mod event_exchange;
mod evidence;
mod load;
mod local_status;
mod merge;
mod messages;
mod periodic;
mod poll;
mod problems;
mod recorder;
mod releases;
pub(crate) mod remedies;
mod trace;
mod transfer;
mod units;
mod usage;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use kv_proto::{cluster::Event, usage::Size};
use parking_lot::Mutex;
use tonic::Status;

use crate::{
    cluster::control::{CallRegistry, ControlClient, wrong_member_error},
    consensus::peer::{network::Network, resolver::CachingResolver},
    data_dir::quota::FreeBytesFn,
    node::Node,
    node::maintenance::compaction::CompactionPolicy,
    runtime::resources::Resources,
    security::tls::LoadedTls,
    telemetry::instruments::StageAges,
};
use collector::ReportCollector;
use evidence::{LinkMonitor, RequestRates, Trend};
use messages::{Requester, SharedEvents, StateResponse};

pub(crate) use collector::ReportJson;
pub(crate) use recorder::record_events;
pub(crate) use trace::WriteTimes;

/// The call for the state of a member.
const STATE_RPC: &str = "state";
/// The call for how long ago a log entry was appended, synced, committed and applied.
const STAGES_RPC: &str = "stages";
/// The call that asks the leader to transfer leadership.
const TRANSFER_RPC: &str = "lead";
/// The call that exchanges the events that only one member notices.
const EVENTS_RPC: &str = "events";
/// The call for the requests of the last hour.
const LOAD_RPC: &str = "load";

/// What a node runs on, and with which flags.
pub(crate) struct NodeEnvironment {
    pub(crate) data_dir: PathBuf,
    /// Whether the node runs with `--shared-data-dir`, which lets several nodes use subdirectories
    /// of one `--data-dir`.
    pub(crate) shares_data_dir: bool,
    pub(crate) free_bytes: FreeBytesFn,
    pub(crate) free_inodes: fn(&std::path::Path) -> Option<u64>,
    pub(crate) sample_resources: fn() -> Resources,
    /// The connections to the node's client ports. A simulated node has none.
    pub(crate) clients: Option<kv_serve::Clients>,
    pub(crate) name_resolver: Arc<CachingResolver>,
    pub(crate) certificates: LoadedTls,
    /// The flags that must be the same on all members.
    pub(crate) settings: BTreeMap<String, String>,
    /// `None` without auto-compaction.
    pub(crate) compaction: Option<CompactionPolicy>,
}

/// Monitors the cluster from this node. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Overview(Arc<OverviewInner>);

struct OverviewInner {
    node: Node,
    network: Network,
    client: ControlClient,
    environment: NodeEnvironment,
    links: LinkMonitor,
    /// This node's samples of the last hour.
    trend: Mutex<Trend>,
    collector: ReportCollector,
    key_sizes: usage::KeySizeCache,
    quota_tracker: Mutex<attribution::QuotaTracker>,
}

impl Overview {
    /// An overview for a running node.
    pub(crate) fn new(
        node: Node,
        network: Network,
        client: ControlClient,
        environment: NodeEnvironment,
    ) -> Overview {
        Overview(Arc::new(OverviewInner {
            links: LinkMonitor::new(
                node.clone(),
                network.clone(),
                client.clone(),
                environment.name_resolver.clone(),
                environment.sample_resources,
            ),
            node,
            network,
            client,
            environment,
            trend: Mutex::default(),
            collector: ReportCollector::default(),
            key_sizes: usage::KeySizeCache::default(),
            quota_tracker: Mutex::default(),
        }))
    }

    /// The prefixes with the most data, including history.
    pub(crate) async fn largest_prefixes(&self) -> Vec<Size> {
        self.key_sizes().await.largest.clone()
    }

    async fn key_sizes(&self) -> Arc<usage::KeySizes> {
        self.0.key_sizes.get_or_scan(self.0.node.store()).await
    }

    /// Adds the calls that other members send.
    pub(crate) fn register_handlers(&self, calls: CallRegistry) -> CallRegistry {
        (self.0.links.register_handlers(calls))
            .with_handler(STATE_RPC, self, handle_state)
            .with_handler(LOAD_RPC, self, handle_load)
            .with_handler(STAGES_RPC, self, handle_stages)
            .with_handler(TRANSFER_RPC, self, handle_transfer)
            .with_handler(EVENTS_RPC, self, handle_events)
    }
}

/// Returns this node's state. `requester` distinguishes a poll for a watching operator from a
/// periodic one, which needs less. Release 0.1.2 sends `None`, which stands for an operator.
async fn handle_state(
    overview: Overview,
    requester: Option<Requester>,
) -> Result<StateResponse, Status> {
    overview.0.links.request_refresh();
    Ok(overview.local_state(requester.unwrap_or_default()))
}

/// `recipient` is the cluster ID and the member ID that the caller expects at this address.
/// It is a tuple because members send it as a JSON array.
async fn handle_load(overview: Overview, recipient: (u64, u64)) -> Result<RequestRates, Status> {
    let identity = overview.0.node.identity();
    if recipient != (identity.cluster_id, identity.member_id) {
        return Err(wrong_member_error());
    }
    Ok(overview.local_request_rates())
}

async fn handle_stages(overview: Overview, index: u64) -> Result<StageAges, Status> {
    Ok(overview.0.node.instruments().stages().ages(index))
}

/// Transfers leadership from this node to `member`. Returns whether that member now leads.
async fn handle_transfer(overview: Overview, member: u64) -> Result<bool, Status> {
    Ok(transfer::transfer_local_leadership(&overview.0.node, member).await)
}

async fn handle_events(overview: Overview, remote: SharedEvents) -> Result<Vec<Event>, Status> {
    Ok(overview.merge_remote_events(remote))
}
