//! The limit on open files, which includes connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS. It reports an infinite maximum, but may refuse a limit above this one, which would leave its default of 256.
const APPLE_OPEN_MAX: u64 = 10_240;

/// Raises this process's limit on open files to the maximum that the system allows, and returns it.
pub fn raise_open_files() -> usize {
    let allowed = getrlimit(Resource::Nofile);
    let current = match allowed.maximum {
        None if cfg!(target_vendor = "apple") => allowed.current.map(|now| now.max(APPLE_OPEN_MAX)),
        maximum => maximum,
    };
    let wanted = Rlimit {
        current,
        maximum: allowed.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, wanted) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
    let allowed = getrlimit(Resource::Nofile).current;
    allowed.map_or(usize::MAX, |allowed| {
        usize::try_from(allowed).unwrap_or(usize::MAX)
    })
}
