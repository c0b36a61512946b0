//! Leases on a running node: renewals and expiry. What a lease is, and which keys are attached to it, is decided in
//! `kv_core`. Time is that of [`crate::consensus::clock`].
//!
//! A lease never expires earlier than its TTL after the last acknowledged renewal, no matter how often the leader
//! changes or how long there is none. Only a leader that a quorum has just confirmed expires leases.

pub(crate) mod expire;
pub(crate) mod renew;
