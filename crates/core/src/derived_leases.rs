//! Creates the lease of a put with a TTL, in the same step as the put.
//!
//! The put carries a *TTL request* in place of a lease ID: a number from a reserved negative range.
//! That needs no new field in etcd's messages or in the log. A server that does not derive leases
//! finds no such lease and rejects the put, so its client knows that it has to grant one first.
//!
//! The lease is created only when the write commits. From then on it is an ordinary lease, which
//! clients can inspect, renew and revoke.

use std::collections::BTreeMap;

use crate::implicit_lease::{DISTINCT_SERIALS, derived_lease_id, derived_ttl_s};
use crate::lease_grants::Grantor;
use crate::lease_table::LeaseTable;
use crate::{Command, Effects, Error, LeaseTerm, Op, Put, Revision};

/// The request for a TTL of 0 s: "TTL" in ASCII, above the bits of the TTL, and negated. The client
/// library has the same number.
const TTL_REQUEST_BASE: i64 = -(0x54_54_4c << 36);

/// The lease ID with which a put requests this TTL. `None` if no lease can have it.
pub fn ttl_request(ttl_s: i64) -> Option<i64> {
    (ttl_s <= LeaseTerm::TTL_S_MAX).then(|| TTL_REQUEST_BASE + ttl_s.max(0))
}

/// The TTL that a put requests, if any.
pub(crate) fn requested_ttl_s(put: &Put) -> Option<i64> {
    let ttl_s = put.lease.checked_sub(TTL_REQUEST_BASE)?;
    (0..=LeaseTerm::TTL_S_MAX).contains(&ttl_s).then_some(ttl_s)
}

/// Whether a put of the command requests a TTL, in any branch.
pub fn requests_ttl(command: &Command) -> bool {
    match command.bare() {
        Command::Put(put) => requested_ttl_s(put).is_some(),
        Command::Txn(txn) => txn.success.iter().chain(&txn.failure).any(op_requests_ttl),
        _ => false,
    }
}

fn op_requests_ttl(op: &Op) -> bool {
    match op {
        Op::Put(put) => requested_ttl_s(put).is_some(),
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(op_requests_ttl),
        Op::Range(_) | Op::DeleteRange(_) => false,
    }
}

/// Raises the TTLs that a command without a caller requests to at least `ttl_s_min`.
pub fn raise_requested_ttls(command: &mut Command, ttl_s_min: i64) {
    match command {
        Command::Put(put) => raise_in_put(put, ttl_s_min),
        Command::Txn(txn) => raise_in_branches([&mut txn.success, &mut txn.failure], ttl_s_min),
        _ => {}
    }
}

fn raise_in_branches(branches: [&mut Vec<Op>; 2], ttl_s_min: i64) {
    for op in branches.into_iter().flatten() {
        match op {
            Op::Put(put) => raise_in_put(put, ttl_s_min),
            Op::Txn(txn) => raise_in_branches([&mut txn.success, &mut txn.failure], ttl_s_min),
            Op::Range(_) | Op::DeleteRange(_) => {}
        }
    }
}

fn raise_in_put(put: &mut Put, ttl_s_min: i64) {
    let raised = requested_ttl_s(put).and_then(|ttl_s| ttl_request(ttl_s.max(ttl_s_min)));
    put.lease = raised.unwrap_or(put.lease);
}

/// The leases that one write is going to create.
pub(crate) struct DerivedLeases {
    /// The time of the write on the cluster clock.
    clock_ms: u64,
    grantor: Grantor,
    ttls_s_by_id: BTreeMap<i64, i64>,
}

impl DerivedLeases {
    pub(crate) fn new(clock_ms: u64, grantor: Grantor) -> DerivedLeases {
        DerivedLeases {
            clock_ms,
            grantor,
            ttls_s_by_id: BTreeMap::new(),
        }
    }

    /// The lease of the put at `at`: an unused ID if it requests a TTL, and otherwise its own.
    ///
    /// The serial number follows the revision. So a key's next lease has another ID, and a client
    /// that has lost the key does not renew or revoke it for its next holder.
    pub(crate) fn choose_lease(
        &mut self,
        leases: &LeaseTable,
        put: &Put,
        at: Revision,
    ) -> Result<i64, Error> {
        let Some(ttl_s) = requested_ttl_s(put) else {
            return Ok(put.lease);
        };
        let ttl_s = ttl_s.max(LeaseTerm::TTL_S_MIN);

        let first_serial = at.main.wrapping_add(at.sub);
        let id = (0..DISTINCT_SERIALS)
            .map(|attempt| derived_lease_id(&put.key, ttl_s, first_serial.wrapping_add(attempt)))
            .filter(|id| !leases.exists(*id) && !self.ttls_s_by_id.contains_key(id))
            // By chance, an ID can also be that of a pregranted lease.
            .find(|id| derived_ttl_s(*id, &put.key).is_some())
            .ok_or(Error::LeaseExists)?;
        self.ttls_s_by_id.insert(id, ttl_s);
        Ok(id)
    }

    /// Creates the leases, once the write can no longer fail.
    pub(crate) fn grant(self, leases: &mut LeaseTable, effects: &mut Effects) {
        leases.advance_clock(self.clock_ms, effects);
        for (id, ttl_s) in self.ttls_s_by_id {
            leases.grant_derived(id, ttl_s, &self.grantor, effects);
        }
    }
}
