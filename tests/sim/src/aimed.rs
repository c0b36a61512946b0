//! Plans with faults that random schedules hardly ever produce: they need a certain moment, or a cluster in which nothing else
//! goes wrong.

use crate::{
    net::Weather,
    plan::{Blow, Fault, Plan, Scheduled},
    random::Random,
};

/// One seed in this many has a plan of each kind.
pub const AIMED_EVERY: u64 = 20;

impl Plan {
    /// The plan of a seed.
    pub(crate) fn of(seed: u64, duration_s: u64) -> Plan {
        aim(Plan::random(seed, duration_s))
    }
}

/// Replaces the faults of some seeds.
fn aim(mut plan: Plan) -> Plan {
    let aimed = match plan.seed % AIMED_EVERY {
        6 => outages,
        7 => crashed_changes,
        8 => rollback,
        _ => return plan,
    };
    // With at least 2 ms, a crash can come between an append and its arrival.
    plan.cluster.weather = Weather {
        delay_ms_min: 2,
        delay_ms_max: 5,
        lost_percent: 0,
    };
    plan.cluster.sync_ms_max = plan.cluster.sync_ms_max.min(5);
    plan.faults = aimed(&mut Random::of(plan.seed, "aimed"), &mut plan);
    plan
}

/// Followers lose the leader, one at a time. The others still hear it, and that is too short for a handover, so it must stay.
fn outages(random: &mut Random, plan: &mut Plan) -> Vec<Scheduled> {
    plan.keeps_leader = true;
    let election_ms = plan.cluster.election_ms;
    let (mut faults, mut at_ms) = (Vec::new(), 0);
    loop {
        // Enough for the previous follower to connect again.
        at_ms += random.among(2000..4000);
        if at_ms >= plan.duration_s * 1000 {
            return faults;
        }
        let for_ms = random.among(50..election_ms * 5 / 4);
        let fault = Fault::Outage {
            follower: random.below(plan.cluster.nodes as u64 - 1) as usize,
            both_ways: random.percent(50),
            for_ms,
        };
        faults.push(Scheduled { at_ms, fault });
        at_ms += for_ms;
    }
}

/// Members are removed and added, and the leaders crash at the steps of these changes. In small clusters, each voter counts.
fn crashed_changes(random: &mut Random, plan: &mut Plan) -> Vec<Scheduled> {
    let nodes = *random.pick(&[2, 2, 3]);
    plan.cluster.nodes = nodes;
    let heartbeat_ms = plan.cluster.heartbeat_ms;
    let removal = Fault::Remove {
        node: random.below(nodes as u64) as usize,
    };
    let mut crashed = |at_ms, change| {
        let mut blow = |sent_percent| Blow {
            is_sent: random.percent(sent_percent),
            // Often short enough to be back for the first campaign of a follower.
            for_ms: heartbeat_ms * *random.pick(&[1, 1, 3, 30]),
        };
        let fault = Fault::CrashedChange {
            change: Box::new(change),
            // The later steps are only reached if the earlier ones arrive.
            blows: vec![blow(80), blow(30), blow(50)],
        };
        Scheduled { at_ms, fault }
    };
    let half_ms = plan.duration_s * 500;
    vec![
        crashed(1000, removal),
        crashed(half_ms, Fault::Join { node: nodes }),
    ]
}

/// A disk is rolled back, perhaps to an earlier term. Raft does not survive that together with other faults.
fn rollback(random: &mut Random, plan: &mut Plan) -> Vec<Scheduled> {
    let nodes = plan.cluster.nodes as u64;
    let at_ms = random.among(1000..5000);
    let fault = Fault::RollBack {
        node: random.below(nodes) as usize,
        by_ms: random.among(8000..12_000),
        // If it was the leader, the others elect a new one meanwhile.
        for_ms: plan.cluster.election_ms * 3,
        is_cut_off: random.percent(30),
    };
    let mut faults = vec![Scheduled { at_ms, fault }];
    if random.percent(50) {
        let to = random.below(nodes) as usize;
        faults.push(Scheduled {
            at_ms: at_ms + random.among(500..4000),
            fault: Fault::Transfer { to },
        });
    }
    faults
}
