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
    /// The election timeout is too short. Holds it and the heartbeat interval, in milliseconds.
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
    /// `--demo` is combined with a peer URL that other machines can reach, which would let them
    /// inject faults.
    #[error(
        "--demo lets other processes inject faults: it requires --listen-peer-urls http://127.0.0.1:PORT"
    )]
    DemoIsPublic,
    /// A peer URL is that of a Unix socket.
    #[error(
        "members cannot use Unix sockets: use http:// or https:// in --listen-peer-urls and --initial-advertise-peer-urls"
    )]
    PeerSocket,
    /// The initial members are specified both by `--discovery-srv` and by another flag.
    #[error(
        "--discovery-srv cannot be combined with --join or --initial-cluster: each of them specifies the members"
    )]
    MembersTwice,
    /// An entry of `--initial-cluster` is malformed.
    #[error("--initial-cluster: {0:?} is not NAME=URL")]
    InitialCluster(String),
    /// Two members in `--initial-cluster` have this URL.
    #[error("--initial-cluster has duplicate url {0}: give each member its own")]
    DuplicateUrl(String),
    /// The TLS flags do not fit together.
    #[error(transparent)]
    Tls(#[from] TlsFlagsError),
    /// An allowed origin is malformed.
    #[error(transparent)]
    Origin(#[from] OriginError),
    /// The value of `--auth-token` is invalid.
    #[error("--auth-token")]
    Token(#[from] TokenOptionsError),
    /// The default data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// Neither `--data-dir` nor `--name` is given, and the node could have created either of these
    /// directories under an earlier host name.
    #[error("both {} and {} may contain the data of this node: choose one with --data-dir", .0.display(), .1.display())]
    WhichDataDir(PathBuf, PathBuf),
    /// The data directory is new, but one with almost the same name has data, which suggests a
    /// typo. Holds the new directory and the existing one.
    #[error(
        "the data directory {0:?} is new, but {1:?}, whose name differs only by spaces, line ends, punctuation or a comment, contains files: \
         correct --data-dir, or move that directory aside"
    )]
    DataElsewhere(PathBuf, PathBuf),
    /// The value of a setting is ambiguous.
    #[error(transparent)]
    Value(#[from] kv_process::settings::ValueError),
    /// The file in which `snapshot restore` has recorded the restored member cannot be used.
    #[error("{}: move the data directory aside, and restore the backup again", .0.display())]
    Restored(PathBuf, #[source] std::io::Error),
    /// The data directory was restored for another member. Holds that member's name and the value
    /// of `--name`.
    #[error(
        "the data directory was restored for member {0:?}, but --name says {1:?}: use this node's own data directory (--data-dir)"
    )]
    RestoredForOther(String, String),
}
