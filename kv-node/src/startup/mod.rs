//! Starts and stops a node (`running`), creates a new cluster after the loss of the quorum
//! (`recover`), and creates a backup from a damaged data directory (`salvage`).
//!
//! May import all other layers. None imports this one.

pub mod recover;
pub(crate) mod running;
pub mod salvage;
