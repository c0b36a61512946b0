//! This script exists only so that the package's build dependencies count: cargo ignores those of a
//! package without a build script.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
