//! Violations found during a run.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;

use crate::{net::Host, trace::Trace};

/// Collects violations. The first one is the most important, because it can cause others.
pub(crate) struct Verdict {
    trace: Arc<Trace>,
    violations: Mutex<Vec<String>>,
    allowed_removals: Mutex<Vec<Host>>,
    allowed_rollbacks: Mutex<Vec<Host>>,
    /// The nodes that have exited after an allowed removal or rollback.
    permanently_stopped: Mutex<Vec<Host>>,
    /// The nodes that have stopped to replace their stores.
    restart_requests: Mutex<BTreeSet<Host>>,
}

impl Verdict {
    /// Creates an empty collection.
    pub(crate) fn new(trace: Arc<Trace>) -> Arc<Verdict> {
        Arc::new(Verdict {
            trace,
            violations: Mutex::default(),
            allowed_removals: Mutex::default(),
            allowed_rollbacks: Mutex::default(),
            permanently_stopped: Mutex::default(),
            restart_requests: Mutex::default(),
        })
    }

    /// Adds a violation.
    pub(crate) fn add_violation(&self, violation: String) {
        self.trace.log(format_args!("VIOLATION: {violation}"));
        self.violations.lock().push(violation);
    }

    /// From now on, it is not a violation if the node reports that it was removed.
    pub(crate) fn allow_removal(&self, host: Host) {
        self.allowed_removals.lock().push(host);
    }

    /// From now on, it is not a violation if the node reports that its disk is an older copy.
    pub(crate) fn allow_rollback(&self, host: Host) {
        self.allowed_rollbacks.lock().push(host);
    }

    /// Whether a node has exited after an allowed removal or rollback.
    pub(crate) fn has_stopped_permanently(&self, host: Host) -> bool {
        self.permanently_stopped.lock().contains(&host)
    }

    /// Records that a node has failed, which is a violation unless an injected fault explains it.
    pub(crate) fn record_node_failure(&self, host: Host, reason: &str) {
        let is_removal =
            reason.contains("was removed") && self.allowed_removals.lock().contains(&host);
        let is_rollback =
            reason.contains("older copy") && self.allowed_rollbacks.lock().contains(&host);

        if is_removal || is_rollback {
            self.permanently_stopped.lock().push(host);
            self.trace
                .log(format_args!("node {host} stops for good: {reason}"));
        } else if reason.contains("has to be replaced") {
            self.restart_requests.lock().insert(host);
        } else {
            self.add_violation(format!("node {host} cannot continue: {reason}"));
        }
    }

    /// Whether a node has stopped to replace its store since the last call. A real node restarts
    /// automatically in that case, so the simulation must restart it too.
    pub(crate) fn take_restart_request(&self, host: Host) -> bool {
        self.restart_requests.lock().remove(&host)
    }

    /// All violations.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }
}
