//! Ends all calls into Raft before it is shut down.
//!
//! openraft logs an error for each call that it does not answer. Many tasks make calls, and some
//! outlive the request that began them, so they share a token that is kept in Raft's handle.

use tokio_util::sync::CancellationToken;

use super::Raft;

#[derive(Clone, Default)]
struct ShutdownToken(CancellationToken);

/// The token that is cancelled just before Raft is shut down.
pub(crate) fn shutdown_token(raft: &Raft) -> CancellationToken {
    raft.extension::<ShutdownToken>().0
}

/// Runs a future that calls Raft. Returns `None`, without polling it again, once Raft is about to
/// be shut down.
pub(crate) async fn run_until_shutdown<T>(raft: &Raft, call: impl Future<Output = T>) -> Option<T> {
    let shutdown = shutdown_token(raft);
    tokio::select! {
        biased;
        () = shutdown.cancelled() => None,
        result = call => Some(result),
    }
}
