//! The harness for tests that run real processes: the system tests and those of the examples.
//!
//! - [`Launcher`] starts every cluster, unless the command line of a node is itself the subject of
//!   the test.
//! - [`Process`] runs any other server, and [`Execute`] runs a command such as [`quorate()`] to
//!   completion.
//! - [`put`] writes a key.
//! - [`eventually`] waits for a condition, for at most [`DEADLINE`].
//!
//! No process outlives its test, and a failing test prints the logs of all processes.
//!
//! ```no_run
//! use quorate_harness::{Execute, Launcher, client_command, eventually, put};
//!
//! # async fn example() {
//! let cluster = Launcher::new(3).start().await;
//! put(&cluster.client(), "greeting", "hello").await.unwrap();
//! // `run` does not check the exit code.
//! client_command(&cluster.endpoints(), "get greeting").run().assert_success();
//! eventually("the node is ready", || async {
//!     let log = cluster.nodes[0].log();
//!     log.contains("ready for clients").then_some(()).ok_or(log)
//! })
//! .await;
//! # }
//! ```

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod attacker;
mod browser;
mod cluster;
mod command;
mod disk_faults;
mod files;
pub mod fixtures;
mod keys;
mod launcher;
mod load;
mod peers;
mod process;
pub mod programs;
mod system;
mod wait;

// An `Attacker` is a gRPC client that leaves requests incomplete or responses unread.
pub use attacker::{Attacker, Call, grpc_frame};
// A `Browser` uses the web app. A `Listener` receives newly registered names, and an `Outcome` says
// how a registration ended.
pub use browser::{Browser, Listener, Outcome};
pub use cluster::{Cluster, Member, StateHash};
// `Finished` is the exit status and output of a command.
pub use command::{Execute, Finished, client_command, quorate, quorate_dir, quorate_path};
pub use disk_faults::{Fault, FaultPoint, FaultyDisk};
// These set and check file permissions. `open_to_all` makes a tree accessible to all users.
pub use files::{clear_umask, list_accessible_to_others, open_to_all};
pub use keys::{put, put_eventually, put_request};
pub use launcher::{Launcher, start_single_node};
pub use load::{Load, WriteOutcomes};
pub use peers::python_venv_bin;
pub use process::{Process, count_runtime_threads};
// Running nodes with a balancer and two web apps.
pub use system::System;
pub use wait::{DEADLINE, Wait, eventually, eventually_within};

/// Reserves consecutive ports for the servers of this test, and returns the first one.
pub fn reserve_ports(count: u16) -> u16 {
    kv_process::ports::reserve(count).expect("free ports")
}
