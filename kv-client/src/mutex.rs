//! Locks whose guards release them.

use std::time::Duration;

use bytes::Bytes;
use kv_proto::etcdserverpb::Compare;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::keys::to_bytes;
use crate::lock_queue::{self, QueueEntry};
use crate::session::{Session, revoke_until_answered};
use crate::{Client, Code, Error, Lease, LeaseLoss};

/// The TTL of a lock in seconds, as with `etcdctl lock`.
const DEFAULT_TTL_S: i64 = 10;
/// Pause before the key of a lock is watched again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A lock that one task holds at a time, among all processes and within each. Created by
/// [`Client::mutex`].
///
/// Tasks get the lock in the order in which their requests reach the store. They share this queue
/// with `etcdctl lock`, etcd's Lock service and the mutexes of etcd's Go client. As with tokio's
/// mutex, a task that locks twice waits for itself.
///
/// The queue consists of all keys that begin with the lock's name and a slash. Store nothing else
/// there: a key `jobs/1`, or a lock of that name, blocks the lock `jobs`. A user needs the
/// permission to read and write that prefix. Each use of the lock adds two revisions to the
/// history, which counts towards a quota until it is compacted.
#[derive(Clone, Debug)]
pub struct Mutex {
    client: Client,
    name: Bytes,
    ttl_s: i64,
}

/// Holds a [`Mutex`], and releases it when it is dropped.
///
/// The guard renews a lease of its own in the background. Unlike a lock in memory, it can lose the
/// lock: if the process is cut off or paused for longer than the TTL, or if someone deletes the
/// lock's key. [`MutexGuard::lost`] reports that, but a process can be paused right after any
/// check. Only *fencing* makes a write safe:
///
/// - For a write to the store, add [`MutexGuard::is_current`] to its transaction.
/// - For another system, pass [`MutexGuard::revision`] along, and let that system reject numbers
///   below the largest that it has seen.
///
/// A dropped guard is released by a task in the background. If the program ends first, the lock
/// stays held until its TTL has passed, so call [`MutexGuard::unlock`] before an exit.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct MutexGuard {
    session: Session,
    entry: QueueEntry,
    is_deleted: watch::Receiver<bool>,
    /// Aborts the task when it is dropped.
    deletion_task: JoinSet<()>,
}

impl Client {
    /// The lock with this name. Sends nothing.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let guard = client.mutex("locks/report").lock().await?;
    /// let fenced = client.transaction().when(guard.is_current());
    /// fenced.put("report", "done").commit().await?;
    /// # Ok(()) }
    /// ```
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex {
            client: self.clone(),
            name: to_bytes(name),
            ttl_s: DEFAULT_TTL_S,
        }
    }
}

impl Mutex {
    /// Sets the TTL in seconds: how long the lock outlives a holder that has died, and how long an
    /// outage may last before a holder loses it. The default is 10. The server raises a TTL that is
    /// below its minimum.
    #[must_use]
    pub fn with_ttl(self, ttl_s: i64) -> Mutex {
        Mutex { ttl_s, ..self }
    }

    /// Waits for the lock. Cancel-safe: a future that is dropped, as by a timeout, leaves the
    /// queue.
    ///
    /// # Errors
    /// After any error, the task neither holds the lock nor waits for it, and can try again.
    /// [`Error::NoQuorum`] and [`Error::Timeout`] report an outage, [`Error::LeaseLost`] one that
    /// has outlasted the TTL during the wait, and [`Error::Rejected`] an empty name or a refusal by
    /// the server.
    pub async fn lock(&self) -> Result<MutexGuard, Error> {
        self.lock_with_value(Bytes::new()).await
    }

    /// Takes the lock if nobody holds it or waits for it, and otherwise returns `None`.
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn try_lock(&self) -> Result<Option<MutexGuard>, Error> {
        self.try_lock_with_value(Bytes::new()).await
    }

    pub(crate) async fn lock_with_value(&self, value: Bytes) -> Result<MutexGuard, Error> {
        self.lock_in(self.start_session().await?, value).await
    }

    async fn lock_in(&self, session: Session, value: Bytes) -> Result<MutexGuard, Error> {
        let entry = lock_queue::acquire(&self.client, session.lease(), &self.name, value).await?;
        MutexGuard::new(session, entry)
    }

    pub(crate) async fn try_lock_with_value(
        &self,
        value: Bytes,
    ) -> Result<Option<MutexGuard>, Error> {
        self.client.finish_releases(&self.name).await?;

        let session = self.start_session().await?;
        let entry =
            lock_queue::try_acquire(&self.client, session.lease(), &self.name, value).await?;
        entry
            .map(|entry| MutexGuard::new(session, entry))
            .transpose()
    }

    async fn start_session(&self) -> Result<Session, Error> {
        // Its queue would be all keys that begin with a slash.
        if self.name.is_empty() {
            return Err(Error::Rejected {
                code: Code::InvalidArgument,
                message: "the name of a lock or an election must not be empty".to_owned(),
            });
        }
        Session::start(&self.client, &self.name, self.ttl_s).await
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }
}

/// Like [`Mutex::lock`], but takes over an unused lease. A chaos run must know the lease of every
/// attempt, also of one that fails.
///
/// # Errors
/// As [`Mutex::lock`].
pub async fn lock_with_lease(mutex: &Mutex, lease: Lease) -> Result<MutexGuard, Error> {
    let session = Session::new(mutex.client.clone(), lease, mutex.name.clone(), mutex.ttl_s);
    mutex.lock_in(session, Bytes::new()).await
}

impl MutexGuard {
    fn new(session: Session, entry: QueueEntry) -> Result<MutexGuard, Error> {
        // The process may have been paused since the server confirmed the lock.
        if let Some(loss) = session.lease().loss() {
            return Err(Error::LeaseLost(loss));
        }

        let (sender, is_deleted) = watch::channel(false);
        let (client, lease_id) = (session.client().clone(), session.lease().id());
        let report_deletion = report_deletion(client, entry.clone(), lease_id, sender);
        Ok(MutexGuard {
            session,
            entry,
            is_deleted,
            deletion_task: JoinSet::from_iter([report_deletion]),
        })
    }

    /// Builds a condition for [`Transaction::when`](crate::Transaction::when) that holds only while
    /// this guard has the lock.
    #[must_use = "this is a condition for a transaction; `is_lost` checks the guard"]
    pub fn is_current(&self) -> Compare {
        lock_queue::compare_entry_exists(&self.entry)
    }

    /// The fencing token: larger than that of every earlier holder. That also holds after a
    /// restore, unless it was told not to skip revisions.
    pub fn revision(&self) -> i64 {
        self.entry.create_revision
    }

    /// Waits until the lock is lost, or may be. Use it in `select!` to stop work that needs the
    /// lock. Cancel-safe.
    pub async fn lost(&self) -> LeaseLoss {
        let mut is_deleted = self.is_deleted.clone();
        tokio::select! {
            loss = self.session.lease().lost() => loss,
            Ok(_) = is_deleted.wait_for(|is_deleted| *is_deleted) => LeaseLoss::Ended,
        }
    }

    /// Whether the lock is lost, or may be. Sends nothing.
    pub fn is_lost(&self) -> bool {
        self.loss().is_some()
    }

    /// Releases the lock, and waits until the store has confirmed that.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lock was lost before, so that another task may have held it;
    /// otherwise those of [`Client::lease_revoke`]. After any error, the release continues in the
    /// background.
    pub async fn unlock(self) -> Result<(), Error> {
        if let Some(loss) = self.loss() {
            return Err(Error::LeaseLost(loss));
        }

        // The task may not have seen a deletion yet, and would take this release for one.
        drop(self.deletion_task);
        match lock_queue::confirm(self.session.client(), &self.entry).await? {
            Some(_) => self.session.end().await,
            None => Err(Error::LeaseLost(LeaseLoss::Ended)),
        }
    }

    /// The key that represents the lock while it is held. Do not write it: without its lease, it
    /// would block the lock until someone deletes it.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// The ID of the guard's lease. Keys that are attached to it are deleted with the release.
    pub fn lease_id(&self) -> i64 {
        self.session.lease().id()
    }

    fn loss(&self) -> Option<LeaseLoss> {
        let deletion = self.is_deleted.borrow().then_some(LeaseLoss::Ended);
        deletion.or_else(|| self.session.lease().loss())
    }
}

/// Deleting the key passes the lock on, although its lease lives.
async fn report_deletion(
    client: Client,
    entry: QueueEntry,
    lease_id: i64,
    is_deleted: watch::Sender<bool>,
) {
    while let Err(error) = lock_queue::wait_until_removed(&client, &entry).await {
        tracing::debug!(%error, "cannot watch the key of a lock; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    is_deleted.send_replace(true);

    // While the lease lives, an undo could restore the key, which would block the lock.
    revoke_until_answered(&client, lease_id).await;
}
