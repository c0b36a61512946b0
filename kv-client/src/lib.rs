#![doc = include_str!("../README.md")]
#![doc = include_str!("guide.md")]

// rustdoc lists methods in the order of their modules, so those for everyday use come first. The
// blank lines keep rustfmt from sorting them.
mod client;

mod keys;

mod transaction;

mod mutex;

mod election;

mod follow;

mod watch;

mod lease;

mod documents;

mod kv;

mod lease_cleanup;
mod live_copy;

mod accounts;
mod announce;
mod auth;
mod autopilot;
mod breaker;
mod call;
mod classify;
mod cluster;
mod config;
mod connection;
mod cursor;
mod endpoint;
mod error;
mod failover;
// The tests of the published package have neither `testing` nor quorate-fuzzing.
#[cfg(any(all(test, feature = "testing"), feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
mod history;
mod key_range;
mod lock_queue;
#[cfg(feature = "clap")]
mod login;
mod observe;
mod password_file;
mod pending_releases;
mod pool;
mod quotas;
mod range_stream;
mod rewrite;
mod session;
mod standby;
#[cfg(feature = "testing")]
pub mod testing;
mod token;
mod unknown_fields;

pub use kv_proto as proto;
pub use tonic::Code;

// An `Announcement` tells the balancers about an `Instance` of a service.
pub use announce::{Announcement, Instance};
pub use autopilot::{Autopilot, AutopilotDecision, AutopilotMember};
// `Circuit` is the state of a circuit `Breaker`.
pub use breaker::{Breaker, BreakerRules, Circuit};
pub use client::Client;
pub use cluster::Snapshot;
pub use config::{Config, Credentials, Tls};
pub use documents::{Document, DocumentError, Documents};
pub use election::{Election, LeaderGuard};
pub use error::{Error, LeaseLoss};
// `Follow` yields the keys with a prefix, and then every change to them, as `Followed` items.
pub use follow::{Follow, Followed};
// `When` is a revision, or a time that stands for one.
pub use history::{HistoryRequest, When};
pub use key_range::prefix_end;
pub use keys::{Entry, Keys};
pub use lease::Lease;
pub use live_copy::{CopyProblem, DocumentMap, LiveCopy};
#[cfg(feature = "clap")]
pub use login::{LoginArgs, LoginError};
pub use mutex::{Mutex, MutexGuard};
// `Observe` yields the successive leaders of an election.
pub use observe::Observe;
// How long an endpoint that has failed is tried only after the others.
pub use pool::PENALTY;
pub use rewrite::{Export, Rewrite};
pub use transaction::Transaction;
pub use watch::{Watch, WatchItem};

/// Compiles the Rust program in docs/start/clients.md with the examples of this library.
#[cfg(doctest)]
#[doc = include_str!("../clients.md")]
struct ClientsPage;

/// Items for the command line, the balancer, chaos runs and the simulation. Not a stable API.
/// Connections are exported because the load generator sends requests without retries.
#[doc(hidden)]
pub mod internals {
    #[cfg(feature = "clap")]
    pub use crate::login::password_file;
    pub use crate::{
        auth::Auth,
        autopilot::{ClusterReport, cluster_report, fetch_document},
        classify::{Failure, FailureKind},
        client::{
            client_without_credentials, has_endpoint, set_connector, set_forwarded_for,
            set_password_file, single_node_client,
        },
        cluster::defragment_and_erase_log,
        connection::{Channel, Connection, DialError, Dialer, SendError},
        endpoint::Endpoint,
        history::serializable_history,
        key_range::ZERO_KEY,
        lease_cleanup::{prune_leases, write_with_ttl},
        mutex::lock_with_lease,
        password_file::{PasswordFile, read_password},
        quotas::{list_quotas, remove_quota, set_quota},
        range_stream::range_streamed,
        rewrite::RangePages,
    };
}
