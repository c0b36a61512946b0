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

// Guests are the nodes that a run has added to a user's cluster.
pub use cluster::guest_list::remove_leftover_guests;
pub use help::with_fault_help;
// Interference by another client, which makes the recorded history inconclusive.
pub use proof::disturbance::Disturbance;
