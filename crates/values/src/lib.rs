//! Renders values as human-readable lines, and diffs them. Nodes and the command line share this
//! crate, so that the console and a terminal show the same output. No result contains terminal
//! control characters other than line feeds and tabs.

mod diff;
mod json;
mod kubernetes;
mod lines;
mod protobuf;

// `title` summarizes a Kubernetes object in one line.
pub use diff::diff;
pub use kubernetes::title;
pub use lines::render_kubernetes_object;
