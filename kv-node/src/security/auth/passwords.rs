//! Hashes and checks passwords, one at a time, on a thread with low priority.
//!
//! New hashes are made with Argon2id. etcd knows only bcrypt, so a cluster that might return to
//! etcd uses that: the caller then passes a `bcrypt_cost`. A stored hash is never replaced.
//!
//! The queue is shared fairly among `Source`s, the addresses from which requests come.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Instant,
};

use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use kv_core::PasswordHash;
use kv_process::panics;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::{
    password_queue::{NextAction, PasswordAttempt, PasswordQueue},
    source::Source,
};

/// Nice value of the thread. It gets about a quarter of a fully loaded core: less than the store
/// needs, but enough for all clients to log in when they have been moved from etcd.
const WORKER_NICE_VALUE: i32 = 5;

/// bcrypt ignores the rest of a longer password.
const BCRYPT_PASSWORD_BYTES: usize = 72;

/// Why a password was not hashed or checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// Too many passwords are waiting, most of them from the same source.
    #[error("too many passwords to check")]
    TooMany,
    /// Hashing failed, or no thread could be started.
    #[error("passwords cannot be hashed on this node")]
    Unavailable,
}

/// Hashes and checks passwords. Clones share the thread and its queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct PasswordService(Arc<PasswordWorker>);

#[derive(Debug, Default)]
struct PasswordWorker {
    /// The hash of a random password for each bcrypt cost, and for Argon2id. It stands in for users
    /// that do not exist or have no password.
    dummy_hashes: Mutex<BTreeMap<Option<u32>, PasswordHash>>,
    queue: Mutex<WorkerQueue>,
    job_added: Condvar,
}

#[derive(Debug, Default)]
struct WorkerQueue {
    jobs: PasswordQueue<PasswordJob>,
    /// Runs until the queue is empty.
    worker: Option<JoinHandle<()>>,
}

/// A password to hash or check, and the channel for the result.
#[derive(Debug)]
enum PasswordJob {
    Hash {
        password: String,
        bcrypt_cost: Option<u32>,
        /// Receives `None` if hashing fails.
        result_sender: oneshot::Sender<Option<PasswordHash>>,
    },
    Verify {
        password: String,
        expected: Expected,
        result_sender: oneshot::Sender<bool>,
    },
}

/// What a password is compared with.
#[derive(Debug)]
pub(crate) enum Expected {
    Hash(PasswordHash),
    /// The user does not exist or has no password. The check takes as long as for a new hash.
    Nothing {
        bcrypt_cost: Option<u32>,
    },
}

impl PasswordService {
    /// Hashes a password with a new salt, with bcrypt at this cost or else with Argon2id.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub(crate) async fn hash(
        &self,
        source: Source,
        password: String,
        bcrypt_cost: Option<u32>,
    ) -> Result<PasswordHash, PasswordError> {
        let (result_sender, hashed) = oneshot::channel();
        self.enqueue(
            PasswordAttempt::new(source, None),
            PasswordJob::Hash {
                password,
                bcrypt_cost,
                result_sender,
            },
        )?;

        // The channel closes if the job is evicted from a full queue.
        let hashed = hashed.await.map_err(|_| PasswordError::TooMany)?;
        hashed.ok_or(PasswordError::Unavailable)
    }

    /// Checks a password. For users without a hash, it returns `false` after the same time, so that
    /// callers cannot find out which users exist.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub(crate) async fn verify(
        &self,
        source: Source,
        user: &str,
        password: String,
        expected: Expected,
    ) -> Result<bool, PasswordError> {
        let (result_sender, is_correct) = oneshot::channel();
        self.enqueue(
            PasswordAttempt::new(source, Some(user)),
            PasswordJob::Verify {
                password,
                expected,
                result_sender,
            },
        )?;
        is_correct.await.map_err(|_| PasswordError::TooMany)
    }

    fn enqueue(&self, attempt: PasswordAttempt, job: PasswordJob) -> Result<(), PasswordError> {
        let mut queue = self.0.queue.lock();
        if queue.worker.as_ref().is_none_or(JoinHandle::is_finished) {
            let shared = self.0.clone();
            let worker = thread::Builder::new()
                .name("passwords".into())
                // A panic only affects the waiting clients: the next password starts a new thread.
                .spawn(move || panics::contain(|| shared.run()));
            queue.worker = Some(worker.map_err(|_| PasswordError::Unavailable)?);
        }

        // The caller whose work is dropped is notified because its channel closes.
        drop(queue.jobs.push(attempt, job));
        self.0.job_added.notify_one();
        Ok(())
    }
}

impl PasswordWorker {
    /// Works until the queue is empty.
    fn run(&self) {
        // Only on Linux is the priority that of a thread: elsewhere, this would slow down the whole
        // node. Lowering it is always permitted.
        let calling_thread = None;
        if cfg!(target_os = "linux")
            && let Err(error) =
                rustix::process::setpriority_process(calling_thread, WORKER_NICE_VALUE)
        {
            tracing::debug!(%error, "cannot lower the priority of the thread that hashes passwords");
        }

        let mut queue = self.queue.lock();
        loop {
            match queue.jobs.next(Instant::now()) {
                NextAction::Serve(attempt, job) => {
                    drop(queue);
                    self.run_job(attempt, job);
                    queue = self.queue.lock();
                }
                // All queued attempts are being delayed because of earlier wrong passwords.
                NextAction::WaitUntil(deadline) => {
                    self.job_added.wait_until(&mut queue, deadline);
                }
                NextAction::Idle => {
                    queue.worker = None;
                    return;
                }
            }
        }
    }

    fn run_job(&self, attempt: PasswordAttempt, job: PasswordJob) {
        match job {
            // A caller that is gone does not learn the result, so it does not count as an attempt.
            PasswordJob::Verify { result_sender, .. } if result_sender.is_closed() => {}
            PasswordJob::Verify {
                password,
                expected,
                result_sender,
            } => {
                let is_correct = self.is_correct(&password, expected);

                self.queue
                    .lock()
                    .jobs
                    .record_result(attempt, is_correct, Instant::now());
                // The caller may have gone away in the meantime.
                let _ = result_sender.send(is_correct);
            }
            PasswordJob::Hash {
                password,
                bcrypt_cost,
                result_sender,
            } => {
                let _ = result_sender.send(hash(&password, bcrypt_cost));
            }
        }
    }

    fn is_correct(&self, password: &str, expected: Expected) -> bool {
        match expected {
            Expected::Hash(hashed) => matches_hash(password, &hashed),
            Expected::Nothing { bcrypt_cost } => {
                let mut dummies = self.dummy_hashes.lock();
                let dummy = dummies
                    .entry(bcrypt_cost)
                    .or_insert_with(|| random_password_hash(bcrypt_cost));
                std::hint::black_box(matches_hash(password, dummy));
                false
            }
        }
    }
}

/// The hash of a random password.
fn random_password_hash(bcrypt_cost: Option<u32>) -> PasswordHash {
    let password: [u8; 32] = rand::random();
    let password = blake3::hash(&password).to_hex();
    hash(&password, bcrypt_cost).unwrap_or(PasswordHash(String::new()))
}

/// Decodes a bcrypt hash in base64, as clients of etcd send it. Returns `None` for anything else,
/// because storing that would lock the user out.
pub(crate) fn decode_bcrypt_hash(encoded: &str) -> Option<PasswordHash> {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let hash = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    hash.parse::<bcrypt::HashParts>().ok()?;
    Some(PasswordHash(hash))
}

/// The cost of a bcrypt hash; `None` for any other hash.
pub(super) fn bcrypt_cost_of(hashed: &PasswordHash) -> Option<u32> {
    let parts: bcrypt::HashParts = hashed.0.parse().ok()?;
    Some(parts.get_cost())
}

/// Whether bcrypt distinguishes the password from all others. It repeats a short one after a zero
/// byte, so `a` and `a\0a` have the same hash.
fn is_bcrypt_safe(password: &str) -> bool {
    password.len() < BCRYPT_PASSWORD_BYTES && !password.contains('\0')
}

/// Hashes with bcrypt at `bcrypt_cost`, or else with Argon2id; `None` if hashing fails. Passwords
/// that bcrypt would confuse with others are always hashed with Argon2id.
fn hash(password: &str, bcrypt_cost: Option<u32>) -> Option<PasswordHash> {
    let salt: [u8; 16] = rand::random();
    if let Some(cost) = bcrypt_cost.filter(|_| is_bcrypt_safe(password)) {
        let hash = bcrypt::hash_with_salt(password, cost, salt).ok()?;
        return Some(PasswordHash(hash.format_for_version(bcrypt::Version::TwoA)));
    }

    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    hash.ok().map(|hash| PasswordHash(hash.to_string()))
}

/// Compares in constant time, with the parameters stored in the hash.
fn matches_hash(password: &str, hashed: &PasswordHash) -> bool {
    if hashed.is_bcrypt() {
        return bcrypt::verify(password, &hashed.0).unwrap_or(false);
    }
    Argon2::default()
        .verify_password(password.as_bytes(), hashed.0.as_str())
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_hashed_password_is_accepted() {
        let passwords = PasswordService::default();
        let new_hash = async |password: &str| {
            passwords
                .hash(Source::default(), password.into(), None)
                .await
                .unwrap()
        };

        let hashed = new_hash("correct horse").await;
        assert!(
            hashed.0.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"),
            "{}",
            hashed.0
        );
        assert_ne!(new_hash("correct horse").await, hashed);

        let verify = async |password: &str, expected| {
            let verified = passwords.verify(Source::default(), "alice", password.into(), expected);
            verified.await.unwrap()
        };
        assert!(verify("correct horse", Expected::Hash(hashed.clone())).await);
        assert!(!verify("correct horse ", Expected::Hash(hashed.clone())).await);
        assert!(!verify("", Expected::Hash(hashed)).await);
        assert!(!verify("correct horse", Expected::Nothing { bcrypt_cost: None }).await);
        assert!(!verify("", Expected::Hash(PasswordHash("no hash".into()))).await);
    }

    #[tokio::test]
    async fn bcrypt_hashes_from_etcd_are_verified() {
        let hashed =
            PasswordHash("$2a$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e".into());
        for (password, expected) in [("correct horse", true), ("correct", false), ("", false)] {
            let actual = PasswordService::default()
                .verify(
                    Source::default(),
                    "ann",
                    password.into(),
                    Expected::Hash(hashed.clone()),
                )
                .await;
            assert_eq!(actual, Ok(expected), "{password:?}");
        }
    }

    #[tokio::test]
    async fn bcrypt_is_used_if_it_distinguishes_the_password() {
        let bcrypt_cost = 4;
        let passwords = PasswordService::default();
        let long = "x".repeat(BCRYPT_PASSWORD_BYTES + 1);
        for (password, prefix) in [
            ("secret", "$2a$04$"),
            (&long, "$argon2id$"),
            ("a\0a", "$argon2id$"),
        ] {
            let hashed = passwords
                .hash(Source::default(), password.into(), Some(bcrypt_cost))
                .await
                .unwrap();
            assert!(hashed.0.starts_with(prefix), "{}", hashed.0);
            assert!(matches_hash(password, &hashed));
            assert_eq!(
                bcrypt_cost_of(&hashed),
                (password == "secret").then_some(bcrypt_cost)
            );
        }
    }

    /// The thread ends when the queue is empty; the next password starts a new one.
    #[tokio::test]
    async fn a_thread_that_has_ended_is_replaced() {
        let passwords = PasswordService::default();
        for _ in 0..2 {
            passwords
                .hash(Source::default(), "x".into(), None)
                .await
                .unwrap();
            while passwords.0.queue.lock().worker.is_some() {
                tokio::task::yield_now().await;
            }
        }
    }
}
