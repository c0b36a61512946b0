//! What balancers report about themselves, and how `GET /v1/cluster` presents it.
//!
//! A balancer sends its [`Report`] as JSON in the metadata of a `MemberList` call, which etcd and
//! earlier releases ignore. A report has no URLs, only IP addresses and ports, so that a sender
//! cannot choose the scheme or the path of a link in the console.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::diagnosis::Finding;

/// The request metadata that holds a [`Report`].
pub const REPORT_HEADER: &str = "quorate-balancer-report-bin";
/// The response metadata with which a node says that the caller may not report.
pub const REPORT_DENIED_HEADER: &str = "quorate-balancer-report-denied";
/// With authentication, nodes accept reports from the user of this name, from users with the role
/// of this name, and from those with the role root.
pub const REPORTER_NAME: &str = "balancer";

/// How often a balancer reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Nodes ignore a longer report.
pub const REPORT_BYTES_MAX: usize = 8 << 10;
/// Number of a site's instances that a report lists.
pub const LISTED_INSTANCES_MAX: usize = 16;
/// Longer texts in a report are truncated.
const TEXT_BYTES_MAX: usize = 64;

/// The state of one balancer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// A random ID of the process.
    pub id: String,
    /// The name of its host.
    pub host: String,
    /// The balancer's release.
    pub version: String,
    /// Time since its start.
    pub uptime_ms: u64,
    /// Whether this is the last report before a graceful shutdown.
    pub is_stopping: bool,
    /// The listener in front of the nodes.
    pub store: Frontend,
    /// The listener in front of web apps and other services, if there is one.
    pub site: Option<Site>,
    /// Where the statistics page is served.
    pub stats: Listener,
}

/// Where browsers reach a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    /// `None` if it listens on all addresses.
    pub ip: Option<IpAddr>,
    /// The published port, which differs from the bound one behind port forwarding.
    pub port: u16,
    /// Whether clients use TLS.
    pub is_secure: bool,
}

/// A listener with its backends and its traffic since the previous report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Frontend {
    /// Where clients connect.
    pub listener: Listener,
    /// Number of backends that get requests.
    pub usable: usize,
    /// Number of known backends.
    pub backends: usize,
    /// Responses per second.
    pub requests_per_s: f64,
    /// Responses with a status of 500 or above per second.
    pub errors_per_s: f64,
}

/// The web listener of a balancer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// The listener, with the instances of all its services as backends.
    #[serde(flatten)]
    pub frontend: Frontend,
    /// Whether visitors are served.
    pub state: SiteState,
    /// Number of services with a path and without a usable instance.
    pub services_down: usize,
    /// Some instances, the unusable ones first. Only administrators receive them from a node.
    pub instances: Vec<Instance>,
}

/// Whether a site serves visitors.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// Requests reach an instance.
    Up,
    /// No instance is usable, although the site needs one.
    Down,
    /// No instance has been usable yet, and none is overdue.
    #[default]
    #[serde(other)]
    Waiting,
}

/// A web app, or an instance of another service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// The announced name, or else the address.
    pub name: String,
    /// The state as on the statistics page, such as `up` or `ejected`.
    pub state: String,
    /// Requests per second that the balancer has sent to it.
    pub requests_per_s: f64,
}

impl Report {
    /// Shortens the texts and the list of instances to their limits.
    pub fn truncate(&mut self) {
        let mut texts = vec![&mut self.id, &mut self.host, &mut self.version];
        if let Some(site) = &mut self.site {
            site.instances.truncate(LISTED_INSTANCES_MAX);
            for instance in &mut site.instances {
                texts.extend([&mut instance.name, &mut instance.state]);
            }
        }

        for text in texts {
            let mut ends = (0..=TEXT_BYTES_MAX.min(text.len())).rev();
            let end = ends.find(|end| text.is_char_boundary(*end));
            text.truncate(end.unwrap_or(0));
        }
    }

    /// The host and the port for clients of the store, which tell balancers on one host apart.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}:{}", self.host, self.store.listener.port)
    }
}

/// A balancer as the nodes know it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Balancer {
    /// The latest report.
    #[serde(flatten)]
    pub report: Report,
    /// The address from which that report came.
    pub address: Option<IpAddr>,
    /// The age of that report.
    pub age_ms: u64,
    /// Whether the balancer still reports.
    pub health: Health,
}

/// Whether a balancer still reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The latest report is recent.
    Up,
    /// The balancer has shut down gracefully.
    Stopped,
    /// The reports have ended without notice.
    #[default]
    #[serde(other)]
    Silent,
}

/// The fields of `GET /v1/cluster` that describe balancers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerStatus {
    /// The balancers, ordered by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub balancers: Vec<Balancer>,
    /// Findings about balancers and their sites. They are kept out of `problems`, which has
    /// those of the cluster itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub balancer_problems: Vec<Finding>,
}
