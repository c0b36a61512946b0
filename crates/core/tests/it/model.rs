//! A reference model: the whole content of the store at every revision.
//!
//! The model is slow but simple, without indexes, sweeps or rollbacks: a transaction works on a
//! copy, which is discarded if the transaction fails.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, Error, KeyValue, LeaseExpire,
    LeaseGrant, LeaseRenew, Op, Outcome, Put, Range, RangeResult, Response, SortOrder, SortTarget,
    Txn,
};

pub(crate) type Snapshot = BTreeMap<Bytes, KeyValue>;

#[derive(Clone)]
pub(crate) struct Model {
    /// The content at each revision, indexed by revision. An empty store is at revision 1, so the
    /// first two are empty.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The compacted revision; -1 before the first compaction, as in etcd.
    pub(crate) compacted: i64,
    pub(crate) clock_ms: u64,
    /// By lease ID: the TTL in seconds, and the expiry on the cluster clock in milliseconds.
    pub(crate) leases: BTreeMap<i64, (i64, u64)>,
}

/// Whether `key` is in the range of a request.
pub(crate) fn range_contains(first: &[u8], end: &[u8], key: &[u8]) -> bool {
    if end.is_empty() {
        key == first
    } else {
        key >= first && (end == b"\0" || key < end)
    }
}

/// A running transaction: a copy of the content, and whether anything was written.
#[derive(Clone)]
struct PendingTxn {
    content: Snapshot,
    next_revision: i64,
    has_writes: bool,
}

impl PendingTxn {
    /// The revision that the next operation sees as the current one.
    fn visible_revision(&self) -> i64 {
        if self.has_writes {
            self.next_revision
        } else {
            self.next_revision - 1
        }
    }
}

/// The operations that one pass over a transaction checks.
#[derive(Clone, Copy, PartialEq)]
enum CheckPass {
    Puts,
    Reads,
}

impl Model {
    pub(crate) fn new() -> Model {
        Model {
            snapshots: vec![Snapshot::new(); 2],
            compacted: -1,
            clock_ms: 0,
            leases: BTreeMap::new(),
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.snapshots.len() as i64 - 1
    }

    pub(crate) fn current(&self) -> &Snapshot {
        self.snapshots
            .last()
            .expect("there is always a first revision")
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        let mut pending = PendingTxn {
            content: self.current().clone(),
            next_revision: self.revision() + 1,
            has_writes: false,
        };

        let result = match command {
            Command::Compact(compact) => match compact.revision {
                revision if revision <= self.compacted => Err(Error::Compacted),
                revision if revision > self.revision() => Err(Error::FutureRevision),
                revision => {
                    self.compacted = revision;
                    Ok(Response::Compact)
                }
            },
            Command::Put(put) if !self.has_valid_lease(put) => Err(Error::LeaseNotFound),
            Command::Put(put) => self.put(&mut pending, put),
            Command::DeleteRange(delete) => Ok(self.delete(&mut pending, delete)),
            Command::Txn(txn) => self
                .check_txn(txn, CheckPass::Puts)
                .and_then(|()| self.check_txn(txn, CheckPass::Reads))
                .and_then(|()| self.execute_txn(&mut pending, txn)),
            // `As` wraps a command with its caller.
            Command::Auth(_) | Command::As { .. } => {
                unreachable!("not part of this model, see auth.rs")
            }
            Command::LeaseGrant(grant) => self.grant_lease(grant),
            Command::LeaseRevoke(revoke) => self
                .delete_lease(revoke.id)
                .map(|()| Response::LeaseRevoke)
                .ok_or(Error::LeaseNotFound),
            Command::LeaseRenew(renew) => Ok(self.renew_leases(renew)),
            Command::LeaseExpire(expire) => Ok(self.expire_leases(expire)),
            Command::Alarm(_) | Command::Standby(_) => {
                unreachable!("these have tests of their own")
            }
        };

        if result.is_ok() && pending.has_writes {
            self.snapshots.push(pending.content);
        }
        Outcome {
            revision: self.revision(),
            result,
        }
    }

    fn grant_lease(&mut self, grant: &LeaseGrant) -> Result<Response, Error> {
        let id = grant.id;
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }

        // etcd's minimum TTL is 2 s.
        let ttl_s = grant.ttl_s.max(2);
        let expiry_ms = self.advance_clock(grant.now_ms) + ttl_s as u64 * 1000;
        self.leases.insert(id, (ttl_s, expiry_ms));
        Ok(Response::LeaseGrant { id, ttl_s })
    }

    fn renew_leases(&mut self, renew: &LeaseRenew) -> Response {
        let now_ms = self.advance_clock(renew.now_ms);

        let mut ttls_s = Vec::new();
        for id in &renew.ids {
            match self.leases.get_mut(id) {
                Some((ttl_s, expiry_ms)) => {
                    *expiry_ms = now_ms + *ttl_s as u64 * 1000;
                    ttls_s.push(*ttl_s);
                }
                // A TTL of 0 reports that the lease does not exist.
                None => ttls_s.push(0),
            }
        }
        Response::LeaseRenew { ttls_s }
    }

    fn expire_leases(&mut self, expire: &LeaseExpire) -> Response {
        let now_ms = self.advance_clock(expire.now_ms);

        let mut expired = Vec::new();
        for &id in &expire.ids {
            if self
                .leases
                .get(&id)
                .is_some_and(|(_, expiry_ms)| *expiry_ms <= now_ms)
            {
                self.delete_lease(id);
                expired.push(id);
            }
        }
        Response::LeaseExpire { expired }
    }

    fn advance_clock(&mut self, now_ms: u64) -> u64 {
        self.clock_ms = self.clock_ms.max(now_ms);
        self.clock_ms
    }

    pub(crate) fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        let kvs = self.current().values().filter(|kv| kv.lease == id);
        kvs.map(|kv| kv.key.clone()).collect()
    }

    /// Deletes a lease, and adds a revision without its keys if it had any. `None` if the lease
    /// does not exist.
    fn delete_lease(&mut self, id: i64) -> Option<()> {
        self.leases.remove(&id)?;
        let mut content = self.current().clone();
        content.retain(|_, kv| kv.lease != id);
        if content.len() < self.current().len() {
            self.snapshots.push(content);
        }
        Some(())
    }

    fn has_valid_lease(&self, put: &Put) -> bool {
        put.lease == 0 || self.leases.contains_key(&put.lease)
    }

    fn put(&self, pending: &mut PendingTxn, put: &Put) -> Result<Response, Error> {
        let previous = pending.content.get(&put.key).cloned();
        if (put.ignore_value || put.ignore_lease) && previous.is_none() {
            return Err(Error::KeyNotFound);
        }

        // A new key starts from version 0, and is created at this revision.
        let old = previous.clone().unwrap_or(KeyValue {
            create_revision: pending.next_revision,
            ..KeyValue::default()
        });
        let kv = KeyValue {
            key: put.key.clone(),
            value: if put.ignore_value {
                old.value
            } else {
                put.value.clone()
            },
            create_revision: old.create_revision,
            mod_revision: pending.next_revision,
            version: old.version + 1,
            lease: if put.ignore_lease {
                old.lease
            } else {
                put.lease
            },
        };
        pending.content.insert(put.key.clone(), kv);
        pending.has_writes = true;

        Ok(Response::Put {
            prev_kv: if put.prev_kv { previous } else { None },
        })
    }

    fn delete(&self, pending: &mut PendingTxn, delete: &DeleteRange) -> Response {
        let (removed, remaining): (Snapshot, Snapshot) = pending
            .content
            .clone()
            .into_iter()
            .partition(|(key, _)| range_contains(&delete.key, &delete.range_end, key));
        pending.content = remaining;
        pending.has_writes |= !removed.is_empty();

        let deleted = removed.len() as i64;
        Response::DeleteRange {
            deleted,
            prev_kvs: if delete.prev_kv {
                removed.into_values().collect()
            } else {
                vec![]
            },
        }
    }

    /// Returns whether all comparisons hold, and the operations to run.
    fn choose_branch<'a>(&self, txn: &'a Txn) -> (bool, &'a [Op]) {
        if txn
            .compare
            .iter()
            .all(|compare| self.evaluate_compare(compare))
        {
            (true, &txn.success)
        } else {
            (false, &txn.failure)
        }
    }

    /// Checks a transaction before it writes: all puts of the branches taken, then all their reads.
    fn check_txn(&self, txn: &Txn, pass: CheckPass) -> Result<(), Error> {
        let (_, ops) = self.choose_branch(txn);
        for op in ops {
            match op {
                Op::Txn(inner) => self.check_txn(inner, pass)?,
                Op::Put(put) if pass == CheckPass::Puts => {
                    if (put.ignore_value || put.ignore_lease)
                        && !self.current().contains_key(&put.key)
                    {
                        return Err(Error::KeyNotFound);
                    }
                    if !self.has_valid_lease(put) {
                        return Err(Error::LeaseNotFound);
                    }
                }
                Op::Range(range)
                    if pass == CheckPass::Reads && range.revision > self.revision() =>
                {
                    return Err(Error::FutureRevision);
                }
                Op::Range(range)
                    if pass == CheckPass::Reads
                        && range.revision != 0
                        && range.revision < self.compacted =>
                {
                    return Err(Error::Compacted);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn execute_txn(&self, pending: &mut PendingTxn, txn: &Txn) -> Result<Response, Error> {
        let (succeeded, ops) = self.choose_branch(txn);
        let mut responses = Vec::new();
        for op in ops {
            let response = match op {
                Op::Range(range) => {
                    let content = if range.revision <= 0 {
                        &pending.content
                    } else {
                        &self.snapshots[range.revision as usize]
                    };
                    Response::Range(read_range(content, range))
                }
                Op::Put(put) => self.put(pending, put)?,
                Op::DeleteRange(delete) => self.delete(pending, delete),
                Op::Txn(inner) => self.execute_txn(pending, inner)?,
            };
            // As in etcd, the header of a nested transaction has no revision.
            let revision = if matches!(op, Op::Txn(_)) {
                0
            } else {
                pending.visible_revision()
            };
            responses.push((revision, response));
        }

        Ok(Response::Txn {
            succeeded,
            responses,
        })
    }

    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let satisfies = |kv: &KeyValue| {
            let ordering = match &compare.target {
                CompareTarget::Version(attribute) => kv.version.cmp(attribute),
                CompareTarget::Create(attribute) => kv.create_revision.cmp(attribute),
                CompareTarget::Mod(attribute) => kv.mod_revision.cmp(attribute),
                CompareTarget::Value(attribute) => kv.value.cmp(attribute),
                CompareTarget::Lease(attribute) => kv.lease.cmp(attribute),
            };
            match compare.result {
                CompareResult::Equal => ordering.is_eq(),
                CompareResult::NotEqual => ordering.is_ne(),
                CompareResult::Greater => ordering.is_gt(),
                CompareResult::Less => ordering.is_lt(),
            }
        };

        let kvs: Vec<_> = self
            .current()
            .values()
            .filter(|kv| range_contains(&compare.key, &compare.range_end, &kv.key))
            .collect();
        // An empty range counts as one missing key, whose numeric attributes are 0. It has no
        // value, so comparing the value always fails.
        if kvs.is_empty() {
            return !matches!(compare.target, CompareTarget::Value(_))
                && satisfies(&KeyValue::default());
        }
        kvs.into_iter().all(satisfies)
    }

    /// A read outside a transaction. Returns the revision for the header, and the result.
    pub(crate) fn read(&self, range: &Range) -> Result<(i64, RangeResult), Error> {
        if range.revision > self.revision() {
            return Err(Error::FutureRevision);
        }

        let at = if range.revision <= 0 {
            self.revision()
        } else {
            range.revision
        };
        if at < self.compacted {
            return Err(Error::Compacted);
        }

        Ok((
            self.revision(),
            read_range(&self.snapshots[at as usize], range),
        ))
    }
}

fn read_range(content: &Snapshot, range: &Range) -> RangeResult {
    let mut kvs: Vec<KeyValue> = content
        .values()
        .filter(|kv| range_contains(&range.key, &range.range_end, &kv.key))
        .cloned()
        .collect();
    let count = kvs.len() as i64;

    let limit = if range.limit > 0 {
        range.limit as usize
    } else {
        usize::MAX
    };
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if range.count_only {
        kvs.clear();
    }
    // Without a sort order or a filter, etcd applies the limit before it sorts. It keeps one extra
    // key to tell whether there are more.
    let has_filter = filters.iter().any(|bound| *bound != 0);
    if range.sort_order == SortOrder::None && !has_filter {
        kvs.truncate(limit.saturating_add(1));
    }

    kvs.retain(|kv| range.min_mod_revision == 0 || kv.mod_revision >= range.min_mod_revision);
    kvs.retain(|kv| range.max_mod_revision == 0 || kv.mod_revision <= range.max_mod_revision);
    kvs.retain(|kv| {
        range.min_create_revision == 0 || kv.create_revision >= range.min_create_revision
    });
    kvs.retain(|kv| {
        range.max_create_revision == 0 || kv.create_revision <= range.max_create_revision
    });

    kvs.sort_by(|a, b| {
        let ordering = match range.sort_target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if range.sort_order == SortOrder::Descend {
            ordering.reverse()
        } else {
            ordering
        }
    });

    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResult { kvs, more, count }
}
