//! Reports the tests that cannot run on this machine.
//!
//! Rust's test runners count a test that returns early as passed. So a test may only do that after
//! [`Need::is_met`] has returned false, which reports the test as skipped or failed.

use std::{
    env,
    fs::File,
    io::{self, Write},
    path::PathBuf,
    thread,
};

/// The variable in which `scripts/test` names its list of skipped tests. A line has the fields of
/// the [`Need`] and the name of the test, separated by tabs.
const SKIP_LIST_VARIABLE: &str = "SKIPPED_TESTS";

/// Something that a test needs, and that not every machine has.
#[derive(Debug, Clone, Copy)]
pub struct Need {
    /// What it is, such as `Docker`.
    pub what: &'static str,
    /// What to do to get it, such as `install docker.io`.
    pub how_to_get: &'static str,
}

impl Need {
    /// Returns `is_present`. If that is false, the calling test is reported as skipped, and should
    /// return.
    ///
    /// # Panics
    /// If it is false with `CI=true`, or if a report would go unnoticed.
    #[must_use]
    pub fn is_met(self, is_present: bool) -> bool {
        if !is_present {
            // Test runners name the thread after the test.
            let thread = thread::current();
            self.report(
                thread.name().unwrap_or("a test"),
                &SkipReporting::from_env(),
            );
        }
        is_present
    }

    fn report(self, test: &str, reporting: &SkipReporting) {
        let Need { what, how_to_get } = self;
        // Each line is written at once, so that those of concurrent tests do not mix.
        let written = match reporting {
            SkipReporting::Ci => {
                panic!("this test needs {what}, and with CI=true no test is skipped: {how_to_get}")
            }
            SkipReporting::Impossible => {
                panic!("this test needs {what}: {how_to_get}, or let scripts/test skip it")
            }
            SkipReporting::List(path) => File::options()
                .create(true)
                .append(true)
                .open(path)
                .and_then(|mut list| {
                    list.write_all(format!("{what}\t{how_to_get}\t{test}\n").as_bytes())
                }),
            // `cargo test` would hide the output of `eprintln!`.
            SkipReporting::Terminal => io::stderr().write_all(
                format!("SKIPPED {test}, which needs {what}: {how_to_get}\n").as_bytes(),
            ),
        };
        written
            .unwrap_or_else(|error| panic!("cannot report that this test needs {what}: {error}"));
    }
}

/// How a skipped test is reported.
enum SkipReporting {
    /// No test may be skipped in CI, so the test fails.
    Ci,
    /// A line is appended to this file, which `scripts/test` summarizes.
    List(PathBuf),
    /// A line is written to standard error.
    Terminal,
    /// nextest hides all output of a test that passes, so the test fails instead.
    Impossible,
}

impl SkipReporting {
    fn from_env() -> SkipReporting {
        if env::var_os("CI").is_some_and(|ci| ci == "true") {
            SkipReporting::Ci
        } else if let Some(list) = env::var_os(SKIP_LIST_VARIABLE) {
            SkipReporting::List(list.into())
        } else if env::var_os("NEXTEST").is_some() {
            SkipReporting::Impossible
        } else {
            SkipReporting::Terminal
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCKER: Need = Need {
        what: "Docker",
        how_to_get: "install it",
    };

    #[test]
    fn every_skipped_test_is_listed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("skipped");
        for test in ["one", "other"] {
            DOCKER.report(test, &SkipReporting::List(path.clone()));
        }
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            "Docker\tinstall it\tone\nDocker\tinstall it\tother\n"
        );
    }

    #[test]
    #[should_panic(expected = "needs Docker, and with CI=true no test is skipped: install it")]
    fn missing_requirement_fails_a_test_in_ci() {
        DOCKER.report("one", &SkipReporting::Ci);
    }

    #[test]
    #[should_panic(expected = "cannot report that this test needs Docker")]
    fn a_test_fails_if_it_cannot_be_listed() {
        let dir = tempfile::tempdir().unwrap();
        DOCKER.report("one", &SkipReporting::List(dir.path().into()));
    }
}
