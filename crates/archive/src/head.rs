//! Where a timeline ends.

use crate::Header;

/// The newest segment of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Head {
    /// The timeline.
    pub timeline: u32,
    /// Its header.
    pub header: Header,
    pub(crate) hash: String,
}
