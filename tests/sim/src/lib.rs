//! Deterministic simulation: a whole cluster on one thread. Time, network, disks and random numbers
//! derive from a seed.
//!
//! The nodes are the real ones, from bootstrap to shutdown, with consensus, log, store, watches,
//! leases and APIs. Only their environment is replaced, through [`kv_node::Env`]:
//!
//! | replaced | by |
//! | --- | --- |
//! | sockets | [`net`]: transfers calls between services, frame by frame, without HTTP/2 |
//! | the log's disk and thread | `kv_wal::sim` with [`kv_wal::Drive::Caller`], with simulated sync times |
//! | sled and the store's thread | `kv_store::sim` with [`kv_store::Drive::Caller`] |
//! | the object store | one in memory, see [`settings`] |
//! | the clock | tokio's paused clock, which advances when no task is ready |
//! | random numbers | [`entropy`] for those of the nodes, [`random`] for faults and clients |
//!
//! Each run needs its own process, because static variables of other libraries would influence a
//! second run. A [`plan::Plan`] contains everything that is chosen in advance, [`run::Run`]
//! executes it, and [`shrink`] removes faults from a plan that fails. [`liveness`] checks that a
//! majority serves while faults last. [`sites`] runs several clusters with an archive, and an
//! operator. [`restores`] empties disks, and replaces them with earlier images. The unit tests in
//! `scenarios` are scripts about the order of events, on the same machines and network.
//!
//! `aimed` has plans with precisely timed faults, each kind for one seed in `AIMED_EVERY`. A
//! `Drill` is an incident in `sites` with the operator's response. `planted` concerns deliberate
//! bugs, which the simulation must detect.

mod aimed;
mod bridge;
mod check;
mod cli;
mod clients;
mod damage;
mod durability;
mod entropy;
mod host;
mod injector;
mod invariants;
mod lease_clients;
mod link_faults;
mod liveness;
mod mode;
mod net;
mod operators;
mod outage;
mod plan;
mod plan_json;
mod planted;
mod process;
mod quotas;
mod random;
mod restores;
mod run;
#[cfg(test)]
mod scenarios;
mod settings;
mod shrink;
mod simulate;
mod sites;
mod standby;
mod trace;
mod ttl;
mod verdict;
mod watchers;
mod wire;

pub use aimed::AIMED_EVERY;
pub use cli::Args;
pub use run::Outcome;
pub use sites::Drill;
