//! Decides whether a token is valid, with the help of the other members if necessary.
//!
//! A node cannot judge two kinds of token alone. A `LocallyExpired` one has expired, unless a
//! request to another member has extended its lifetime. A `TooNew` one was issued after a change of
//! the users that this node has not applied yet.

use kv_core::{AuthError, Caller};

use super::calls::Api;
use crate::{
    api::errors::ApiError,
    consensus::read_index::ReadBarrierError,
    security::auth::{LifetimeChange, TokenStatus},
};

impl Api {
    /// The caller that a token belongs to; `None` while authentication is disabled.
    ///
    /// # Errors
    /// [`AuthError::InvalidToken`] only if the token is known to be invalid, because some clients
    /// never recover from that error. [`ReadBarrierError::NoLeader`] if the answer needs a quorum
    /// and there is none.
    pub(super) async fn token_caller(&self, token: &[u8]) -> Result<Option<Caller>, ApiError> {
        // The waits are boxed, so that calls with a valid token have small futures.
        // `use_token` checks the token against this node's state, and extends a valid one.
        let mut status = self.node().use_token(token);
        if !matches!(status, TokenStatus::Valid(..) | TokenStatus::Ignored) {
            status = Box::pin(self.recheck_token(token)).await?;
        }
        // `ExtendedNearExpiry` means that less than half of the token's lifetime was left. The
        // other members must then learn of the extension before the client's next call.
        if let TokenStatus::Valid(_, LifetimeChange::ExtendedNearExpiry) = status {
            Box::pin(self.node().wait_until_tokens_shared()).await;
        }

        match status {
            TokenStatus::Ignored => Ok(None),
            TokenStatus::Valid(caller, _) => Ok(Some(caller)),
            TokenStatus::LocallyExpired | TokenStatus::TooNew | TokenStatus::Invalid => {
                Err(AuthError::InvalidToken.into())
            }
        }
    }

    /// Catches up with the cluster, and checks a token again.
    async fn recheck_token(&self, token: &[u8]) -> Result<TokenStatus, ReadBarrierError> {
        let node = self.node();
        let deadline = self.deadline();
        let barrier = node.read_barrier(deadline).await;

        match (node.use_token(token), barrier) {
            // `use_idle_token` asks the other members whether they have seen the token lately.
            (TokenStatus::LocallyExpired, Ok(())) => node.use_idle_token(token, deadline).await,
            // Report even a timeout as "no leader", which tells the client that its request was
            // not executed.
            (TokenStatus::LocallyExpired | TokenStatus::TooNew, Err(_)) => {
                Err(ReadBarrierError::NoLeader)
            }
            (status, _) => Ok(status),
        }
    }
}
