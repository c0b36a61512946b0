//! Shared code of all fuzz targets, and property tests that run the same checks.
//!
//! The check of a target is a function that takes bytes, and panics if the decoder misbehaves. It
//! is in the module `fuzz` of the decoder's crate, which is only built for the tests of that crate
//! and with the feature `fuzzing`. Only `fuzz/` enables the feature, and there libFuzzer calls the
//! check. In the tests of the crate, [`run_as_property_test`] calls it with the corpus, arbitrary
//! bytes, and modified valid encodings.

mod mutate;
mod pieces;

use std::{fs, path::PathBuf};

use proptest::{
    prelude::*,
    test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner},
};

pub use pieces::{join, pieces};

/// Maximum length of arbitrary inputs. Longer ones would not find more.
const ARBITRARY_BYTES_MAX: usize = 512;
/// If this environment variable is set, [`run_as_property_test`] adds the valid encodings to the
/// corpus.
const SAVE_SEEDS_VARIABLE: &str = "QUORATE_FUZZ_KEEP";
/// The file to which a property test writes the input that made it fail.
const FAILING_INPUT_FILE: &str = "twin";
/// File name prefix of valid encodings in the corpus.
const VALID_PREFIX: &str = "valid-";

/// Checks one decoder with the corpus of `target`, the valid encodings `seeds`, arbitrary bytes,
/// and modified inputs from corpus and seeds. `PROPTEST_CASES` is the number of random inputs of
/// each kind, by default 256. They are the same in every run, unless `PROPTEST_RNG_SEED` selects
/// others.
///
/// # Panics
/// If `check` panics. A failing random input is minimized and written to `fuzz/artifacts`.
pub fn run_as_property_test(target: &str, seeds: Vec<Vec<u8>>, check: impl Fn(&[u8])) {
    if std::env::var_os(SAVE_SEEDS_VARIABLE).is_some() {
        save_seeds(target, &seeds);
    }

    let mut inputs = corpus(target);
    assert!(!inputs.is_empty(), "there is no corpus for {target}");
    inputs.extend(seeds);
    for input in &inputs {
        check(input);
    }

    let arbitrary = prop::collection::vec(any::<u8>(), 0..ARBITRARY_BYTES_MAX);
    check_random_inputs(target, &arbitrary, &check);
    check_random_inputs(target, &mutate::mutated_inputs(inputs), &check);
}

fn check_random_inputs(
    target: &str,
    inputs: &impl Strategy<Value = Vec<u8>>,
    check: &impl Fn(&[u8]),
) {
    let mut config = Config {
        failure_persistence: None,
        ..Config::default()
    };
    if matches!(config.rng_seed, RngSeed::Random) {
        config.rng_seed = RngSeed::Fixed(1);
    }

    let outcome = TestRunner::new(config).run(inputs, |input| {
        check(&input);
        Ok::<(), TestCaseError>(())
    });
    match outcome {
        Ok(()) => {}
        Err(TestError::Abort(reason)) => panic!("{target}: {reason}"),
        Err(TestError::Fail(reason, input)) => {
            let dir = fuzz_dir().join("artifacts").join(target);
            let file = write_input(&dir, FAILING_INPUT_FILE, &input);
            panic!("{target}: {reason}\nthe input is in {}", file.display());
        }
    }
}

fn fuzz_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fuzz")
}

/// The corpus of a target, sorted by file name.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let any_prefix = "";
    read_corpus_files(target, any_prefix)
}

/// The valid encodings in the corpus of a target.
///
/// # Panics
/// If a file cannot be read.
pub fn valid_encodings(target: &str) -> Vec<Vec<u8>> {
    read_corpus_files(target, VALID_PREFIX)
}

fn read_corpus_files(target: &str, prefix: &str) -> Vec<Vec<u8>> {
    let dir = fuzz_dir().join("corpus").join(target);
    let mut files: Vec<PathBuf> = fs::read_dir(&dir)
        .map(|files| files.filter_map(|file| Some(file.ok()?.path())).collect())
        .unwrap_or_default();
    files.retain(|file| {
        file.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    });
    files.sort();

    files
        .iter()
        .map(|file| fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display())))
        .collect()
}

fn save_seeds(target: &str, seeds: &[Vec<u8>]) {
    for (number, seed) in seeds.iter().enumerate() {
        write_input(
            &fuzz_dir().join("corpus").join(target),
            &format!("{VALID_PREFIX}{number:02}"),
            seed,
        );
    }
}

fn write_input(dir: &std::path::Path, name: &str, input: &[u8]) -> PathBuf {
    let file = dir.join(name);
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&file, input));
    written.unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    file
}
