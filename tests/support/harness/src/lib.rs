//! The harness for tests that run real processes: the system tests and those of the examples.
//!
//! - [`Launcher`] starts every cluster, unless the command line of a node is itself the subject of
//!   the test.
//! - [`Process`] runs any other server, and [`Execute`] runs a command such as [`quorate()`] to
//!   completion.
//! - [`start_balancer`] starts a balancer.
//! - [`run_client`] runs a client command that must succeed, [`put`] writes a key, and
//!   [`enable_auth`] enables authentication.
//! - [`get`] and [`http_client`] send HTTP requests.
//! - [`eventually`] waits for a condition, for at most [`DEADLINE`].
//! - [`surface`] compares the public interface of a program with its snapshots.
//!
//! No process outlives its test, and a failing test prints the logs of all processes.
//!
//! ```no_run
//! use quorate_harness::{
//!     BalancerPorts, Execute, Launcher, client_command, enable_auth, eventually, get, http_client,
//!     put, reserve_ports, run_client, start_balancer,
//! };
//!
//! # async fn example() {
//! let cluster = Launcher::new(3).start().await;
//! put(&cluster.client(), "greeting", "hello").await.unwrap();
//! assert!(run_client(&cluster.endpoints(), "get greeting").contains("hello"));
//!
//! let ports = BalancerPorts::starting_at(reserve_ports(3));
//! let _balancer = start_balancer("lb", cluster.dir(), ports, ["--seed", &cluster.addresses()]);
//! eventually("the balancer is ready", || async {
//!     let response = get(format!("http://127.0.0.1:{}/readyz", ports.stats)).await;
//!     let response = response.and_then(|response| response.error_for_status());
//!     response.map_err(|error| error.to_string())
//! })
//! .await;
//! let url = format!("http://127.0.0.1:{}/v1/kv/greeting", ports.client);
//! http_client().put(url).body("hi").send().await.unwrap();
//!
//! enable_auth(&cluster.endpoints(), &[]).await;
//! // `run` does not check the exit code.
//! let anonymous = client_command(&cluster.endpoints(), "get greeting").run();
//! assert!(!anonymous.status.success());
//! # }
//! ```

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod attacker;
mod balancer;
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
mod requests;
pub mod surface;
mod system;
mod wait;

// An `Attacker` is a gRPC client that leaves requests incomplete or responses unread.
pub use attacker::{Attacker, Call, grpc_frame};
pub use balancer::{BalancerPorts, start_balancer};
// A `Browser` uses the web app. A `Listener` receives newly registered names, and an `Outcome` says
// how a registration ended.
pub use browser::{Browser, Listener, Outcome};
pub use cluster::{Cluster, Member, StateHash};
// `Finished` is the exit status and output of a command.
pub use command::{
    Execute, Finished, client_command, enable_auth, quorate, quorate_dir, quorate_path, run_client,
};
pub use disk_faults::{Fault, FaultPoint, FaultyDisk};
// These set and check file permissions. `open_to_all` makes a tree accessible to all users.
pub use files::{clear_umask, list_accessible_to_others, open_to_all};
pub use keys::{put, put_eventually, put_request};
pub use launcher::{Launcher, start_single_node};
pub use load::{Load, WriteOutcomes};
pub use peers::python_venv_bin;
pub use process::{Process, count_runtime_threads};
pub use requests::{
    get, http_client, http_client_builder, http_client_with_timeout, http_client_without_redirects,
};
// Running nodes with a balancer and two web apps.
pub use system::System;
pub use wait::{DEADLINE, Wait, eventually, eventually_within};

/// Reserves consecutive ports for the servers of this test, and returns the first one.
pub fn reserve_ports(count: u16) -> u16 {
    kv_process::ports::reserve(count).expect("free ports")
}
