//! The state of the whole cluster, for people: `/v1/cluster`, the console and `quorate top`.
//!
//! May import `node` and the layers below it.
//!
//! While somebody watches, the node that they are connected to asks all members once a second how they are, and
//! combines the responses. Otherwise, members only tell each other about backups, elections and outages.
//!
//! | module | contents |
//! | --- | --- |
//! | `own_status` | what this node says about itself |
//! | `collector` | asks the members, and passes the result to all watchers |
//! | `messages` | the messages between members |
//! | `merge`, `problems` | combine the responses (no I/O) |
//! | `copies` | adds the archive and the standby |
//! | `releases` | which release a member runs, and whether it holds back formats |
//! | `recorder` | notes elections, changes of members and alarms in the timeline |
//! | `sharing` | passes on the events that only one member notices |
//! | `trace`, `order` | follow one write through the cluster |
//! | `usage` | the busiest clients and the largest prefixes |
//! | `lead` | transfers leadership, from any member |

mod collector;
mod copies;
mod lead;
mod merge;
mod messages;
mod order;
mod own_status;
mod problems;
mod recorder;
mod releases;
mod sharing;
mod trace;
mod units;
mod usage;

use std::{path::PathBuf, sync::Arc};

use kv_proto::{cluster::Event, usage::Size};
use serde::de::IgnoredAny;
use tonic::Status;

use crate::{
    cluster::control::{Calls, ControlClient},
    consensus::peer::network::Network,
    data_dir::quota::FreeBytes,
    node::Node,
    telemetry::instruments::Ago,
};
use collector::Collector;
use messages::{SharedEvents, StateResponse};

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

/// Watches the cluster from this node. Clones share the result.
#[derive(Clone)]
pub(crate) struct Overview(Arc<OverviewInner>);

struct OverviewInner {
    node: Node,
    network: Network,
    client: ControlClient,
    data_dir: PathBuf,
    free_bytes: FreeBytes,
    collector: Collector,
    largest: usage::Largest,
}

impl Overview {
    /// An overview for a running node.
    pub(crate) fn new(
        node: Node,
        network: Network,
        client: ControlClient,
        data_dir: PathBuf,
        free_bytes: FreeBytes,
    ) -> Overview {
        Overview(Arc::new(OverviewInner {
            node,
            network,
            client,
            data_dir,
            free_bytes,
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
        calls
            .with(STATE, self, state)
            .with(STAGES, self, stages)
            .with(LEAD, self, lead)
            .with(EVENTS, self, events)
    }
}

async fn state(overview: Overview, _: IgnoredAny) -> Result<StateResponse, Status> {
    Ok(overview.own())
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
