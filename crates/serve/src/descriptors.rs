//! The limit on open files, which includes connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS. It reports an infinite maximum, but may refuse a limit above this one,
/// which would leave its default of 256.
const APPLE_OPEN_MAX: u64 = 10_240;
/// Ordinary use can exhaust a connection limit below this one.
const CONNECTIONS_WARNING_THRESHOLD: usize = 512;
/// Bounds for the connections that are open above the limit, to wait or to be refused.
const OVERFLOW_MIN: usize = 4;
const OVERFLOW_MAX: usize = 32;

/// How many connections can be open above a connection limit: an eighth of it, within the bounds.
pub(crate) fn overflow_limit(connections_max: usize) -> usize {
    (connections_max / 8).clamp(OVERFLOW_MIN, OVERFLOW_MAX)
}

/// Raises this process's limit on open files to the maximum that the system allows, and returns it.
pub fn raise_open_files() -> usize {
    let limit = getrlimit(Resource::Nofile);
    // In an `Rlimit`, `None` means unlimited.
    let new_soft_limit = match limit.maximum {
        None if cfg!(target_vendor = "apple") => limit
            .current
            .map(|soft_limit| soft_limit.max(APPLE_OPEN_MAX)),
        maximum => maximum,
    };

    let raised = Rlimit {
        current: new_soft_limit,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }

    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| {
        usize::try_from(limit).unwrap_or(usize::MAX)
    })
}

/// How a server divides its open files between clients and its own work.
#[derive(Clone, Copy, Debug)]
pub struct FileBudget {
    /// The connections to accept if there are enough files.
    pub connections_max: usize,
    /// The files needed for each allowed connection.
    pub per_connection: usize,
    /// The files that clients must not use up.
    pub reserved: usize,
}

impl FileBudget {
    /// The connections that a process with `files_max` files can accept. Logs a warning if they are
    /// few.
    #[must_use]
    pub fn connection_limit(self, files_max: usize) -> usize {
        let affordable_connections = files_max.saturating_sub(self.reserved) / self.per_connection;
        // Connections that wait above the limit need files too.
        let affordable_connections =
            affordable_connections.saturating_sub(overflow_limit(affordable_connections));
        let connections = affordable_connections.min(self.connections_max).max(1);

        if connections < self.connections_max.min(CONNECTIONS_WARNING_THRESHOLD) {
            tracing::warn!(
                files_max,
                connections,
                "the limit on open files allows few client connections; raise it with `ulimit -Hn` or LimitNOFILE"
            );
        }
        connections
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_the_reserved_files_free() {
        let budget = FileBudget {
            connections_max: 1000,
            per_connection: 2,
            reserved: 24,
        };
        let limits = [16, 1024, usize::MAX].map(|files| budget.connection_limit(files));
        assert_eq!(limits, [1, 500 - OVERFLOW_MAX, 1000]);
    }
}
