//! For the other crates of Quorate. It changes without notice.

use crate::codec::LaterFields;

/// An empty `downgradeInfo`, field 13 of `StatusResponse`.
pub const NO_DOWNGRADE: LaterFields = LaterFields(&[13 << 3 | 2, 0]);
