//! Endpoints for operators and their tools.
//!
//! | module | contents |
//! | --- | --- |
//! | `probes`, `version` | `/health`, `/livez`, `/readyz`, `/version` and the route of `/metrics` |
//! | `health` | gRPC's standard health service |
//! | `cluster`, `console` | the state of the whole cluster, and the web page that shows it |
//! | `autopilot` | `/v1/cluster/autopilot`: the leader's automatic membership changes |
//! | `lease_prune` | `/v1/leases/prune`: revokes unused leases in bulk |
//! | `standby` | the calls with which a cluster copies another one |

pub(super) mod autopilot;
pub(super) mod cluster;
pub(super) mod console;
pub(super) mod health;
pub(super) mod lease_prune;
pub(super) mod probes;
pub(super) mod standby;
pub(super) mod version;
