//! Checks the permission of a watch for as long as it is open.
//!
//! It needs its user to exist and to have read permission. It survives the expiry of its token, but
//! not a change of the password for which the token was issued.

use std::{sync::Arc, time::Duration};

use kv_core::{AccessRequest, AuthError, Caller, Error};
use tokio::sync::watch;

use super::session::Session;
use crate::{
    api::errors::ApiError,
    consensus::read_index::ReadBarrierError,
    telemetry::instruments::Limit,
    watch::{Account, AccountEnd, Hub, Interest},
};

/// How often to check whether a batch of writes that is already in the store has been published to
/// the watch hub.
const PUBLICATION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The permission to watch a range of keys.
pub(in crate::api) struct WatchPermit {
    watched_keys: Interest,
    /// The watch's user, which stays the same across password changes but not across a deletion.
    /// `None` if the watch has not needed a user yet.
    account: Option<Arc<Account>>,
}

impl WatchPermit {
    /// Checks a new watch, and records it in the audit log.
    pub(in crate::api) async fn authorize(
        session: &Session,
        watched_keys: &Interest,
    ) -> Result<WatchPermit, ApiError> {
        let mut result = WatchPermit::acquire(session, watched_keys).await;
        // Clients do not retry a refused watch, and this node may lack a grant that another one has
        // acknowledged.
        if matches!(result, Err(ApiError::Refused(Error::Auth(_))))
            && Box::pin(try_catch_up(session)).await
        {
            result = Box::pin(WatchPermit::acquire(session, watched_keys)).await;
        }

        session
            .audit_context()
            .record_read("watch", watched_keys.range(), result.as_ref().err());
        result
    }

    async fn acquire(session: &Session, watched_keys: &Interest) -> Result<WatchPermit, ApiError> {
        // Find the account before the check. If the user is deleted and created again in between,
        // the check rejects the old token, so the watch never gets the account of the new user.
        let caller = session.caller().await?;
        let account = match &caller {
            Caller::User { name, .. } => session.node().hub().accounts().find(name),
            Caller::Node | Caller::Anonymous => None,
        };

        let store = session.node().store();
        store.authorize(&caller, AccessRequest::Read(watched_keys.range()))?;
        Ok(WatchPermit {
            watched_keys: watched_keys.clone(),
            account,
        })
    }

    /// Checks the watch against the current users and roles.
    ///
    /// # Errors
    /// [`ApiError::LoginRequired`] if the client may be able to resume on a new stream. Any other
    /// error is final.
    pub(in crate::api) async fn recheck(&mut self, session: &Session) -> Result<(), ApiError> {
        let store = session.node().store();
        if !store.auth(|auth| auth.is_enabled()) {
            return Ok(());
        }

        let Some(account) = &self.account else {
            // Authentication was enabled after the watch began. The watch can continue if its
            // stream has a certificate, or a token that this node has ignored so far.
            let permit = Box::pin(WatchPermit::acquire(session, &self.watched_keys)).await;
            *self = permit.map_err(|_| ApiError::LoginRequired)?;
            return Ok(());
        };

        store.authorize(
            &account.caller,
            AccessRequest::Read(self.watched_keys.range()),
        )?;
        // `end` is set once the account no longer stands for the current user of that name.
        match account.end.get() {
            None => check_password_is_unchanged(session).await,
            Some(AccountEnd::Deleted) => Err(AuthError::PermissionDenied.into()),
            // A snapshot or standby replication has brought other credentials for this name, which
            // may or may not belong to the same user.
            Some(AccountEnd::Replaced) => Err(ApiError::LoginRequired),
        }
    }
}

/// Asks for a new login if the stream's token is older than its user's password. A certificate does
/// not depend on the password.
async fn check_password_is_unchanged(session: &Session) -> Result<(), ApiError> {
    let caller = Box::pin(session.caller()).await?;
    let store = session.node().store();
    let result = store.authorize(&caller, AccessRequest::User);
    result.map_err(|_| ApiError::LoginRequired)
}

/// Whether this node has caught up with its cluster. It does not wait for an election, which would
/// hold up the other watches of the stream.
async fn try_catch_up(session: &Session) -> bool {
    session.node().leader().is_some() && session.read_barrier().await.is_ok()
}

/// Notifies a stream of changes to users and roles, after which it must recheck its permits. Create
/// it before the permits, so that no change is missed.
pub(in crate::api) struct AuthChanges {
    /// Also keeps the sender of `changes` alive.
    hub: Hub,
    changes: watch::Receiver<()>,
}

impl AuthChanges {
    pub(in crate::api) fn new(session: &Session) -> AuthChanges {
        let hub = session.node().hub().clone();
        let changes = hub.accounts().subscribe();
        AuthChanges { hub, changes }
    }

    /// Waits until there is a change for [`AuthChanges::changed_before`].
    pub(in crate::api) async fn wait(&mut self) {
        if self.changes.changed().await.is_ok() {
            // `changed` has consumed the change, but `changed_before` must still see it.
            self.changes.mark_changed();
        }
    }

    /// Whether users or roles may have changed since the last call, which marks them as seen.
    ///
    /// `revision` is that of the latest write that the stream is about to send, if any. The call
    /// waits until the hub has published that revision, so that it sees all earlier changes.
    pub(in crate::api) async fn changed_before(&mut self, revision: Option<i64>) -> bool {
        // A write can be read from the store shortly before its batch is published.
        while revision.is_some_and(|revision| revision > self.hub.published()) {
            Box::pin(tokio::time::sleep(PUBLICATION_POLL_INTERVAL)).await;
        }

        let has_changed = self.changes.has_changed().unwrap_or(true);
        if has_changed {
            self.changes.mark_unchanged();
        }
        has_changed
    }
}

/// Records that a limit on watches has rejected the caller, and returns the error for that.
pub(in crate::api) fn reject_watch(session: &Session) -> ApiError {
    let instruments = session.node().instruments();
    instruments
        .rejections()
        .record(Limit::Watches, session.client_id());
    ReadBarrierError::TooManyRequests.into()
}
