//! The warning of a build that is not optimized.

/// The warning that a debug build prints where speed matters; `None` in a release build. This
/// tests `debug_assertions` rather than the optimization level, which can differ between the crates
/// of a release build.
pub const BUILD_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this build is not optimized and is several times slower than one from `cargo build --release`",
    )
} else {
    None
};
