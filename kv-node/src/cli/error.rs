//! Errors in the command line of a node.

use std::path::PathBuf;

use crate::{
    api::OriginError,
    data_dir::identity::DirError,
    node::maintenance::retention::RetentionError,
    runtime::urls::UrlError,
    security::{auth::TokenOptionsError, tls::TlsFlagsError},
};

/// The shortest election timeout, in heartbeats. With a shorter one, a single late heartbeat would
/// cause an election.
pub(super) const ELECTION_HEARTBEATS_MIN: u64 = 2;

/// Why flags do not describe a node. Each message names the flag.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A flag of etcd asks for something that a node does not do.
    #[error("--{name} {value:?} is an etcd flag that is not supported: {why}")]
    Unsupported {
        /// The flag, without dashes.
        name: &'static str,
        /// The value of the flag.
        value: String,
        /// The reason, or what to do instead.
        why: &'static str,
    },
    /// A flag, and why its value cannot be used.
    #[error("{0}: {1}")]
    Invalid(&'static str, String),
    /// The election timeout, followed by the heartbeat interval, in milliseconds.
    #[error(
        "--election-timeout {0} is too short for --heartbeat-interval {1}: make it at least {ELECTION_HEARTBEATS_MIN} times as long"
    )]
    ElectionTimeout(u64, u64),
    /// The retention of automatic compaction is invalid.
    #[error("--auto-compaction-retention {0:?}: {1}")]
    Retention(String, RetentionError),
    /// A URL is malformed.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// Other machines could inject faults.
    #[error(
        "--demo lets other processes inject faults: it requires --listen-peer-urls http://127.0.0.1:PORT"
    )]
    DemoIsPublic,
    /// A peer URL is that of a Unix socket.
    #[error(
        "members cannot use Unix sockets: use http:// or https:// in --listen-peer-urls and --initial-advertise-peer-urls"
    )]
    PeerSocket,
    /// The members are specified in more than one way.
    #[error(
        "--discovery-srv cannot be combined with --join or --initial-cluster: each of them specifies the members"
    )]
    MembersTwice,
    /// An entry of the static list is malformed.
    #[error("--initial-cluster: {0:?} is not NAME=URL")]
    InitialCluster(String),
    /// The TLS flags do not fit together.
    #[error(transparent)]
    Tls(#[from] TlsFlagsError),
    /// An allowed origin is malformed.
    #[error(transparent)]
    Origin(#[from] OriginError),
    /// The kind of tokens is invalid.
    #[error("--auth-token")]
    Token(#[from] TokenOptionsError),
    /// The default data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// There are several default data directories, under other names than the current one.
    #[error("both {} and {} may contain the data of this node: choose one with --data-dir", .0.display(), .1.display())]
    WhichDataDir(PathBuf, PathBuf),
    /// The data directory is new, followed by one with data whose name differs only by stray
    /// characters.
    #[error(
        "the data directory {0:?} is new, but {1:?}, whose name differs only by spaces, line ends, punctuation or a comment, contains files: \
         correct --data-dir, or move that directory aside"
    )]
    DataElsewhere(PathBuf, PathBuf),
    /// A value is ambiguous.
    #[error(transparent)]
    Value(#[from] kv_process::settings::ValueError),
    /// The member that `snapshot restore` has created cannot be used.
    #[error("{}: move the data directory aside, and restore the backup again", .0.display())]
    Restored(PathBuf, #[source] std::io::Error),
    /// The data directory was restored for another member: its name, followed by the one given.
    #[error(
        "the data directory was restored for member {0:?}, but --name says {1:?}: use this node's own data directory (--data-dir)"
    )]
    RestoredForOther(String, String),
}
