//! A lease for one attempt to acquire a lock, which is revoked when it is dropped.
//!
//! Revoking is what makes every attempt cancel-safe. A request to enter the queue may still be on
//! its way when its future is dropped. If the request arrives before the revocation, its key is
//! deleted with the lease. If it arrives later, the server rejects it.

use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::{Client, Code, Error, Lease, LeaseLoss};

/// Pause after a failed revocation.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A revocation is tried for this many TTLs. A new leader starts the TTL again, so after an outage
/// the lease outlives its first one.
const REVOCATION_TTLS: u32 = 2;
/// How often a grant is sent while its outcome is unknown.
const GRANT_ATTEMPTS: u32 = 3;

#[derive(Debug)]
pub(crate) struct Session {
    client: Client,
    lease: Lease,
    lock_name: Bytes,
    ttl_s: i64,
    /// A guard may be dropped on a thread outside the runtime.
    runtime: Handle,
    has_ended: bool,
}

impl Session {
    /// Grants the lease in a task of its own. If the caller is gone when the response arrives, the
    /// task drops the session, which revokes the lease.
    pub(crate) async fn start(
        client: &Client,
        lock_name: &Bytes,
        ttl_s: i64,
    ) -> Result<Session, Error> {
        let grant = tokio::spawn(Session::grant(client.clone(), lock_name.clone(), ttl_s));
        grant.await.map_err(|error| Error::Timeout {
            message: format!("the lease of a lock was not granted: {error}"),
        })?
    }

    async fn grant(client: Client, lock_name: Bytes, ttl_s: i64) -> Result<Session, Error> {
        let mut attempts = 1;
        let lease = loop {
            match client.lease(ttl_s).await {
                Err(Error::OutcomeUnknown { .. }) if attempts < GRANT_ATTEMPTS => attempts += 1,
                // Whether an unused lease exists is of no concern to the caller.
                Err(Error::OutcomeUnknown { message }) => return Err(Error::Timeout { message }),
                result => break result?,
            }
        };

        Ok(Session::new(client, lease, lock_name, ttl_s))
    }

    pub(crate) fn new(client: Client, lease: Lease, lock_name: Bytes, ttl_s: i64) -> Session {
        Session {
            client,
            lease,
            lock_name,
            ttl_s,
            runtime: Handle::current(),
            has_ended: false,
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Revokes the lease now. After an error or a cancellation, that continues in the background.
    pub(crate) async fn end(mut self) -> Result<(), Error> {
        let has_existed = revoke(&self.client, self.lease.id()).await?;
        self.has_ended = true;

        if has_existed {
            Ok(())
        } else {
            Err(Error::LeaseLost(LeaseLoss::Ended))
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }

        let (client, id) = (self.client.clone(), self.lease.id());
        let ttl = Duration::from_secs(self.ttl_s.max(1).unsigned_abs());
        client.pending_releases().add(id, self.lock_name.clone());

        self.runtime.spawn(async move {
            let timeout = ttl.saturating_mul(REVOCATION_TTLS);
            // Nothing renews the lease any more, so it also ends if this fails.
            let _ = tokio::time::timeout(timeout, revoke_until_answered(&client, id)).await;
            client.pending_releases().remove(id);
        });
    }
}

impl Client {
    /// Waits until no guard or attempt that this client has dropped is in the queue of the lock or
    /// election `name` any more. Call it before an exit, which would end their release in the
    /// background, and leave them in the queue until their TTL has passed.
    ///
    /// # Errors
    /// Those of [`Client::lease_revoke`], but [`Error::Timeout`] for an unknown outcome.
    pub async fn finish_releases(&self, name: impl AsRef<[u8]>) -> Result<(), Error> {
        for id in self.pending_releases().leases_of(name.as_ref()) {
            match revoke(self, id).await {
                // The caller has not asked for this write, and has certainly not acquired the lock.
                Err(Error::OutcomeUnknown { message }) => return Err(Error::Timeout { message }),
                result => result?,
            };
        }
        Ok(())
    }
}

pub(crate) async fn revoke_until_answered(client: &Client, id: i64) {
    while let Err(error) = revoke(client, id).await {
        tracing::debug!(lease = id, %error, "cannot release a lock");
        if error.is_refusal() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns whether the lease existed.
async fn revoke(client: &Client, id: i64) -> Result<bool, Error> {
    match client.lease_revoke(id).await {
        Ok(_) => Ok(true),
        Err(Error::Rejected {
            code: Code::NotFound,
            ..
        }) => Ok(false),
        Err(error) => Err(error),
    }
}
