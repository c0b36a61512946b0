//! The warning of a build that is not optimized.

/// What a build that is not optimized says where speed matters. The optimization level of this
/// crate would not tell: releases optimize only what is run often.
pub const BUILD_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this build is not optimized and is several times slower than one from `cargo build --release`",
    )
} else {
    None
};
