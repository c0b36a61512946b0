//! The ID that a leader draws for its term: random bits, and a tag for its release.
//!
//! The tag tells later leaders that this one renewed long leases only through the log (see
//! `cluster::lease`). It has to be durable as soon as the term's first entry is, and the ID is the
//! only part of that entry that releases 0.1.4 and 0.1.5 store and pass on unchanged. Their own IDs
//! are entirely random, so one in 2^24 has the tag by chance.

const TAG_MASK: u64 = 0xff_ffff;
const TAG: u64 = 0x71_7201;

/// A term ID that is never 0, which stands for an unknown one.
pub(crate) fn with_tag(random_bits: u64) -> u64 {
    random_bits & !TAG_MASK | TAG
}

pub(crate) fn has_tag(id: u64) -> bool {
    id & TAG_MASK == TAG
}
