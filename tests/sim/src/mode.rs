//! The flags that choose which kind of plan a seed stands for.
//!
//! A plan describes one simulated run: its cluster, clients and faults.

use crate::{aimed::AimedFault, plan::Plan};

/// With this duration, ten thousand seeds simulate a thousand hours.
pub(crate) const DEFAULT_DURATION_S: u64 = 360;

/// The kind of plan. The flags of the group `kind` exclude each other.
#[derive(Debug, clap::Args)]
pub(crate) struct PlanMode {
    // `--sites` (several clusters with an archive) and `--restores` (lost, restored and copied
    // disks) are separate simulations, whose flags are defined by the commands.
    /// Seconds of simulated time with faults. --outage, --aimed, --sites and --restores choose
    /// their own
    #[arg(long, default_value_t = DEFAULT_DURATION_S)]
    seconds: u64,
    /// Simulate a busy machine, on which no leader may be replaced
    #[arg(long, group = "kind")]
    busy: bool,
    /// Add clients that import, undo and revert
    #[arg(long, group = "kind")]
    operators: bool,
    /// Also flip bits in the stores, which the nodes must repair
    #[arg(long, group = "kind")]
    damage: bool,
    /// Add prefix quotas, keys with a TTL, undo, revert, rollbacks of members and `lease prune`
    #[arg(long, group = "kind")]
    quotas: bool,
    /// Check that a healthy majority serves while faults last
    #[arg(long, group = "kind")]
    outage: bool,
    /// Repeat one fault that random plans rarely cause at the right moment
    #[arg(long, group = "kind", value_name = "FAULT")]
    aimed: Option<AimedFault>,
}

impl PlanMode {
    /// The plan of a seed.
    pub(crate) fn plan(&self, seed: u64) -> Plan {
        match self.aimed {
            Some(fault) => fault.plan(seed),
            None if self.outage => Plan::for_outage(seed),
            None if self.busy => Plan::for_busy_machine(seed, self.seconds),
            None if self.operators => Plan::from_seed(seed, self.seconds).with_operators(),
            None if self.damage => Plan::from_seed(seed, self.seconds).with_damage(),
            None if self.quotas => Plan::from_seed(seed, self.seconds)
                .with_quotas()
                .with_ttl_keys(),
            None => Plan::from_seed(seed, self.seconds),
        }
    }

    /// The name of the mode, for use in file names.
    pub(crate) fn name(&self) -> &'static str {
        match self.aimed {
            Some(fault) => fault.name(),
            None if self.outage => "outage",
            None if self.busy => "busy",
            None if self.operators => "operators",
            None if self.damage => "damage",
            None if self.quotas => "quotas",
            None => "default",
        }
    }

    /// The flags that choose this mode in another process.
    pub(crate) fn flags(&self) -> Vec<String> {
        let seconds = format!("--seconds={}", self.seconds);
        let flag = format!("--{}", self.name());
        match self.aimed {
            Some(fault) => vec![format!("--aimed={}", fault.name())],
            None if self.outage => vec![flag],
            None if self.busy || self.operators || self.damage || self.quotas => {
                vec![flag, seconds]
            }
            None => vec![seconds],
        }
    }
}
