//! The kinds of faults that a cluster supports. For example, not every cluster has its own disks or
//! network.

/// How the network of a cluster can be cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum PartitionSupport {
    /// Not at all.
    #[default]
    Unsupported,
    /// A node can be disconnected from all others and from clients.
    Nodes,
    /// Packets from one node to another can be dropped.
    Packets,
}

/// The capabilities that a cluster has, or that a fault needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Capabilities {
    /// How connections can be cut.
    pub(crate) partitioning: PartitionSupport,
    /// Whether disks can be filled and slowed down.
    pub(crate) can_inject_disk_faults: bool,
    /// Whether clocks can be changed.
    pub(crate) can_change_clocks: bool,
    /// Whether the files of a node can be changed.
    pub(crate) can_change_files: bool,
    /// Whether members can be added and removed.
    pub(crate) can_change_members: bool,
    /// Whether there is a balancer.
    pub(crate) has_balancer: bool,
    /// The number of web apps.
    pub(crate) web_apps: usize,
}

impl Capabilities {
    /// Whether these capabilities include `required`.
    pub(crate) fn includes(self, required: Capabilities) -> bool {
        self.partitioning >= required.partitioning
            && (self.can_inject_disk_faults || !required.can_inject_disk_faults)
            && (self.can_change_clocks || !required.can_change_clocks)
            && (self.can_change_files || !required.can_change_files)
            && (self.can_change_members || !required.can_change_members)
            && (self.has_balancer || !required.has_balancer)
            && self.web_apps >= required.web_apps
    }
}
