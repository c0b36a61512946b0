//! Leases on a running node: renewals and expiry. What a lease is, and which keys are attached to
//! it, is decided in `kv_core`. Time is that of [`crate::consensus::clock`].
//!
//! | module | contents |
//! | --- | --- |
//! | `renew` | takes the renewals that arrive at a node through their steps, in batches |
//! | `route` | forwards renewals and TTL queries to the leader |
//! | `keeper` | answers those requests on the leader |
//! | `ledger` | the leader's in-memory record of renewals |
//! | `expire` | restarts leases in a new term, and ends those whose time is up |
//! | `checkpoint` | replicates the remaining time of long leases |
//!
//! Grants, revocations and expiries go through the log. Renewals of short leases do not: the leader
//! keeps them in memory, so leases that are kept alive write nothing. The deadline in the
//! replicated state is therefore only a lower bound, and only the leader knows how long a lease has
//! left.
//!
//! # Why no lease ends early
//!
//! A lease must last for its TTL from the moment at which a client sent a renewal that was
//! acknowledged. Before the leader of term *R* records a renewal, it passes a read barrier: a
//! quorum confirms that it still leads, and it applies all that is committed. An expiry is chosen
//! by the leader of some term *E*, and is appended in that term or not at all. It is never
//! forwarded.
//!
//! - *E* < *R*. The expiry is before the first entry of *R*, or is never committed by any later
//!   leader. So the barrier has applied it, and the renewal finds no lease.
//! - *E* > *R*. The leader of *E* was elected after the renewal was sent, or the quorum would not
//!   have confirmed. It chooses nothing before it has applied all earlier terms and then restarted
//!   every lease with its full TTL. It makes no difference whether the leader of *R* died, was
//!   paused or transferred the leadership, or is the same node.
//! - *E* = *R*. Both happen in one process, because a restarted leader needs a new term, and under
//!   the lock of the ledger. If the renewal is first, the lease is not chosen. Otherwise the lease
//!   is marked until its expiry has been applied, also while the outcome of that is unknown, and
//!   renewals of a marked lease go through the log. The order there decides: the state machine
//!   skips a lease whose replicated deadline has not passed, and a renewal after the expiry finds
//!   no lease.
//!
//! Nothing else in the state machine looks at a deadline. A lease that is revoked and granted again
//! under its ID has a new replicated deadline, which protects it from an expiry that was meant for
//! its predecessor.
//!
//! # Long leases
//!
//! With a restart in every term, a lease would never end if leaders changed more often than its
//! TTL. A *long* lease, whose TTL is above an hour, is therefore renewed through the log, which
//! makes its replicated deadline exact. A new leader can leave that deadline as it is, provided
//! that no earlier leader has renewed the lease in memory, as those of earlier releases do.
//!
//! A leader vouches for that by writing the ID of its term into the cluster's configuration, once
//! it has restarted the long leases or has found that it need not. A later leader skips their
//! restart only if the IDs of all terms since then have the tag that earlier releases lack
//! (`format::types::term_id`). A term without a committed entry does not count, because its leader
//! has passed no read barrier, and so has acknowledged no renewal.
//!
//! # Mixed releases
//!
//! Nodes before release 0.1.2 treat the replicated deadline as the real one: they report it to
//! clients, and as leaders they do not tie an expiry to the term in which they chose it. So
//! renewals go through the log until all members are known to run 0.1.2 or later
//! ([`super::releases`]). Renewals in memory and in the log can be mixed freely, because the later
//! deadline counts.

mod checkpoint;
pub(crate) mod expire;
pub(crate) mod keeper;
mod ledger;
pub(crate) mod renew;
pub(crate) mod route;
