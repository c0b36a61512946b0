//! Sweeps over faults of the disk, with real processes, the real sled and real files.
//! tests/README.md has the method.
//!
//! `operations` makes each file operation of a node's activity (`phase`) fail, and `damage` applies
//! each kind of corruption (`harm`) to each kind of file. Both run on a test cluster (`fixture`)
//! that starts from copies of prepared directories (`image`), and compare its responses with the
//! expected state (`ledger`). `short` runs a few fixed cases and `long` runs all. `summary` decides
//! whether enough of them were conclusive.
//!
//! `salvage` covers the command that makes a backup from the readable parts of a damaged directory.

mod damage;
mod fixture;
mod harm;
mod image;
mod ledger;
mod long;
mod operations;
mod phase;
mod prepared;
mod salvage;
mod short;
mod summary;

/// The outcome of a case that violated no guarantee.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The fault was not injected, because its operation or its file did not occur in this run.
    NotReached,
    /// All nodes serve everything.
    Whole,
    /// All nodes serve everything after a second fault during the recovery.
    WholeAfterTwo,
    /// All nodes serve everything, but none has exited or reported the I/O error in its metrics.
    WholeUnreported,
    /// A single node serves all but the damaged records.
    ServesRest,
    /// A single node refuses to run, and `salvage` recovers everything.
    SalvagedAll,
    /// A single node refuses to run, and `salvage` recovers all but the damaged records.
    SalvagedRest,
    /// A member without its log or its identity refuses to run, and the others serve everything.
    MemberRefuses,
}

/// The error says which guarantee was violated.
type CaseResult<T = ()> = Result<T, String>;

/// Parses the environment variable `QUORATE_SWEEP_{name}`. `None` if it is not set.
fn sweep_env_var<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(format!("QUORATE_SWEEP_{name}")).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("QUORATE_SWEEP_{name} cannot be {text}")),
    )
}

/// A random number that depends only on `subject` and `QUORATE_SWEEP_SEED`.
fn seeded_random(subject: impl std::hash::Hash) -> usize {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one((sweep_env_var::<u64>("SEED"), subject))
        as usize
}
