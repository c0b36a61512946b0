//! The plan of an outage. A seed picks a majority of the voters that has healthy disks and links,
//! and puts faults everywhere else.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    flaws::{Flaw, Link, Lookups},
    random::Random,
};

/// The observers work for this long before the faults begin.
pub(crate) const CALM: Duration = Duration::from_secs(2);
/// The duration of the faults, within which the status must report them.
pub(crate) const LASTS: Duration = Duration::from_secs(15);

/// The faults of a run. Members are numbered from the one that leads when they begin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub nodes: usize,
    /// The healthy majority. Empty if all members share the fault, which then must not cause an
    /// election.
    #[serde(rename = "sound")]
    pub healthy: Vec<usize>,
    pub faults: Vec<Partial>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Partial {
    Flawed(Link, Flaw),
    Cut(Link),
    Killed(usize),
    PoweredOff(usize),
    Frozen(usize),
    LogStalls(usize),
    StoreStalls(usize),
    Lookups(Lookups),
}

impl Outage {
    /// The duration of a run, in seconds.
    pub(crate) const RUN_S: u64 = CALM.as_secs() + LASTS.as_secs();

    pub(crate) fn draw(random: &mut Random, nodes: usize) -> Outage {
        if random.percent(10) {
            return Outage::shared(random, nodes);
        }
        // Faults of the leader matter most.
        let mut others: Vec<usize> = (1..nodes).collect();
        let mut faulty = Vec::from_iter(random.percent(80).then_some(0));
        while faulty.len() < nodes / 2 {
            faulty.push(others.swap_remove(random.below(others.len() as u64) as usize));
        }
        let mut faults = Vec::new();
        for node in &faulty {
            faults.extend(faults_of(random, *node, nodes));
        }
        if random.percent(25) {
            faults.push(Partial::Lookups(
                *random.pick(&[Lookups::Slow, Lookups::Failing]),
            ));
        }
        Outage {
            nodes,
            healthy: (0..nodes).filter(|node| !faulty.contains(node)).collect(),
            faults,
        }
    }

    fn shared(random: &mut Random, nodes: usize) -> Outage {
        let flawed = |flaw| {
            let links = (0..nodes).flat_map(|node| links_from(node, nodes));
            links.map(|link| Partial::Flawed(link, flaw)).collect()
        };
        let faults = match random.below(5) {
            0 | 1 => flawed(Flaw::Far {
                ms: random.among(100..320),
            }),
            2 => flawed(Flaw::LowBandwidth {
                bytes_per_s: random.among(500_000..3_000_000),
            }),
            3 => flawed(Flaw::DropsLarge),
            _ => (0..nodes).map(Partial::LogStalls).collect(),
        };
        Outage {
            nodes,
            healthy: Vec::new(),
            faults,
        }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.healthy.is_empty()
    }

    pub(crate) fn is_down(&self, node: usize) -> bool {
        let faults = [Partial::Killed, Partial::PoweredOff, Partial::Frozen];
        faults
            .iter()
            .any(|fault| self.faults.contains(&fault(node)))
    }

    pub(crate) fn has_low_bandwidth_link(&self) -> bool {
        let is_low_bandwidth =
            |fault: &Partial| matches!(fault, Partial::Flawed(_, Flaw::LowBandwidth { .. }));
        self.faults.iter().any(is_low_bandwidth)
    }

    pub(crate) fn faults(&self) -> usize {
        self.faults.len()
    }
}

fn links_from(node: usize, nodes: usize) -> impl Iterator<Item = Link> {
    (0..nodes)
        .filter(move |to| *to != node)
        .map(move |to| (node, to))
}

/// The faults of a member outside the majority.
fn faults_of(random: &mut Random, node: usize, nodes: usize) -> Vec<Partial> {
    let outgoing: Vec<Link> = links_from(node, nodes).collect();
    let incoming: Vec<Link> = outgoing.iter().map(|(from, to)| (*to, *from)).collect();
    let both = [&outgoing[..], &incoming[..]].concat();
    match random.below(10) {
        0 => vec![Partial::LogStalls(node)],
        1 | 2 => {
            let whole = [
                Partial::Killed,
                Partial::PoweredOff,
                Partial::Frozen,
                Partial::StoreStalls,
            ];
            vec![random.pick(&whole)(node)]
        }
        3..=6 => {
            let links = random.pick(&[outgoing, incoming, both]).clone();
            links.into_iter().map(link_fault(random)).collect()
        }
        7 => {
            let (from, to) = *random.pick(&outgoing);
            [(from, to), (to, from)].map(link_fault(random)).to_vec()
        }
        _ => {
            let draw = |link| random.percent(40).then(|| link_fault(random)(link));
            both.into_iter().filter_map(draw).collect()
        }
    }
}

fn link_fault(random: &mut Random) -> impl Fn(Link) -> Partial + use<> {
    let flaw = match random.below(5) {
        0 => Some(Flaw::DropsLarge),
        1 => Some(Flaw::Closed),
        2 => Some(Flaw::Far {
            ms: random.among(100..1500),
        }),
        3 => Some(Flaw::LowBandwidth {
            bytes_per_s: random.among(50_000..500_000),
        }),
        _ => None,
    };
    move |link| flaw.map_or(Partial::Cut(link), |flaw| Partial::Flawed(link, flaw))
}
