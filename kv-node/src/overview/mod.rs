//! The cluster status and diagnosis for operators: `/v1/cluster`, the console and `quorate top`.
//!
//! May import `node` and the layers below it.
//!
//! While somebody watches, the node that they are connected to asks all members once a second how
//! they are, and combines the responses. Otherwise, members probe their links, and ask each other
//! only now and then.
//!
//! | module | contents |
//! | --- | --- |
//! | `own_status`, `evidence` | what this node says about itself, its links and its machine |
//! | `asking`, `messages` | asks the members |
//! | `merge`, `problems` | combine the responses, and make the diagnosis (no I/O) |
//! | `collector` | passes reports to all watchers |
//! | `routine` | passes the findings to the log and the metrics |
//! | `load` | the requests of the last hour |
//! | `releases` | which release a member runs |
//! | `recorder` | notes elections, changes of members and alarms in the timeline |
//! | `sharing` | passes on the events that only one member notices |
//! | `trace`, `order` | follow one write through the cluster |
//! | `usage` | the busiest clients and the largest prefixes |
//! | `lead` | transfers leadership, from any member |

mod asking;
mod collector;
mod evidence;
mod lead;
mod load;
mod merge;
mod messages;
mod order;
mod own_status;
mod problems;
mod recorder;
mod releases;
mod routine;
mod sharing;
mod trace;
mod units;
mod usage;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use kv_proto::{cluster::Event, usage::Size};
use parking_lot::Mutex;
use tonic::Status;

use crate::{
    cluster::control::{Calls, ControlClient, for_another_member},
    consensus::peer::{network::Network, resolver::CachingResolver},
    data_dir::quota::FreeBytes,
    node::Node,
    runtime::resources::Resources,
    security::tls::LoadedTls,
    telemetry::instruments::Ago,
};
use collector::Collector;
use evidence::{Links, Rates, Trend};
use messages::{Asker, SharedEvents, StateResponse};

pub(crate) use collector::Json as ReportJson;
pub(crate) use recorder::record;
pub(crate) use trace::Write;

/// The call for the state of a member.
const STATE: &str = "state";
/// The call for the stages of a log entry.
const STAGES: &str = "stages";
/// The call that transfers leadership, for the leader.
const LEAD: &str = "lead";
/// The call that exchanges the events that only one member notices.
const EVENTS: &str = "events";
/// The call for the requests of the last hour.
const LOAD: &str = "load";

/// What a node runs on, and with which flags.
pub(crate) struct Machine {
    pub(crate) data_dir: PathBuf,
    /// `--shared-data-dir`.
    pub(crate) shares_data_dir: bool,
    pub(crate) free_bytes: FreeBytes,
    pub(crate) free_inodes: fn(&std::path::Path) -> Option<u64>,
    pub(crate) resources: fn() -> Resources,
    /// The connections to its ports for clients. A simulated node has none.
    pub(crate) clients: Option<kv_serve::Clients>,
    pub(crate) names: Arc<CachingResolver>,
    pub(crate) certificates: LoadedTls,
    /// The flags that must be the same on all members.
    pub(crate) settings: BTreeMap<String, String>,
    /// Whether auto-compaction is enabled.
    pub(crate) compacts: bool,
}

/// Watches the cluster from this node. Clones share the result.
#[derive(Clone)]
pub(crate) struct Overview(Arc<OverviewInner>);

struct OverviewInner {
    node: Node,
    network: Network,
    client: ControlClient,
    machine: Machine,
    links: Links,
    trend: Mutex<Trend>,
    collector: Collector,
    largest: usage::Largest,
}

impl Overview {
    /// An overview for a running node.
    pub(crate) fn new(
        node: Node,
        network: Network,
        client: ControlClient,
        machine: Machine,
    ) -> Overview {
        Overview(Arc::new(OverviewInner {
            links: Links::new(
                node.clone(),
                network.clone(),
                client.clone(),
                machine.names.clone(),
                machine.resources,
            ),
            node,
            network,
            client,
            machine,
            trend: Mutex::default(),
            collector: Collector::default(),
            largest: usage::Largest::default(),
        }))
    }

    /// The prefixes with the most data.
    pub(crate) async fn largest(&self) -> Vec<Size> {
        self.0.largest.of(self.0.node.store()).await
    }

    /// Adds the calls that other members send.
    pub(crate) fn add_to(&self, calls: Calls) -> Calls {
        (self.0.links.add_to(calls))
            .with(STATE, self, state)
            .with(LOAD, self, load)
            .with(STAGES, self, stages)
            .with(LEAD, self, lead)
            .with(EVENTS, self, events)
    }
}

async fn state(overview: Overview, asker: Option<Asker>) -> Result<StateResponse, Status> {
    overview.0.links.hurry();
    Ok(overview.own(asker.unwrap_or_default()))
}

async fn load(overview: Overview, to: (u64, u64)) -> Result<Rates, Status> {
    let ids = overview.0.node.identity();
    let is_own = to == (ids.cluster_id, ids.member_id);
    is_own
        .then(|| overview.own_load())
        .ok_or_else(for_another_member)
}

async fn stages(overview: Overview, index: u64) -> Result<Ago, Status> {
    Ok(overview.0.node.instruments().stages().ago(index))
}

async fn lead(overview: Overview, member: u64) -> Result<bool, Status> {
    Ok(lead::transfer(&overview.0.node, member).await)
}

async fn events(overview: Overview, theirs: SharedEvents) -> Result<Vec<Event>, Status> {
    Ok(overview.add_events(theirs))
}
