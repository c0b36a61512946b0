//! Elections whose guards resign. An election is a lock whose holder publishes a value.

use bytes::Bytes;
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{Compare, PutRequest};

use crate::keys::{put_request, to_bytes};
use crate::lock_queue::{self, request_op};
use crate::{Client, Error, LeaseLoss, Mutex, MutexGuard, Observe};

/// Chooses one leader among tasks and processes. Created by [`Client::election`].
///
/// An election works like a [`Mutex`] whose holder publishes a value, such as its address.
/// Candidates share their queue with `etcdctl elect` and etcd's Election service.
#[derive(Clone, Debug)]
pub struct Election {
    mutex: Mutex,
}

/// The leadership in an [`Election`], which is given up when the guard is dropped.
///
/// A leader can be replaced without noticing it in time, so its writes need fencing. [`MutexGuard`]
/// explains that, and why to call [`LeaderGuard::resign`] before an exit.
#[derive(Debug)]
#[must_use = "the leadership ends when the guard is dropped"]
pub struct LeaderGuard {
    client: Client,
    guard: MutexGuard,
}

impl Client {
    /// The election with this name. Sends nothing.
    ///
    /// ```no_run
    /// # async fn schedule_jobs() {}
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let leader = client.election("elections/scheduler").campaign("host-1").await?;
    /// tokio::select! {
    ///     () = schedule_jobs() => {}
    ///     loss = leader.lost() => eprintln!("no longer the leader: {loss}"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election {
            mutex: self.mutex(name),
        }
    }
}

impl Election {
    /// Sets the TTL in seconds, as [`Mutex::with_ttl`] does.
    #[must_use]
    pub fn with_ttl(self, ttl_s: i64) -> Election {
        Election {
            mutex: self.mutex.with_ttl(ttl_s),
        }
    }

    /// Waits to become the leader, with `value` as what it publishes. Cancel-safe: a future that is
    /// dropped is no longer a candidate.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<LeaderGuard, Error> {
        let guard = self.mutex.lock_with_value(to_bytes(value)).await?;
        Ok(self.lead_with(guard))
    }

    /// Becomes the leader if there is none, and otherwise returns `None`. Cancel-safe.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn try_campaign(
        &self,
        value: impl AsRef<[u8]>,
    ) -> Result<Option<LeaderGuard>, Error> {
        let guard = self.mutex.try_lock_with_value(to_bytes(value)).await?;
        Ok(guard.map(|guard| self.lead_with(guard)))
    }

    /// Reads the value of the current leader. `None` if there is no candidate.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn leader(&self) -> Result<Option<Bytes>, Error> {
        let first = lock_queue::read_first(self.mutex.client(), self.mutex.name()).await?;
        Ok(first.map(|kv| kv.value))
    }

    /// Observes the current leader and every later one.
    pub fn observe(&self) -> Observe {
        Observe::new(self.mutex.client(), self.mutex.name())
    }

    fn lead_with(&self, guard: MutexGuard) -> LeaderGuard {
        let client = self.mutex.client().clone();
        LeaderGuard { client, guard }
    }
}

impl LeaderGuard {
    /// Builds a condition for [`Transaction::when`](crate::Transaction::when) that holds only while
    /// this guard is the leader.
    #[must_use = "this is a condition for a transaction; `is_lost` checks the guard"]
    pub fn is_current(&self) -> Compare {
        self.guard.is_current()
    }

    /// The fencing token: larger than that of every earlier leader, as in
    /// [`MutexGuard::revision`].
    pub fn revision(&self) -> i64 {
        self.guard.revision()
    }

    /// Waits until the leadership is lost, or may be. Cancel-safe.
    pub async fn lost(&self) -> LeaseLoss {
        self.guard.lost().await
    }

    /// Whether the leadership is lost, or may be. Sends nothing.
    pub fn is_lost(&self) -> bool {
        self.guard.is_lost()
    }

    /// Publishes another value.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if this is no longer the leader; otherwise those of [`Client::put`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let put = request_op(Request::RequestPut(PutRequest {
            lease: self.lease_id(),
            ..put_request(self.key(), value)
        }));
        let revision = self.client.change_if(vec![self.is_current()], vec![put]);
        match revision.await? {
            Some(_) => Ok(()),
            None => Err(Error::LeaseLost(LeaseLoss::Ended)),
        }
    }

    /// Gives up the leadership, and waits until the store has confirmed that.
    ///
    /// # Errors
    /// As [`MutexGuard::unlock`].
    pub async fn resign(self) -> Result<(), Error> {
        self.guard.unlock().await
    }

    /// The key of the leader. Change it only with [`LeaderGuard::proclaim`].
    pub fn key(&self) -> &Bytes {
        self.guard.key()
    }

    /// The ID of the guard's lease. Keys that are attached to it are deleted when the leader
    /// resigns.
    pub fn lease_id(&self) -> i64 {
        self.guard.lease_id()
    }
}
