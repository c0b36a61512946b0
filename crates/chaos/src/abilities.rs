//! The kinds of faults that a cluster supports. For example, not every cluster has its own disks or
//! network.

/// How the network of a cluster can be cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Cutting {
    /// Not at all.
    #[default]
    Nothing,
    /// A node can be disconnected from all others and from clients.
    Nodes,
    /// Packets from one node to another can be dropped.
    Packets,
}

/// The abilities that a cluster has, or that a fault needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Abilities {
    /// How connections can be cut.
    pub(crate) cutting: Cutting,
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

impl Abilities {
    /// Whether these abilities include `needs`.
    pub(crate) fn cover(self, needs: Abilities) -> bool {
        self.cutting >= needs.cutting
            && (self.disks || !needs.disks)
            && (self.clocks || !needs.clocks)
            && (self.files || !needs.files)
            && (self.members || !needs.members)
            && (self.balancer || !needs.balancer)
            && self.web_apps >= needs.web_apps
    }
}
