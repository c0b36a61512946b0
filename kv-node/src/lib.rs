//! A storage node: consensus over the log and the store, and every API it serves.
//!
//! Each folder is a layer, and imports only layers in the rows below its own.
//!
//! | layer | job |
//! | --- | --- |
//! | `compat` | the released [`Config`], which converts into the settings |
//! | `startup` | puts a [`Node`] together, and stops it; [`recover`] |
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
mod runtime;

mod api;
pub mod cli;
mod cluster;
mod compat;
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
// `Browsers` holds the origins and host names that are allowed in requests from browsers.
pub use api::{Browsers, ClientPort};
// `Policy` configures automatic membership changes. A `Change` is one that a client requests, which
// results in `Changed` or a `Refusal`.
pub use cluster::{
    bootstrap::Bootstrap,
    membership::{
        autopilot::Policy,
        changes::ChangeError,
        rules::{Change, Changed, Refusal},
    },
    status::MemberInfo,
};
pub use compat::{Config, run_node};
pub use consensus::read_index::ReadBarrierError;
pub use format::types::ProposeError;
#[cfg(feature = "faults")]
pub use node::faults::FaultSettings;
// `Env` is a node's access to the disk, the network and clocks.
// `Schedule` says when and where backups are saved.
pub use node::{
    Limits, Node,
    env::Env,
    maintenance::{corruption::CorruptionChecks, retention::Retention, schedule::Schedule},
};
// `Listen` is an address to listen on, with its protocols.
pub use runtime::{blocking::worker_threads, urls::Listen};
pub use security::{
    auth::{AuthOptions, TokenKind},
    tls::Tls,
};
// `Running` holds a node's open ports and data directory, even before Raft starts.
pub use startup::{
    recover,
    running::{PeerPort, RunError, Running},
};

use kv_process::internals::make_new_files_private;
use startup::running;

/// Internals for the simulation and this crate's integration tests. They change without notice.
#[doc(hidden)]
pub mod internals {
    // `PortLimits` are the limits that all ports of one kind share. `Formats` are the newest
    // versions that a release sends and stores. `Attempt` is the result of one try to propose a
    // command. `ArchiveAndStandbyOptions` configures the archive and standby replication, and
    // `Upstream` is the value of `--standby-of`.
    pub use crate::{
        api::{
            errors::ApiError,
            server::{PortLimits, Security, serve, switch::Port},
        },
        cli::settings::Settings,
        cluster::{
            control::{ControlClient, MemberRequest, MemberResponse, ProtocolRange},
            membership::report::{AutopilotReport, MemberHealth, Role},
        },
        consensus::{
            peer::network::{
                Dial, Network, Transport, TransportError, dial, http2_transport, was_never_accepted,
            },
            peer::resolver::CachingResolver,
            raft::log_store::LogStore,
        },
        data_dir::{
            identity::{DataDir, StoredIdentity},
            storage::{StorageError, open_store},
        },
        format::{
            decode,
            entry::is_membership,
            protocol::Formats,
            types::{
                Attempt, EntryOutcome as Applied, LogId, Member, Proposal, SnapshotMeta,
                StoredMembership, TypeConfig,
            },
        },
        node::change_stream::{ArchiveAndStandbyOptions, Upstream},
        runtime::{resources::Resources, urls::parse_listen_urls as listen_urls},
        startup::recover::rebuild::recovered_identity,
        startup::running::{lifecycle::run, open, prepare_rejoin, without_ports},
        startup::salvage::{Args as SalvageArgs, run as salvage},
        telemetry::audit::AuditOptions,
    };

    /// The tables from which the reference is generated.
    pub mod reference {
        pub use crate::{
            api::{
                REST_ERRORS,
                errors::table::{ERRORS, ErrorInfo, ExecutionStatus},
            },
            cli::etcd_flags::{EtcdFlag, FLAGS as ETCD_FLAGS, ValuePolicy},
            telemetry::catalog::METRICS,
        };
    }

    /// The settings that flags describe.
    pub fn settings(args: crate::cli::Args) -> Result<Settings, crate::cli::ConfigError> {
        args.into_settings()
    }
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

    let result = running::lifecycle::run(settings, env, shutdown).await;
    // Gives the files that the node has created as root to the user who usually runs it.
    data_dir::owner::restore_ownership(&data_dir, wal_dir.as_deref());
    result
}
