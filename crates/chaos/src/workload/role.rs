//! How the demo's checker marks its writes and leases, so that they can be distinguished from
//! those of the visitor.
//!
//! The *checker* is a workload that runs inside `quorate demo` and verifies the cluster's
//! guarantees. The *visitor* is the person who uses the demo at the same time.

use kv_client::Client;
use kv_client::internals::set_forwarded_for;
use rand::RngExt as _;
use rand::rngs::StdRng;

/// The author of the checker's writes in the store's history. The visitor's come from 127.0.0.1.
pub(crate) const CHECKER_ADDRESS: &str = "127.0.0.99";
/// The upper half of the IDs of the checker's leases. It must match kv-node/console/checker.js.
const CHECKER_LEASE_TAG: i64 = 0x7e57_c0de;

/// The purpose of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkloadRole {
    /// Part of `quorate chaos`, where no other client changes the workload's keys and leases.
    ChaosRun,
    /// The demo's checker, whose keys and leases the visitor may change.
    DemoChecker,
}

impl WorkloadRole {
    /// Makes the demo checker's writes appear to come from [`CHECKER_ADDRESS`].
    pub(super) fn tag_client(self, client: &Client) {
        if self == WorkloadRole::DemoChecker {
            set_forwarded_for(client, CHECKER_ADDRESS);
        }
    }

    /// The ID for a new lease.
    pub(super) fn new_lease_id(self, rng: &mut StdRng) -> i64 {
        match self {
            WorkloadRole::ChaosRun => rng.random_range(1..i64::MAX),
            WorkloadRole::DemoChecker => (CHECKER_LEASE_TAG << 32) | i64::from(rng.random::<u32>()),
        }
    }
}
