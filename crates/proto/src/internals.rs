//! Internal API for the other crates of Quorate. It can change in any release.

use crate::codec::LaterFields;

/// An empty `downgradeInfo`, field 13 of `StatusResponse`.
pub const NO_DOWNGRADE: LaterFields = LaterFields(&[13 << 3 | 2, 0]);
