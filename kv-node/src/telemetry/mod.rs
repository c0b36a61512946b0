//! A node's metrics, instruments and audit log. The other layers report here, and `api::metrics`
//! and `overview` show the results.
//!
//! May import `runtime`.
//!
//! | module | contents |
//! | --- | --- |
//! | `catalog` | the name, type, labels and help text of every metric |
//! | `metrics` | the Prometheus recorder of the process, and the metrics of disk, network and Raft |
//! | `peers` | the traffic and heartbeats of each other member |
//! | `operations`, `leases` | counts of what the applied commands did |
//! | `audit` | the audit log |
//! | `client_id` | the user or address to which shared resources are attributed |
//! | `archive_status` | the lag of the archive and of a standby |
//! | `findings` | the result of the diagnosis |
//! | `scrub`, `damage` | the progress of verifying and repairing the store |
//! | `instruments` | what the console shows: durations of requests, stages of log entries, busy keys and clients, the timeline |
//!
//! Metrics that need the types of the API are in `api::metrics`: calls by gRPC code, and gauges
//! that are read from the node when the page is requested.
//!
//! `overview` builds the report about the whole cluster for `quorate status` and the web console.
//! The *timeline* lists recent events, such as elections.

pub(crate) mod archive_status;
pub(crate) mod audit;
pub(crate) mod catalog;
pub(crate) mod client_id;
pub(crate) mod damage;
pub(crate) mod durations;
pub(crate) mod findings;
pub(crate) mod instruments;
pub(crate) mod leases;
pub(crate) mod metrics;
pub(crate) mod operations;
pub(crate) mod peers;
pub(crate) mod scrub;
