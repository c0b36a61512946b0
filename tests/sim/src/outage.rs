//! The plan of an outage. A seed picks a majority of the voters that has healthy disks and links,
//! and puts faults everywhere else.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    link_faults::{DnsBehavior, Link, LinkFault},
    random::Random,
};

/// Clients run for this long before the faults begin.
pub(crate) const WARM_UP: Duration = Duration::from_secs(2);
/// The duration of the faults, within which the status must report them.
pub(crate) const FAULT_DURATION: Duration = Duration::from_secs(15);

/// The faults of a run. Member 0 is the one that leads when the faults begin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outage {
    /// The number of members.
    pub nodes: usize,
    /// The healthy majority. Empty if all members share the fault, which then must not cause an
    /// election.
    #[serde(rename = "sound")]
    pub healthy: Vec<usize>,
    pub faults: Vec<OutageFault>,
}

/// One fault of an outage. A number identifies a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OutageFault {
    /// A degraded link. `LinkFault::Far` adds latency.
    Flawed(Link, LinkFault),
    /// A link on which nothing arrives.
    Cut(Link),
    Killed(usize),
    PoweredOff(usize),
    /// The member's network and the disk of its log are blocked.
    Frozen(usize),
    LogStalls(usize),
    StoreStalls(usize),
    /// DNS lookups are slow or fail.
    Lookups(DnsBehavior),
}

impl Outage {
    /// The duration of a run, in seconds.
    pub(crate) const RUN_DURATION_S: u64 = WARM_UP.as_secs() + FAULT_DURATION.as_secs();

    pub(crate) fn draw(random: &mut Random, nodes: usize) -> Outage {
        if random.chance_percent(10) {
            return Outage::draw_for_all_members(random, nodes);
        }

        // The leader, which is member 0, is usually faulty, because its faults matter most.
        let mut followers: Vec<usize> = (1..nodes).collect();
        let mut faulty = if random.chance_percent(80) {
            vec![0]
        } else {
            Vec::new()
        };
        while faulty.len() < nodes / 2 {
            faulty.push(followers.swap_remove(random.below(followers.len() as u64) as usize));
        }

        let mut faults = Vec::new();
        for node in &faulty {
            faults.extend(draw_member_faults(random, *node, nodes));
        }
        if random.chance_percent(25) {
            faults.push(OutageFault::Lookups(
                *random.pick(&[DnsBehavior::Slow, DnsBehavior::Failing]),
            ));
        }

        Outage {
            nodes,
            healthy: (0..nodes).filter(|node| !faulty.contains(node)).collect(),
            faults,
        }
    }

    /// Draws a fault that affects all members alike.
    fn draw_for_all_members(random: &mut Random, nodes: usize) -> Outage {
        let on_all_links = |fault| {
            let links = (0..nodes).flat_map(|node| links_from(node, nodes));
            links.map(|link| OutageFault::Flawed(link, fault)).collect()
        };
        let faults = match random.below(5) {
            0 | 1 => on_all_links(LinkFault::Far {
                ms: random.in_range(100..320),
            }),
            2 => on_all_links(LinkFault::LowBandwidth {
                bytes_per_s: random.in_range(500_000..3_000_000),
            }),
            3 => on_all_links(LinkFault::DropsLarge),
            _ => (0..nodes).map(OutageFault::LogStalls).collect(),
        };

        Outage {
            nodes,
            healthy: Vec::new(),
            faults,
        }
    }

    /// Whether all members have the same fault.
    pub(crate) fn affects_all_members(&self) -> bool {
        self.healthy.is_empty()
    }

    pub(crate) fn is_down(&self, node: usize) -> bool {
        let down_faults = [
            OutageFault::Killed,
            OutageFault::PoweredOff,
            OutageFault::Frozen,
        ];
        down_faults
            .iter()
            .any(|fault_of| self.faults.contains(&fault_of(node)))
    }

    /// Whether all members run and reach each other.
    pub(crate) fn only_stalls_disks(&self) -> bool {
        self.faults.iter().all(|fault| {
            matches!(
                fault,
                OutageFault::LogStalls(_) | OutageFault::StoreStalls(_) | OutageFault::Lookups(_)
            )
        })
    }

    pub(crate) fn has_low_bandwidth_link(&self) -> bool {
        self.faults.iter().any(|fault| {
            matches!(
                fault,
                OutageFault::Flawed(_, LinkFault::LowBandwidth { .. })
            )
        })
    }

    pub(crate) fn fault_count(&self) -> usize {
        self.faults.len()
    }
}

fn links_from(node: usize, nodes: usize) -> impl Iterator<Item = Link> {
    (0..nodes)
        .filter(move |to| *to != node)
        .map(move |to| (node, to))
}

/// The faults of a member outside the majority.
fn draw_member_faults(random: &mut Random, node: usize, nodes: usize) -> Vec<OutageFault> {
    let outgoing: Vec<Link> = links_from(node, nodes).collect();
    let incoming: Vec<Link> = outgoing.iter().map(|(from, to)| (*to, *from)).collect();
    let both = [&outgoing[..], &incoming[..]].concat();

    match random.below(10) {
        0 => vec![OutageFault::LogStalls(node)],
        1 | 2 => {
            let node_faults = [
                OutageFault::Killed,
                OutageFault::PoweredOff,
                OutageFault::Frozen,
                OutageFault::StoreStalls,
            ];
            vec![random.pick(&node_faults)(node)]
        }
        // One kind of fault on all links of the member, in one direction or in both.
        3..=6 => {
            let links = random.pick(&[outgoing, incoming, both]).clone();
            links
                .into_iter()
                .map(draw_link_fault_constructor(random))
                .collect()
        }
        // One kind of fault in both directions between the member and one peer.
        7 => {
            let (from, to) = *random.pick(&outgoing);
            [(from, to), (to, from)]
                .map(draw_link_fault_constructor(random))
                .to_vec()
        }
        // Independent faults on a random subset of the member's links.
        _ => {
            let mut faults = Vec::new();
            for link in both {
                if random.chance_percent(40) {
                    faults.push(draw_link_fault_constructor(random)(link));
                }
            }
            faults
        }
    }
}

/// Draws a kind of fault, and returns a function that creates it for a link.
fn draw_link_fault_constructor(random: &mut Random) -> impl Fn(Link) -> OutageFault + use<> {
    let fault = match random.below(5) {
        0 => Some(LinkFault::DropsLarge),
        // A firewall drops the connections that are opened in this direction.
        1 => Some(LinkFault::Closed),
        2 => Some(LinkFault::Far {
            ms: random.in_range(100..1500),
        }),
        3 => Some(LinkFault::LowBandwidth {
            bytes_per_s: random.in_range(50_000..500_000),
        }),
        // The link is cut instead of degraded.
        _ => None,
    };
    move |link| {
        fault.map_or(OutageFault::Cut(link), |fault| {
            OutageFault::Flawed(link, fault)
        })
    }
}
