//! `quorate chaos`: injects faults into a real cluster under load, and checks what clients
//! observed.
//!
//! A run leaves only its directory behind, with the results. Its processes end with it, even if it
//! is killed. The exit code is 0 if all checks passed, 1 if a guarantee was violated, and 2 if the
//! run was inconclusive.

// `print!` and `eprint!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod capabilities;
pub mod cli;
mod cluster;
mod cluster_loss;
mod diagnosis;
mod fault;
mod fault_timer;
mod final_state;
mod gaps;
mod harness_check;
mod help;
mod leader_observer;
pub mod minio;
mod outside_writes;
mod partition;
pub mod proof;
mod report;
mod restore;
mod run;
mod sandbox;
mod scenario;
mod stability;
mod upgrade;
mod visitors;
mod workload;

/// For the `quorate` binary. Not a public API.
#[doc(hidden)]
pub mod internals {
    use tokio::sync::watch;

    // Guests are the nodes that a run has added to a user's cluster.
    pub use crate::cluster::guest_list::remove_leftover_guests;
    pub use crate::help::with_fault_help;
    // Interference by another client, which makes the recorded history inconclusive.
    pub use crate::proof::disturbance::Disturbance;
    use crate::proof::{Proof, run_rounds};

    /// Runs the demo's continuous consistency check: puts load on a cluster in rounds, and checks
    /// what its clients observe. `nodes` has the name and client URL of each node, and `results`
    /// receives the totals so far. Unlike [`crate::proof::prove`], it also sends the reason to
    /// `interference` whenever a round is skipped because another client interfered.
    ///
    /// # Errors
    /// If a client cannot be created.
    pub async fn prove(
        nodes: watch::Receiver<Vec<(String, String)>>,
        results: &watch::Sender<Proof>,
        interference: &watch::Sender<Option<Disturbance>>,
    ) -> anyhow::Result<()> {
        run_rounds(nodes, results, interference).await
    }
}
