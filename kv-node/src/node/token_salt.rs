//! Keeps a backup from revealing the key for the tokens of a cluster that was restored from it.
//!
//! Members are restored independently, so they can agree only on a secret that is derived from the
//! backup. The same holds for the target of a migration. Such a cluster signs tokens with that
//! secret and a random salt, which it adds to its configuration at the first login. No backup,
//! archive or standby gets the salt. Until the cluster has one, each node uses a local salt, so a
//! token signed with the unsalted secret is never valid.
//!
//! Earlier releases ignore the salt. While a member runs one, all use the unsalted secret, which
//! that member accepts in any case.

use kv_core::Secret;
use tokio::time::Instant;

use super::{Node, cluster_config::ConfigChangeError};
use crate::format::protocol::Feature;

impl Node {
    /// The salt with which this node signs and verifies tokens, if the cluster needs one.
    pub(crate) fn token_salt(&self) -> Option<Secret> {
        if !self.needs_token_salt() {
            return None;
        }

        Some(
            self.shared_token_salt()
                .unwrap_or_else(|| self.authenticator().local_salt()),
        )
    }

    /// Gives the cluster a salt if it needs one. A failure is only logged, so that an operator can
    /// still log in and fix its cause.
    pub(crate) async fn ensure_token_salt(&self) {
        if let Err(error) = self.try_ensure_token_salt().await {
            tracing::warn!(%error, "cannot store a new key for tokens, so only this member accepts its tokens for now");
        }
    }

    async fn try_ensure_token_salt(&self) -> Result<(), ConfigChangeError> {
        let lacks_salt = || self.needs_token_salt() && self.shared_token_salt().is_none();
        let deadline = Instant::now() + self.limits().request_timeout;
        loop {
            let current_config = self.cluster_config();
            if !lacks_salt() {
                return Ok(());
            }

            // An amendment is a log entry that changes the cluster configuration by
            // compare-and-set.
            let amendment = current_config
                .prepare_amendment(|config| config.token_salt = Some(Secret(rand::random())));
            match self
                .inner
                .proposer
                .propose_amendment(amendment, deadline)
                .await?
                .result
            {
                // Another amendment came first.
                Err(_) if self.cluster_config() != current_config => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }

    fn needs_token_salt(&self) -> bool {
        self.store().auth(kv_core::Auth::may_have_imported_secret)
            && self.may_use(Feature::TokenSalt)
    }

    fn shared_token_salt(&self) -> Option<Secret> {
        self.inner.cluster_config.borrow().token_salt
    }
}
