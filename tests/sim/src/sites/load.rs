//! Clients that write to every cluster that lets them.
//!
//! A site is one simulated cluster, a primary or a standby. The ledger records the acknowledged
//! writes that must survive. While the world `is_busy`, leases and roles change in quick
//! succession.

use bytes::Bytes;
use kv_core::{
    AuthCommand, Command, Compact, DeleteRange, LeaseGrant, Op, Put, Txn, internals::Role,
};

use super::{World, ledger::TrackedWrite, site::Site};

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
    Put {
        key: key.into(),
        value: value.into(),
        ..Put::default()
    }
}

impl World {
    pub(super) async fn run_load(&self) {
        futures::future::join_all(self.sites.iter().map(|site| self.keep_writing(site))).await;
    }

    async fn keep_writing(&self, site: &Site) {
        loop {
            let pause_ms = if self.is_busy.get() {
                5..60
            } else {
                100..1_100
            };
            self.sleep_random_ms(pause_ms).await;
            self.send_random_write(site).await;
        }
    }

    async fn send_random_write(&self, site: &Site) {
        if !site.has_clients.get() || !site.is_accepting_writes() {
            return;
        }

        let number = self.next_number();
        let hot_key = format!("hot/{}", self.random_in(0..4));
        // The smaller range of a busy world gives mostly leases and roles, and a few new keys. The
        // `hot/` keys are overwritten and deleted, so the ledger does not track them.
        let (command, tracked) =
            match self.random_in(if self.is_busy.get() { 0..22 } else { 0..100 }) {
                ..10 => {
                    let id = number.cast_signed();
                    (
                        Command::LeaseGrant(LeaseGrant {
                            id,
                            // The lease must outlast the run.
                            ttl_s: 1_000_000,
                            now_ms: 0,
                        }),
                        Some(TrackedWrite::Lease(id)),
                    )
                }
                10..20 => {
                    let name = format!("role-{number}");
                    (
                        Command::Auth(AuthCommand::RoleAdd { name: name.clone() }),
                        Some(TrackedWrite::Role(name)),
                    )
                }
                20..70 => {
                    self.write_key(site).await;
                    return;
                }
                70..88 => (Command::Put(put(hot_key, number.to_string())), None),
                88..96 => (
                    Command::DeleteRange(DeleteRange {
                        key: hot_key.into(),
                        ..DeleteRange::default()
                    }),
                    None,
                ),
                _ if self.may_compact.get() && site.role().await == Some(Role::Primary) => {
                    return self.compact(site).await;
                }
                _ => return,
            };

        self.execute_and_record(site, command, tracked).await;
    }

    /// Counts an operation, and returns a number that no other key, lease or role has.
    fn next_number(&self) -> u64 {
        self.operations.set(self.operations.get() + 1);
        self.operations.get()
    }

    /// Executes a command, and adds `tracked` to the ledger. Returns the revision, or `None` if the
    /// command was not acknowledged.
    async fn execute_and_record(
        &self,
        site: &Site,
        command: Command,
        tracked: Option<TrackedWrite>,
    ) -> Option<i64> {
        // The generation counts how often the site's data were replaced. The writes of an abandoned
        // site are expected to be lost.
        let generation = site.generation.get();
        let revision = site.execute(command).await?.revision;
        if let Some(tracked) = tracked
            && !site.is_abandoned.get()
            && site.generation.get() == generation
        {
            self.ledger.borrow_mut().add(revision, tracked);
        }
        Some(revision)
    }

    /// Writes a new key. Returns its revision, if that was acknowledged.
    pub(super) async fn write_key(&self, site: &Site) -> Option<i64> {
        let key = Bytes::from(format!("key/{}", self.next_number()));
        self.execute_and_record(
            site,
            Command::Put(put(key.clone(), "v")),
            Some(TrackedWrite::Key(key)),
        )
        .await
    }

    /// Compacts at the site's current revision, or up to two revisions before it.
    pub(super) async fn compact(&self, site: &Site) {
        if let Some(node) = site.leader() {
            let revision = node.store().revision() - self.random_in(0..3).cast_signed();
            site.execute(Command::Compact(Compact { revision })).await;
        }
    }

    /// Writes keys with a prefix and values that do not compress. Each transaction has 8 keys, and
    /// a key of `key_bytes` digits takes 1000 bytes together with its value.
    pub(super) async fn fill_prefix(&self, prefix: &str, transactions: u64, key_bytes: usize) {
        for _ in 0..transactions {
            let puts = (0..8).map(|_| {
                let key = format!("{prefix}{:0key_bytes$}", self.next_number());
                let value: Vec<u8> = (key_bytes..1000)
                    .map(|_| self.random_in(0..256) as u8)
                    .collect();
                Op::Put(put(key, value))
            });
            let txn = Txn {
                success: puts.collect(),
                ..Txn::default()
            };
            self.primary().execute(Command::Txn(txn)).await;
        }
    }

    pub(super) async fn delete_prefix(&self, prefix: &'static str) {
        let range_end = kv_core::prefix_end(prefix.as_bytes());
        let delete = DeleteRange {
            key: prefix.into(),
            range_end,
            prev_kv: false,
        };
        self.primary().execute(Command::DeleteRange(delete)).await;
    }
}
