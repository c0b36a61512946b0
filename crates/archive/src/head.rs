//! The head of a timeline: its newest segment.

use crate::Header;

/// The newest segment of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Head {
    /// The number of the timeline.
    pub timeline: u32,
    /// The header of the newest segment.
    pub header: Header,
    /// The hash of the newest segment, by which later segments and backups refer to it.
    pub(crate) hash: String,
}
