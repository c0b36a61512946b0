//! Who has granted the leases, and which leases have been replaced. Each put with a TTL gets an
//! implicit lease, which the next write of the key ends. Log entries that release 0.1.5 can read do
//! not do that, so there the next such put leaves the lease without keys, as *replaced*.
//!
//! A member learns both from the commands that it applies, and stores neither. After a restart or a
//! snapshot it knows less than the others, so no outcome of a command may depend on this module.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use crate::author_name::truncate_name;
use crate::{Auth, Caller, Command};

/// Maximum number of grantors that are told apart. The leases of further ones count as unknown.
pub const GRANTORS_MAX: usize = 4096;

/// A host can use any address in its /64 network, so the network identifies an IPv6 client.
const IPV6_NETWORK_MASK: Ipv6Addr = Ipv6Addr::from_bits(u128::MAX << 64);

/// The client that has granted a lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grantor {
    /// An authenticated user.
    User(Arc<str>),
    /// The address of any other client.
    Address(IpAddr),
    /// This member has not seen the grant, or the grant names no client.
    Unknown,
}

impl Grantor {
    /// The grantor for a caller. `address` is the client's IP address, optionally followed by a
    /// space and that of a proxy, and by the mark of a rewrite.
    pub fn new(auth: &Auth, caller: &Caller, address: &str) -> Grantor {
        match caller {
            // Without authentication, the name may be that of a balancer's certificate.
            Caller::User { name, .. } if auth.is_enabled() => {
                Grantor::User(truncate_name(name).as_str().into())
            }
            _ => Grantor::from_address(address.split([' ', ';']).next().unwrap_or_default()),
        }
    }

    /// Whether `text` is the name or the address of this grantor.
    pub fn matches(&self, text: &str) -> bool {
        match self {
            Grantor::User(name) => **name == *text,
            Grantor::Address(_) => *self == Grantor::from_address(text),
            Grantor::Unknown => false,
        }
    }

    pub(crate) fn from_command(auth: &Auth, command: &Command) -> Grantor {
        let (caller, _inner_command) = command.split();
        let address = command.origin().map_or("", |origin| origin.address);
        Grantor::new(auth, caller, address)
    }

    fn from_address(text: &str) -> Grantor {
        match text.parse().map(|address: IpAddr| address.to_canonical()) {
            Ok(IpAddr::V6(address)) => Grantor::Address(IpAddr::V6(address & IPV6_NETWORK_MASK)),
            Ok(address) => Grantor::Address(address),
            Err(_) => Grantor::Unknown,
        }
    }
}

/// Numbers of live leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseCounts {
    /// All leases.
    pub count: u64,
    /// Those that have no keys.
    pub without_keys: u64,
    /// Those without keys that have been replaced, and that the leader is to revoke.
    pub replaced: u64,
}

/// The numbers of leases by grantor, and the replaced leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseGrants {
    total: LeaseCounts,
    /// Leases share these allocations. An entry is removed with its last lease.
    by_grantor: BTreeMap<Arc<Grantor>, LeaseCounts>,
    replaced: BTreeSet<i64>,
    by_writes: WriteCounts,
}

/// How many implicit leases writes have created and ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounts {
    /// The derived leases.
    pub granted: u64,
    /// The leases from which a write has taken the key.
    pub ended: u64,
}

/// Always equal, because none of this is replicated, and comparing two `State`s must ignore it.
impl PartialEq for LeaseGrants {
    fn eq(&self, _: &LeaseGrants) -> bool {
        true
    }
}

impl Eq for LeaseGrants {}

impl LeaseGrants {
    /// The leases of all grantors.
    pub fn total(&self) -> LeaseCounts {
        self.total
    }

    /// The leases of each grantor.
    pub fn by_grantor(&self) -> impl Iterator<Item = (&Grantor, LeaseCounts)> {
        self.by_grantor
            .iter()
            .map(|(grantor, counts)| (&**grantor, *counts))
    }

    /// The counts to which this grantor's next lease would be added.
    pub fn counts_for(&self, grantor: &Grantor) -> LeaseCounts {
        let counts = self.by_grantor.get(self.counted_grantor(grantor));
        counts.copied().unwrap_or_default()
    }

    /// The IDs of the replaced leases.
    pub fn replaced(&self) -> impl Iterator<Item = i64> {
        self.replaced.iter().copied()
    }

    /// What writes have done to leases since this state was loaded.
    pub fn by_writes(&self) -> WriteCounts {
        self.by_writes
    }

    pub(crate) fn record_grant_by_write(&mut self) {
        self.by_writes.granted += 1;
    }

    pub(crate) fn record_end_by_write(&mut self) {
        self.by_writes.ended += 1;
    }

    /// Counts a new lease. Returns the grantor to pass to the other methods.
    pub(crate) fn record_grant(&mut self, grantor: &Grantor) -> Arc<Grantor> {
        let grantor = Arc::new(self.counted_grantor(grantor).clone());
        let entry = self.by_grantor.entry(grantor);
        // If the grantor is already counted, this is the existing allocation.
        let shared_grantor = entry.key().clone();

        for counts in [entry.or_default(), &mut self.total] {
            counts.count += 1;
            counts.without_keys += 1;
        }
        shared_grantor
    }

    /// Forgets a lease, which has no keys.
    pub(crate) fn record_removal(&mut self, id: i64, grantor: &Grantor) {
        let was_replaced = self.replaced.remove(&id);
        for counts in self.counts_mut(grantor) {
            counts.count -= 1;
            counts.without_keys -= 1;
            counts.replaced -= u64::from(was_replaced);
        }

        if self.counts_for(grantor).count == 0 {
            self.by_grantor.remove(grantor);
        }
    }

    /// Notes that a lease without keys has received one. It then no longer counts as replaced.
    pub(crate) fn record_first_key(&mut self, id: i64, grantor: &Grantor) {
        let was_replaced = self.replaced.remove(&id);
        for counts in self.counts_mut(grantor) {
            counts.without_keys -= 1;
            counts.replaced -= u64::from(was_replaced);
        }
    }

    /// Notes that a lease has lost its last key.
    pub(crate) fn record_last_key_removal(
        &mut self,
        id: i64,
        grantor: &Grantor,
        is_replaced: bool,
    ) {
        if is_replaced {
            self.replaced.insert(id);
        }
        for counts in self.counts_mut(grantor) {
            counts.without_keys += 1;
            counts.replaced += u64::from(is_replaced);
        }
    }

    /// The grantor under which a lease is counted: `Unknown` if this one is new and `GRANTORS_MAX`
    /// is reached.
    fn counted_grantor<'a>(&self, grantor: &'a Grantor) -> &'a Grantor {
        if self.by_grantor.len() < GRANTORS_MAX || self.by_grantor.contains_key(grantor) {
            grantor
        } else {
            &Grantor::Unknown
        }
    }

    /// The grantor's counts and the total, which always change together.
    fn counts_mut(&mut self, grantor: &Grantor) -> [&mut LeaseCounts; 2] {
        let counts = self.by_grantor.get_mut(grantor);
        [
            counts.expect("the grantor of a lease is counted"),
            &mut self.total,
        ]
    }
}
