//! A storage node: consensus over the log and the store, and every API it serves.
//!
//! A write takes this path: `api` decodes and checks the request, `write` puts the command into the log or forwards it to
//! the leader, `raft` stores and replicates it and applies it once it is committed, `watch` delivers the event, and the
//! client gets its response. `running` starts and stops a [`Node`], and `bootstrap` finds its cluster.
//!
//! [`run`] is the whole program. A node can also run inside another program, such as a test:
//!
//! ```no_run
//! use clap::{Args as _, FromArgMatches as _};
//! use kv_node::{Env, Running, cli::Args};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let flags = ["node", "--data-dir", "data", "--listen-client-urls", "http://127.0.0.1:12379"];
//! let matches = Args::augment_args(clap::Command::new("node")).get_matches_from(flags);
//! let mut running = Running::open(Args::from_arg_matches(&matches)?.config()?).await?;
//! let node = running.start(Env::real()).await?;
//! // The node serves http://127.0.0.1:12379 until it is stopped.
//! running.stop(&node).await;
//! # Ok(())
//! # }
//! ```

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
mod planted;

mod api;
mod auth;
mod batch;
mod blocking;
mod bootstrap;
pub mod cli;
mod config;
mod data_dir;
mod env;
mod faults;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod instruments;
mod lease;
mod maintenance;
mod membership;
mod metrics;
mod node;
mod overview;
mod peer;
mod raft;
mod read_index;
pub mod recover;
mod running;
mod server;
mod status;
mod tls;
mod urls;
mod wall_clock;
pub mod watch;
mod write;

pub use api::{Browsers, ClientPort};
pub use auth::{AuthOptions, TokenKind};
pub use blocking::worker_threads;
pub use bootstrap::Bootstrap;
pub use config::{Config, CorruptionChecks, Limits};
pub use env::Env;
pub use faults::FaultSettings;
pub use maintenance::{retention::Retention, schedule::Schedule};
pub use membership::{
    autopilot::Policy,
    changes::ChangeError,
    rules::{Change, Changed, Refusal},
};
pub use node::Node;
pub use read_index::ReadBarrierError;
pub use running::{PeerPort, RunError, Running, run as run_node};
pub use status::MemberInfo;
pub use tls::Tls;
pub use urls::Listen;
pub use write::propose::ProposeError;

/// Internals for the simulation and this crate's integration tests. They change without notice.
#[doc(hidden)]
pub mod internals {
    pub use crate::{
        api::errors::ApiError,
        data_dir::{
            identity::{DataDir, StoredIdentity},
            storage::{StorageError, open_store},
        },
        format::{decode, entry::is_membership},
        membership::report::{MemberHealth, Report, Role},
        peer::{
            control::{ControlClient, MemberAnswer, MemberRequest, Speaks},
            network::{CarryError, Dial, Network, Transport, dial, never_taken, over_http2},
        },
        raft::{
            log_store::LogStore,
            types::{Applied, LogId, Member, Proposal, SnapshotMeta, StoredMembership, TypeConfig},
        },
        server::{Bounds, Security, serve, switch::Port},
        urls::listen as listen_urls,
        write::propose::Attempt,
    };
}

/// Runs a node until `shutdown` resolves, then transfers its leadership and stops it.
///
/// # Errors
/// If the arguments are invalid, the node cannot start, or it must stop because its log or store failed.
pub async fn run(args: cli::Args, shutdown: impl Future<Output = ()> + Send) -> Result<(), RunError> {
    kv_process::private::keep_all();
    if args.metrics == "extensive" {
        metrics::measure_calls();
    }
    let (is_demo, real) = (args.demo, Env::with_caches(args.memory_budget));
    let wal_dir = args.wal_dir();
    let (config, own) = args.resolve()?;
    let env = match is_demo {
        true => faults::Faults::default().on(real),
        false => real,
    };
    let own = Some(own);
    running::run_as(config, running::FromFlags { own, wal_dir }, env, shutdown).await
}
