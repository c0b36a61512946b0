//! The background load: clients that write to every cluster that accepts writes.
//!
//! A site is one simulated cluster, a primary or a standby. The ledger records the acknowledged
//! writes that must survive.

use bytes::Bytes;
use kv_core::{AuthCommand, Command, Compact, DeleteRange, LeaseGrant, Op, Put, Role, Txn};

use super::{World, ledger::TrackedWrite, site::Site};

/// The size of the transactions of `fill_prefix`.
const PUTS_PER_TRANSACTION: usize = 8;
/// The combined size of each key and value that `fill_prefix` writes, without the prefix.
const KEY_AND_VALUE_BYTES: usize = 1000;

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
            let pause_ms = if self.has_metadata_churn.get() {
                5..60
            } else {
                100..1_100
            };
            self.sleep_random_ms(pause_ms).await;
            self.send_random_write(site).await;
        }
    }

    async fn send_random_write(&self, site: &Site) {
        if !site.has_background_load.get() || !site.is_accepting_writes() {
            return;
        }

        let number = self.next_operation_number();
        let hot_key = format!("hot/{}", self.random_in(0..4));
        // The smaller range selects mostly the first two arms below: leases and roles.
        let choices = if self.has_metadata_churn.get() {
            0..22
        } else {
            0..100
        };
        let (command, tracked) = match self.random_in(choices) {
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
            // The `hot/` keys are overwritten and deleted, so the ledger does not track them.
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
    fn next_operation_number(&self) -> u64 {
        self.operation_count.set(self.operation_count.get() + 1);
        self.operation_count.get()
    }

    /// Executes a command, and adds `tracked` to the ledger. Returns the revision, or `None` if the
    /// command was not acknowledged.
    async fn execute_and_record(
        &self,
        site: &Site,
        command: Command,
        tracked: Option<TrackedWrite>,
    ) -> Option<i64> {
        // If the site is wiped while the command runs, the write is lost with its data.
        let wipe_count_before = site.wipe_count.get();
        let revision = site.execute(command).await?.revision;
        let mut ledger = self.ledger.borrow_mut();
        ledger.highest_revision = ledger.highest_revision.max(revision);
        if let Some(tracked) = tracked
            && !site.is_write_loss_expected.get()
            && site.wipe_count.get() == wipe_count_before
        {
            ledger.add(revision, tracked);
        }
        Some(revision)
    }

    /// Writes a new key. Returns its revision, if that was acknowledged.
    pub(super) async fn write_key(&self, site: &Site) -> Option<i64> {
        let key = Bytes::from(format!("key/{}", self.next_operation_number()));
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

    /// Writes keys under a prefix, with random values that do not compress. After the prefix, each
    /// key has `key_bytes` digits.
    pub(super) async fn fill_prefix(&self, prefix: &str, transactions: u64, key_bytes: usize) {
        for _ in 0..transactions {
            let puts = (0..PUTS_PER_TRANSACTION).map(|_| {
                let key = format!("{prefix}{:0key_bytes$}", self.next_operation_number());
                let value: Vec<u8> = (key_bytes..KEY_AND_VALUE_BYTES)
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
