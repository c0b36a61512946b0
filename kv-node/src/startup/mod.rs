//! Puts a node together and stops it (`running`), makes a new cluster from what is left of one
//! (`recover`), or a backup from what is left of a data directory (`salvage`).
//!
//! May import all other layers. None imports this one.

pub mod recover;
pub(crate) mod running;
pub(crate) mod salvage;
