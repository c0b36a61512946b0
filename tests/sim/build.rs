//! Exports this program's `getrandom`, and generates a test for each plan in `regressions`.
//!
//! The simulation replaces `getrandom` so that all randomness comes from its seed. A plan is a JSON
//! file with everything that is chosen before a simulated run, such as its faults.

use std::path::Path;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    // The export makes the simulation's `getrandom` replace the C library's even for callers that
    // look it up with `dlsym`. Apple's linker lacks the option.
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
    }

    println!("cargo::rerun-if-changed=regressions");
    let out_dir = env::var_os("OUT_DIR").expect("cargo sets OUT_DIR");
    fs::write(
        Path::new(&out_dir).join("regressions.rs"),
        generate_regression_tests()?,
    )
}

fn generate_regression_tests() -> io::Result<String> {
    let mut tests = Vec::new();
    for entry in fs::read_dir("regressions")? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        if let Some(stem) = file.strip_suffix(".json") {
            let name = stem.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
            tests.push(format!(
                "#[test] fn plan_{name}() {{ replay({file:?}); }}\n"
            ));
        }
    }
    assert!(!tests.is_empty(), "there are no plans in `regressions`");

    tests.sort();
    Ok(tests.concat())
}
