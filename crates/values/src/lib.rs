//! Values as lines for people, and the differences between two. Nodes and the command line share it, so that the console and a terminal
//! show the same. No result contains a character that a terminal acts on, except line feeds and tabs.

mod diff;
mod kubernetes;
mod lines;
mod protobuf;

/// For the other crates of Quorate. It changes without notice.
#[doc(hidden)]
pub mod internals {
    pub use crate::{diff::diff, kubernetes::title, lines::decoded};
}
