//! Violations found during a run.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;

use crate::{net::Host, trace::Trace};

/// Collects violations. The first one is the most important, because it can cause others.
pub(crate) struct Verdict {
    trace: Arc<Trace>,
    violations: Mutex<Vec<String>>,
    may_be_removed: Mutex<Vec<Host>>,
    may_be_rolled_back: Mutex<Vec<Host>>,
    /// The nodes that have stopped for good, after an allowed removal or rollback.
    removed: Mutex<Vec<Host>>,
    /// The nodes that have stopped to replace their stores.
    restarts: Mutex<BTreeSet<Host>>,
}

impl Verdict {
    /// Creates an empty collection.
    pub(crate) fn new(trace: Arc<Trace>) -> Arc<Verdict> {
        Arc::new(Verdict {
            trace,
            violations: Mutex::default(),
            may_be_removed: Mutex::default(),
            may_be_rolled_back: Mutex::default(),
            removed: Mutex::default(),
            restarts: Mutex::default(),
        })
    }

    /// Adds a violation.
    pub(crate) fn add_violation(&self, violation: String) {
        self.trace.log(format_args!("VIOLATION: {violation}"));
        self.violations.lock().push(violation);
    }

    /// From now on, it is not a violation if the node reports that it was removed.
    pub(crate) fn allow_removal(&self, host: Host) {
        self.may_be_removed.lock().push(host);
    }

    /// From now on, it is not a violation if the node reports that its disk is an older copy.
    pub(crate) fn allow_rollback(&self, host: Host) {
        self.may_be_rolled_back.lock().push(host);
    }

    /// Whether a node has stopped for good, with a reason that the faults justify.
    pub(crate) fn was_removed(&self, host: Host) -> bool {
        self.removed.lock().contains(&host)
    }

    /// Records that a node has failed, which is a violation unless an injected fault explains it.
    pub(crate) fn record_node_failure(&self, host: Host, reason: &str) {
        let is_removal =
            reason.contains("was removed") && self.may_be_removed.lock().contains(&host);
        let is_rollback =
            reason.contains("older copy") && self.may_be_rolled_back.lock().contains(&host);

        if is_removal || is_rollback {
            self.removed.lock().push(host);
            self.trace
                .log(format_args!("node {host} stops for good: {reason}"));
        } else if reason.contains("has to be replaced") {
            self.restarts.lock().insert(host);
        } else {
            self.add_violation(format!("node {host} cannot continue: {reason}"));
        }
    }

    /// Whether a node has asked since the last call to be started again, which the program does by
    /// itself.
    pub(crate) fn take_restart_request(&self, host: Host) -> bool {
        self.restarts.lock().remove(&host)
    }

    /// All violations.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }
}
