//! Locks.

use bytes::Bytes;
use kv_proto::etcdserverpb::DeleteRangeRequest;

use crate::lock_queue::{self, QueueEntry};
use crate::{Client, Error, Lease};

/// A lock that is held until it is unlocked or its lease ends. Prefer [`Mutex`](crate::Mutex):
/// dropping a `Lock` does not release it, and it neither keeps its lease alive nor reports its
/// loss.
///
/// A process that was paused for longer than the TTL of its lease does not notice that it has lost
/// the lock. Where that matters, pass [`Lock::revision`] to the protected resource, and let it
/// reject numbers smaller than the largest it has seen.
#[derive(Debug)]
#[must_use = "the lock is held until it is unlocked or its lease ends"]
pub struct Lock {
    client: Client,
    entry: QueueEntry,
}

impl Client {
    /// Waits for the lock with this name and holds it under a lease. Prefer [`Client::mutex`],
    /// which has neither of these pitfalls:
    ///
    /// - If the future is dropped while it waits, its place in the queue is kept until the lease
    ///   ends.
    /// - A lease has one place in the queue, so tasks that share a lease hold the lock together.
    ///
    /// Compatible with `etcdctl lock` and etcd's Lock service.
    ///
    /// # Errors
    /// [`Error::LeaseLost`]; [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`] if no
    /// endpoint answers.
    pub async fn lock(&self, lease: &Lease, name: &[u8]) -> Result<Lock, Error> {
        let empty_value = Bytes::new();
        let entry = lock_queue::acquire(self, lease, name, empty_value).await?;
        Ok(Lock {
            client: self.clone(),
            entry,
        })
    }
}

impl Lock {
    /// The key that represents the lock while it is held.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// The fencing token: larger than that of every earlier holder.
    pub fn revision(&self) -> i64 {
        self.entry.create_revision
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// Those of [`Client::delete_range`]. Even then, the lock ends with its lease.
    pub async fn unlock(self) -> Result<(), Error> {
        let request = DeleteRangeRequest {
            key: self.entry.key,
            ..Default::default()
        };
        self.client.delete_range(request).await.map(drop)
    }
}
