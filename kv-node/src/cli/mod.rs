//! The command line of a node. Flags that etcd also has keep etcd's names, so that a script that
//! starts etcd can start `quorate node` instead.
//!
//! May import `api` and the layers below it, whose options it collects.
//!
//! | module | contents |
//! | --- | --- |
//! | `like_etcd` | rewrites etcd's flag syntax, variables and configuration file for clap |
//! | `args`, `…_flags` | the flags and their help texts |
//! | `values`, `request_limits` | parsers for flag values |
//! | `resolve`, `settings` | validates the flags, and converts them into the node's `Settings` |
//! | `member` | the member's data directory, name, URLs and bootstrap method |
//! | `persisted`, `similar_dirs` | completes and checks the flags with what is on disk |

mod args;
mod audit_flags;
mod compatibility_flags;
mod copy_flags;
mod error;
pub(crate) mod etcd_flags;
pub mod like_etcd;
mod log_flags;
mod member;
mod persisted;
mod request_limits;
mod resolve;
pub(crate) mod settings;
mod similar_dirs;
#[cfg(test)]
mod tests;
mod values;

pub use args::{Args, ClusterState, ETCD_LINK_FLAG};
pub use error::ConfigError;
pub use log_flags::LogArgs;
