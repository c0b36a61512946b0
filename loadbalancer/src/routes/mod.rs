//! Routes the requests of one port to several services.
//!
//! A service claims a path by announcing it ([`crate::services`]). `claims` decides who gets it,
//! `updater` gives it a pool, and requests look it up in `table`.

mod claims;
mod table;
mod updater;

pub(crate) use self::claims::rejected_claims;
pub(crate) use self::table::{RouteTarget, Routes};
pub(crate) use self::updater::{PoolFactory, RouteUpdater};
