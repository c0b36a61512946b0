//! The path of a write from the API into the Raft log.
//!
//! [`propose`] takes a command and waits for its outcome. On the leader the command goes to
//! [`submit`], which batches proposals that arrive together into one Raft message; on a follower it
//! goes to [`forward`], which sends them to the leader in batches.
//!
//! Learners forward writes like any follower, and they serve watches. etcd rejects both.

pub(crate) mod forward;
pub(crate) mod propose;
pub(crate) mod submit;
