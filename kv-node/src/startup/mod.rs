//! Puts a node together and stops it (`running`), or makes a new cluster from what is left of one (`recover`).
//!
//! May import all other layers. None imports this one.

pub mod recover;
pub(crate) mod running;
