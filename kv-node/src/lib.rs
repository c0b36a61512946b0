//! A storage node: consensus over the log and the store, and every API it serves.
//!
//! Each folder is a layer, and imports only layers in the rows below its own.
//!
//! | layer | job |
//! | --- | --- |
//! | `startup` | puts a [`Node`] together, and stops it; [`recover`] and [`salvage`] |
//! | [`cli`] | flags, and the settings that they result in |
//! | `api` | what clients send: ports, etcd's services, REST, probes |
//! | `overview` | cluster status, and detection of the problems that it lists |
//! | `node` | one running node, and its background work |
//! | `cluster` | bootstrap, membership, leader transfer and leases |
//! | `consensus` | one log that all members agree on: writes, reads, Raft, the peer protocol |
//! | [`watch`], `security`, `data_dir` | events; passwords, tokens and certificates; files |
//! | `format`, `telemetry` | encodings on disk and between nodes; measurements |
//! | `runtime` | threads, tasks, clocks and addresses |
//!
//! A write takes this path: `api` decodes and checks the request, `consensus::write` puts the
//! command into the log or forwards it to the leader, `consensus::raft` stores and replicates it
//! and applies it once it is committed, `watch` delivers the event, and the client gets its
//! response.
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
//! let settings = Args::from_arg_matches(&matches)?.into_settings()?;
//! let mut running = Running::open(settings).await?;
//! let node = running.start(Env::real()).await?;
//! // The node serves http://127.0.0.1:12379 until it is stopped.
//! running.stop(&node).await;
//! # Ok(())
//! # }
//! ```

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
mod runtime;

mod api;
pub mod cli;
mod cluster;
mod consensus;
mod data_dir;
mod format;
mod node;
mod overview;
mod security;
mod startup;
mod telemetry;
pub mod watch;

#[cfg(any(test, feature = "fuzzing"))]
pub use api::fuzz;
pub use api::{
    Browsers, ClientPort,
    errors::ApiError,
    server::{PortLimits, Security, serve, switch::Port},
};
pub use cli::settings::Settings;
pub use cluster::{
    bootstrap::Bootstrap,
    control::{ControlClient, MemberRequest, MemberResponse, ProtocolRange},
    membership::{
        autopilot::Policy,
        changes::ChangeError,
        report::{AutopilotReport, MemberHealth, Role},
        rules::{Change, Changed, Refusal},
    },
    status::MemberInfo,
};
pub use consensus::{
    peer::{
        network::{
            Dial, Network, Transport, TransportError, dial, http2_transport, was_never_accepted,
        },
        resolver::CachingResolver,
    },
    raft::log_store::LogStore,
    read_index::ReadBarrierError,
};
pub use data_dir::{
    identity::{DataDir, StoredIdentity},
    storage::{StorageError, open_store},
};
pub use format::{
    decode,
    entry::is_membership,
    protocol::Formats,
    types::{
        Attempt, EntryOutcome, LogId, Member, Proposal, ProposeError, SnapshotMeta,
        StoredMembership, TypeConfig,
    },
};
#[cfg(feature = "faults")]
pub use node::faults::FaultSettings;
pub use node::{
    Limits, Node,
    change_stream::{ArchiveAndStandbyOptions, Upstream},
    env::Env,
    maintenance::{corruption::CorruptionChecks, retention::Retention, schedule::Schedule},
};
pub use runtime::{
    blocking::worker_threads,
    resources::Resources,
    urls::{Listen, parse_listen_urls},
};
pub use security::{
    auth::{AuthOptions, TokenKind},
    tls::Tls,
};
pub use startup::{
    recover::{self, rebuild::recovered_identity},
    running::{PeerPort, RunError, Running, lifecycle::run_node},
    salvage,
};
pub use telemetry::audit::AuditOptions;

use kv_process::private::make_new_files_private;

/// The tables from which the reference is generated.
pub mod reference {
    pub use crate::{
        api::{
            REST_ERRORS,
            errors::table::{ERRORS, ErrorInfo, ExecutionStatus},
        },
        cli::etcd_flags::{ETCD_FLAGS, EtcdFlag, ValuePolicy},
        telemetry::catalog::METRICS,
    };
}

/// Runs a node until `shutdown` resolves, then transfers its leadership and stops it.
///
/// # Errors
/// If the arguments are invalid, the node cannot start, or it must stop because its log or store
/// failed.
pub async fn run(
    args: cli::Args,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    make_new_files_private();
    let settings = args.into_settings()?;
    runtime::thread_limit::check_thread_limit()
        .map_err(|error| RunError::Failed(error.to_string()))?;

    let env = settings.env();
    let data_dir = settings.data_dir.clone();
    let wal_dir = settings.wal_dir.clone();

    let result = run_node(settings, env, shutdown).await;
    // Gives the files that the node has created as root to the user who usually runs it.
    data_dir::owner::restore_ownership(&data_dir, wal_dir.as_deref());
    result
}
