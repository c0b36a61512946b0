//! Plans with aimed faults, which target one specific race. Random schedules hardly ever produce
//! them, because they need precise timing, or a cluster in which nothing else goes wrong.
//!
//! A `Plan` describes one run of the simulation. `Weather` is the delay and packet loss of its
//! network.

use crate::{
    net::Weather,
    plan::{ClusterSettings, Fault, LeaderCrash, Load, Plan, ScheduledFault},
    random::Random,
};

/// Each schedule in `substitute_aimed_faults` replaces the random faults of one seed in this many.
pub const AIMED_EVERY: u64 = 20;

impl Plan {
    /// The plan of a seed.
    pub(crate) fn from_seed(seed: u64, duration_s: u64) -> Plan {
        substitute_aimed_faults(Plan::random(seed, duration_s))
    }
}

/// A short plan that repeats one fault under heavy load, so that nearly every seed hits the
/// critical moment.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum AimedFault {
    /// The power fails right after a write was acknowledged, with slow syncs
    PowerCuts,
    /// A follower receives its read index late, while the others acknowledge writes
    LateReadIndex,
}

impl AimedFault {
    /// The name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            AimedFault::PowerCuts => "power-cuts",
            AimedFault::LateReadIndex => "late-read-index",
        }
    }

    /// The plan of a seed.
    pub(crate) fn plan(self, seed: u64) -> Plan {
        let mut plan = plan_without_faults(seed);
        plan.faults = match self {
            AimedFault::PowerCuts => {
                schedule_power_cuts(&mut Random::for_purpose(seed, "aimed"), &mut plan)
            }
            AimedFault::LateReadIndex => schedule_late_read_index(&mut plan),
        };
        plan
    }
}

/// Three nodes with the default timeouts, fast disks and a fast network, whose clients share one
/// key.
fn plan_without_faults(seed: u64) -> Plan {
    // The caller sets the duration, and with 0 no faults are drawn.
    let duration_s = 0;
    let plan = Plan::random(seed, duration_s);
    Plan {
        cluster: ClusterSettings {
            nodes: 3,
            heartbeat_ms: 100,
            election_ms: 1000,
            snapshot_count: 1000,
            sync_ms_max: 5,
            weather: Weather {
                delay_ms_min: 0,
                delay_ms_max: 1,
                lost_percent: 0,
            },
            ..plan.cluster
        },
        load: Load {
            clients: 3,
            watchers: 1,
            // Clients with leases and locks.
            tenants: 0,
            keys: 1,
            pause_ms_max: 200,
            // This disables compactions.
            compaction_ms_max: 0,
            // Clients that import, undo and revert keys.
            operators: 0,
        },
        ..plan
    }
}

/// A write that is acknowledged before its sync is lost if the power fails in between. A sync takes
/// much longer than the response to the client, and the cluster has one node, so that no other copy
/// hides the loss.
fn schedule_power_cuts(random: &mut Random, plan: &mut Plan) -> Vec<ScheduledFault> {
    plan.duration_s = 16;
    plan.cluster.nodes = 1;
    plan.cluster.sync_ms_max = 100;

    (1..plan.duration_s)
        .map(|second| ScheduledFault {
            at_ms: second * 1000,
            fault: Fault::PowerCut {
                nodes: vec![0],
                for_ms: 10,
                // The seed that decides which unsynced writes survive.
                chance: random.next(),
                after_write: true,
            },
        })
        .collect()
}

/// Messages to one node at a time are delayed. If it is a follower, the leader's response with a
/// read index is in transit while the other two commit writes. Reads that reach the follower after
/// such a write must not use that index.
fn schedule_late_read_index(plan: &mut Plan) -> Vec<ScheduledFault> {
    plan.duration_s = 6;
    // A client that reaches the delayed node waits, and enough others must remain to write and then
    // to read.
    plan.load.clients = 16;

    // Many short delays, because a stale read needs an index that was requested before the first
    // write of its delay.
    let mut faults = Vec::new();
    let rounds_per_second = 4;
    for round in 1..plan.duration_s * rounds_per_second {
        let delayed = round as usize % 3;
        // Cuts the links from the other two nodes, which delays their messages.
        let fault = Fault::Cut {
            links: vec![((delayed + 1) % 3, delayed), ((delayed + 2) % 3, delayed)],
            // Too short for an election or a leader transfer.
            for_ms: 180,
        };
        faults.push(ScheduledFault {
            at_ms: round * 1000 / rounds_per_second,
            fault,
        });
    }
    faults
}

/// Replaces the faults of some seeds.
fn substitute_aimed_faults(mut plan: Plan) -> Plan {
    // The remainders are arbitrary.
    let schedule_faults = match plan.seed % AIMED_EVERY {
        6 => schedule_follower_outages,
        7 => schedule_crashes_during_membership_changes,
        8 => schedule_rollback,
        _ => return plan,
    };

    // With at least 2 ms, a crash can come between an append and its arrival.
    plan.cluster.weather = Weather {
        delay_ms_min: 2,
        delay_ms_max: 5,
        lost_percent: 0,
    };
    plan.cluster.sync_ms_max = plan.cluster.sync_ms_max.min(5);
    plan.faults = schedule_faults(&mut Random::for_purpose(plan.seed, "aimed"), &mut plan);
    plan
}

/// Followers lose contact with the leader, one at a time. The others still hear it, and each outage
/// is too short to justify a leader transfer, so the leader must not change.
fn schedule_follower_outages(random: &mut Random, plan: &mut Plan) -> Vec<ScheduledFault> {
    // This makes the run fail if the term changes.
    plan.keeps_leader = true;
    let election_ms = plan.cluster.election_ms;

    let mut faults = Vec::new();
    let mut at_ms = 0;
    loop {
        // Enough for the previous follower to connect again.
        at_ms += random.in_range(2000..4000);
        if at_ms >= plan.duration_s * 1000 {
            return faults;
        }

        // An outage may last slightly longer than the election timeout.
        let for_ms = random.in_range(50..election_ms * 5 / 4);
        let fault = Fault::Outage {
            follower: random.below(plan.cluster.nodes as u64 - 1) as usize,
            both_ways: random.chance_percent(50),
            for_ms,
        };
        faults.push(ScheduledFault { at_ms, fault });
        at_ms += for_ms;
    }
}

/// Members are removed and added, and the leaders crash at the steps of these changes. The
/// cluster is small, so that the quorum depends on each voter.
fn schedule_crashes_during_membership_changes(
    random: &mut Random,
    plan: &mut Plan,
) -> Vec<ScheduledFault> {
    let nodes = *random.pick(&[2, 2, 3]);
    plan.cluster.nodes = nodes;
    let heartbeat_ms = plan.cluster.heartbeat_ms;
    let removal = Fault::Remove {
        node: random.below(nodes as u64) as usize,
    };

    let mut with_leader_crashes = |at_ms, change| {
        let mut draw_crash = |sent_percent| LeaderCrash {
            // Whether the membership entry reaches the followers.
            is_sent: random.chance_percent(sent_percent),
            // Often short enough to be back for the first campaign of a follower.
            for_ms: heartbeat_ms * *random.pick(&[1, 1, 3, 30]),
        };
        let fault = Fault::CrashedChange {
            change: Box::new(change),
            // The leader crashes once for each membership entry of the change. The first entry is
            // usually sent, so that the later steps are reached.
            blows: vec![draw_crash(80), draw_crash(30), draw_crash(50)],
        };
        ScheduledFault { at_ms, fault }
    };

    let halfway_ms = plan.duration_s * 1000 / 2;
    vec![
        with_leader_crashes(1000, removal),
        with_leader_crashes(halfway_ms, Fault::Join { node: nodes }),
    ]
}

/// A disk is rolled back, perhaps to an earlier term. Raft does not survive that together with
/// other faults.
fn schedule_rollback(random: &mut Random, plan: &mut Plan) -> Vec<ScheduledFault> {
    let nodes = plan.cluster.nodes as u64;
    let at_ms = random.in_range(1000..5000);
    let fault = Fault::RollBack {
        node: random.below(nodes) as usize,
        // The age of the copy to which the disk is rolled back.
        by_ms: random.in_range(8000..12_000),
        // The downtime is long enough for the others to elect a new leader.
        for_ms: plan.cluster.election_ms * 3,
        // Whether the node cannot reach the others while it starts.
        is_cut_off: random.chance_percent(30),
    };
    let mut faults = vec![ScheduledFault { at_ms, fault }];

    if random.chance_percent(50) {
        let to = random.below(nodes) as usize;
        faults.push(ScheduledFault {
            at_ms: at_ms + random.in_range(500..4000),
            fault: Fault::Transfer { to },
        });
    }
    faults
}
