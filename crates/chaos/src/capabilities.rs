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
    pub(crate) disks: bool,
    /// Whether clocks can be changed.
    pub(crate) clocks: bool,
    /// Whether the files of a node can be changed.
    pub(crate) files: bool,
    /// Whether members can be added and removed.
    pub(crate) members: bool,
    /// Whether there is a balancer.
    pub(crate) balancer: bool,
    /// The number of web apps.
    pub(crate) web_apps: usize,
}

impl Capabilities {
    /// Whether these capabilities include `required`.
    pub(crate) fn includes(self, required: Capabilities) -> bool {
        self.partitioning >= required.partitioning
            && (self.disks || !required.disks)
            && (self.clocks || !required.clocks)
            && (self.files || !required.files)
            && (self.members || !required.members)
            && (self.balancer || !required.balancer)
            && self.web_apps >= required.web_apps
    }
}
