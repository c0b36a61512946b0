//! Hashes and checks passwords, one at a time, on a thread with low priority.
//!
//! New hashes are made with Argon2id. etcd knows only bcrypt, so nodes that might be replaced by
//! etcd again can use that.

use std::{
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::Instant,
};

use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use kv_core::PasswordHash;
use kv_process::panics::contain;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::{
    password_queue::{Next, PasswordAttempt, PasswordQueue},
    source::Source,
};

/// Nice value of the thread. It gets about a quarter of a fully loaded core: less than the store
/// needs, but enough for all clients to log in when they have been moved from etcd.
const NICE: i32 = 5;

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
pub(crate) struct Passwords(Arc<PasswordsInner>);

#[derive(Debug, Default)]
struct PasswordsInner {
    /// Uses bcrypt at this cost instead of Argon2id.
    bcrypt_cost: Option<u32>,
    /// The hash of a random password, for users that do not exist or have no password.
    nobodys: OnceLock<PasswordHash>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    turns: PasswordQueue<Work>,
    /// Runs until the queue is empty.
    worker: Option<JoinHandle<()>>,
}

/// A password to hash or check, and the channel for the result.
#[derive(Debug)]
enum Work {
    Hash(String, oneshot::Sender<Option<PasswordHash>>),
    Verify(String, Option<PasswordHash>, oneshot::Sender<bool>),
}

impl Passwords {
    /// Hashes passwords with bcrypt at this cost, or with Argon2id.
    pub(crate) fn new(bcrypt_cost: Option<u32>) -> Passwords {
        Passwords(Arc::new(PasswordsInner {
            bcrypt_cost,
            ..PasswordsInner::default()
        }))
    }

    /// Whether a password that matches this hash should be hashed again.
    pub(crate) fn is_outdated(&self, password: &str, hashed: &PasswordHash) -> bool {
        self.0.bcrypt_cost.is_none() && hashed.is_bcrypt() && is_distinct(password)
    }

    /// Whether no password is waiting.
    pub(crate) fn are_idle(&self) -> bool {
        self.0.queue.lock().turns.is_empty()
    }

    /// Hashes a password with a new salt.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub(crate) async fn hash(
        &self,
        source: Source,
        password: String,
    ) -> Result<PasswordHash, PasswordError> {
        let (done, hashed) = oneshot::channel();
        self.enqueue(
            PasswordAttempt::new(source, None),
            Work::Hash(password, done),
        )?;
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
        hashed: Option<PasswordHash>,
    ) -> Result<bool, PasswordError> {
        let (done, is_right) = oneshot::channel();
        self.enqueue(
            PasswordAttempt::new(source, Some(user)),
            Work::Verify(password, hashed, done),
        )?;
        is_right.await.map_err(|_| PasswordError::TooMany)
    }

    fn enqueue(&self, attempt: PasswordAttempt, work: Work) -> Result<(), PasswordError> {
        let mut queue = self.0.queue.lock();
        if queue.worker.as_ref().is_none_or(JoinHandle::is_finished) {
            let shared = self.0.clone();
            let worker = thread::Builder::new()
                .name("passwords".into())
                // A panic only affects the waiting clients: the next password starts a new thread.
                .spawn(move || contain(|| shared.work()));
            queue.worker = Some(worker.map_err(|_| PasswordError::Unavailable)?);
        }
        // The caller whose work is dropped is notified because its channel closes.
        drop(queue.turns.push(attempt, work));
        self.0.changed.notify_one();
        Ok(())
    }
}

impl PasswordsInner {
    /// Works until the queue is empty.
    fn work(&self) {
        // Only on Linux is the priority that of a thread: elsewhere, this would slow down the whole
        // node. Lowering it is always permitted.
        if cfg!(target_os = "linux")
            && let Err(error) = rustix::process::setpriority_process(None, NICE)
        {
            tracing::debug!(%error, "cannot lower the priority of the thread that hashes passwords");
        }
        let mut queue = self.queue.lock();
        loop {
            match queue.turns.next(Instant::now()) {
                Next::Now(attempt, work) => {
                    drop(queue);
                    self.one(attempt, work);
                    queue = self.queue.lock();
                }
                Next::At(moment) => {
                    self.changed.wait_until(&mut queue, moment);
                }
                Next::Idle => {
                    queue.worker = None;
                    return;
                }
            }
        }
    }

    fn one(&self, attempt: PasswordAttempt, work: Work) {
        match work {
            // A caller that is gone does not learn the result, so it does not count as an attempt.
            Work::Verify(_, _, done) if done.is_closed() => {}
            Work::Verify(password, hashed, done) => {
                let nobodys = || self.nobodys.get_or_init(|| unknown(self.bcrypt_cost));
                let is_right =
                    is(&password, hashed.as_ref().unwrap_or_else(nobodys)) && hashed.is_some();
                self.queue
                    .lock()
                    .turns
                    .judged(attempt, is_right, Instant::now());
                // The caller may have gone away in the meantime.
                let _ = done.send(is_right);
            }
            Work::Hash(password, done) => {
                let _ = done.send(hash(&password, self.bcrypt_cost));
            }
        }
    }
}

/// The hash of a random password.
fn unknown(bcrypt_cost: Option<u32>) -> PasswordHash {
    let password: [u8; 32] = rand::random();
    let password = blake3::hash(&password).to_hex();
    hash(&password, bcrypt_cost).unwrap_or(PasswordHash(String::new()))
}

/// A hash of bcrypt in base64, as clients of etcd give it. Anything else would lock its user out.
pub(crate) fn given_hash(encoded: &str) -> Option<PasswordHash> {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let hash = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    hash.parse::<bcrypt::HashParts>().ok()?;
    Some(PasswordHash(hash))
}

/// Whether bcrypt distinguishes the password from all others. It repeats a short one after a zero
/// byte, so `a` and `a\0a` have the same hash.
fn is_distinct(password: &str) -> bool {
    password.len() < BCRYPT_PASSWORD_BYTES && !password.contains('\0')
}

/// Passwords that bcrypt would confuse with others are always hashed with Argon2id.
fn hash(password: &str, bcrypt_cost: Option<u32>) -> Option<PasswordHash> {
    let salt: [u8; 16] = rand::random();
    if let Some(cost) = bcrypt_cost.filter(|_| is_distinct(password)) {
        let hash = bcrypt::hash_with_salt(password, cost, salt).ok()?;
        return Some(PasswordHash(hash.format_for_version(bcrypt::Version::TwoA)));
    }
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    hash.ok().map(|hash| PasswordHash(hash.to_string()))
}

/// Compares in constant time, with the parameters stored in the hash.
fn is(password: &str, hashed: &PasswordHash) -> bool {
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
    async fn only_the_same_password() {
        let passwords = Passwords::default();
        let new = async |password: &str| {
            passwords
                .hash(Source::default(), password.into())
                .await
                .unwrap()
        };
        let hashed = new("correct horse").await;
        assert!(
            hashed.0.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"),
            "{}",
            hashed.0
        );
        assert_ne!(new("correct horse").await, hashed);
        let is = async |password: &str, hashed| {
            let verified = passwords.verify(Source::default(), "alice", password.into(), hashed);
            verified.await.unwrap()
        };
        assert!(is("correct horse", Some(hashed.clone())).await);
        assert!(!is("correct horse ", Some(hashed.clone())).await);
        assert!(!is("", Some(hashed)).await);
        assert!(!is("correct horse", None).await);
        assert!(!is("", Some(PasswordHash("no hash".into()))).await);
    }

    #[tokio::test]
    async fn users_of_etcd_keep_their_passwords() {
        let hashed =
            PasswordHash("$2a$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e".into());
        for (password, expected) in [("correct horse", true), ("correct", false), ("", false)] {
            let found = Passwords::default()
                .verify(
                    Source::default(),
                    "ann",
                    password.into(),
                    Some(hashed.clone()),
                )
                .await;
            assert_eq!(found, Ok(expected), "{password:?}");
        }
    }

    #[tokio::test]
    async fn bcrypt_is_used_if_it_distinguishes_the_password() {
        let passwords = Passwords::new(Some(4));
        let long = "x".repeat(73);
        for (password, start) in [
            ("secret", "$2a$04$"),
            (&long, "$argon2id$"),
            ("a\0a", "$argon2id$"),
        ] {
            let hashed = passwords
                .hash(Source::default(), password.into())
                .await
                .unwrap();
            assert!(hashed.0.starts_with(start), "{}", hashed.0);
            assert!(is(password, &hashed));
            assert!(!passwords.is_outdated(password, &hashed));
            assert_eq!(
                Passwords::default().is_outdated(password, &hashed),
                password == "secret"
            );
        }
    }

    /// The thread ends when the queue is empty; the next password starts a new one.
    #[tokio::test]
    async fn a_thread_that_has_ended_is_replaced() {
        let passwords = Passwords::default();
        for _ in 0..2 {
            passwords.hash(Source::default(), "x".into()).await.unwrap();
            while passwords.0.queue.lock().worker.is_some() {
                tokio::task::yield_now().await;
            }
        }
    }
}
