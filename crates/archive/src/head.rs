//! The head of a timeline: its newest segment.

use crate::Header;

/// The newest segment of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Head {
    /// The timeline.
    pub timeline: u32,
    /// The header of the newest segment.
    pub header: Header,
    pub(crate) hash: String,
}
