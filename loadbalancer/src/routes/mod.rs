//! Routes the requests of one port to several services.
//!
//! A service claims a path by announcing it ([`crate::services`]). `claims` decides who gets it,
//! `keeper` gives it a pool, and requests look it up in `table`.

mod claims;
mod keeper;
mod table;

pub(crate) use self::claims::refused;
pub(crate) use self::keeper::{Keeper, Open};
pub(crate) use self::table::{Routes, Target};
