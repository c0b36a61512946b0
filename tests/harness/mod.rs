//! The shared kit of the system tests.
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
//! ```ignore
//! let cluster = Launcher::new(3).start().await;
//! put(&cluster.client(), "greeting", "hello").await.unwrap();
//! // `run` does not check the exit code.
//! client_command(&cluster.endpoints(), "get greeting").run().assert_success();
//! eventually("the node is ready", || async {
//!     let log = cluster.nodes[0].log();
//!     log.contains("ready for clients").then_some(()).ok_or(log)
//! })
//! .await;
//! ```

mod attacker;
mod browser;
mod cluster;
mod command;
mod disk_faults;
mod files;
mod keys;
mod launcher;
mod load;
mod peers;
mod process;
pub(crate) mod programs;
mod system;
pub(crate) mod wait;

pub(crate) use attacker::{Attacker, framed};
pub(crate) use browser::{Browser, Listener, Outcome};
pub(crate) use cluster::{Cluster, StateHash};
pub(crate) use command::{Execute, Finished, QUORATE, client_command, quorate, quorate_dir};
pub(crate) use disk_faults::{Fault, FaultyDisk, Point};
pub(crate) use files::{make_files_open, open as open_to_all, open_to_others};
pub(crate) use keys::{put, put_eventually, put_request};
pub(crate) use launcher::{Launcher, single_node};
pub(crate) use load::Load;
pub(crate) use peers::peers;
pub(crate) use process::{Process, runtime_threads};
pub(crate) use system::System;
pub(crate) use wait::{DEADLINE, Wait, eventually, eventually_within};

/// Reserves consecutive ports for the servers of this test, and returns the first one.
pub(crate) fn free_ports(count: u16) -> u16 {
    kv_process::ports::reserve(count).expect("free ports")
}
