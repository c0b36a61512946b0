//! Lets `cargo test -p PACKAGE` reuse the dependencies that the demo or `cargo test --workspace`
//! has compiled.
//!
//! Cargo enables only those features of a dependency that the selected packages need, and compiles
//! it again for each combination. This crate needs all features that the workspace uses. It is only
//! a dev-dependency, so it does not affect releases.
