//! Scripted tests about the order of events in a cluster, on the simulated clock, network and
//! disks.
//!
//! A scenario is a `#[test]` that passes its script to [`simulate`]. The script starts nodes with a
//! [`TestCluster`], and waits for events with [`wait_until`]. Its result does not depend on the
//! load of the machine, so it may assert simulated durations.
//!
//! | variable | effect |
//! | --- | --- |
//! | `SCENARIO_SEED` | another seed, which changes member IDs, election timers and delays |
//! | `SCENARIO_LOG` | prints the nodes' logs that match this filter, such as `kv_node=debug` |

mod autopilot;
mod cluster;
mod compaction;
mod duplicates;
mod last_copies;
mod leader_transfer;
mod leases;
mod long_leases;
mod lost_quorum;
mod membership;
mod own_writes;
mod partition;
mod process;
mod progress;
mod releases;
mod restores;
mod rolled_back;
mod running_node;
mod term_acks;

use std::time::Duration;

use tokio::time::{Instant, sleep};

use cluster::{TestCluster, World};
use process::simulate;
use running_node::{RunningNode, find_leader, stop_all, wait_for_leader, wait_until_converged};

/// Timeout for every step of a scenario, in simulated time.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The deadline of a step that begins now.
fn deadline() -> Instant {
    Instant::now() + STEP_TIMEOUT
}

/// Polls a condition on the state of nodes until it is true.
async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = deadline();
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for: {description}"
        );
        sleep(POLL_INTERVAL).await;
    }
}
