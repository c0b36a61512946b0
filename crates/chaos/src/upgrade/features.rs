//! Tries undo, a standby and `quorate status` during an upgrade, and collects the results.
//!
//! Undo reverses a revision by writing a new one.

use kv_process::outln;
use quorate_checkers::Check;

use super::{rollback, standby, versions};
use crate::{
    cluster::{Build, Cluster},
    fault_timer::FaultTimer,
    harness_check::check_from_result,
    workload::{self, Recorder},
};

/// Checks the features whose behaviour depends on the releases that the members run.
pub(crate) struct FeatureChecks {
    /// The standby's nodes have the same names as those of the primary.
    standby: Cluster,
    recorder: Recorder,
    /// Whether the builds before and after the upgrade have different version numbers. Two builds
    /// of one release do not.
    versions_differ: bool,
    undo_results: AttemptResults,
    standby_results: AttemptResults,
    status_results: AttemptResults,
    /// The number of acknowledged refreshes of keys with a TTL, or what went wrong with them.
    refreshes: anyhow::Result<usize>,
}

impl FeatureChecks {
    /// Starts a standby with the build from before the upgrade. `None` if that is older than 0.1.2,
    /// and so has neither undo nor standbys.
    pub(crate) async fn start(
        primary: &Cluster,
        recorder: &Recorder,
    ) -> anyhow::Result<Option<FeatureChecks>> {
        let help = primary
            .run_quorate(Build::Initial, &["node", "--help"])
            .await?;
        if !help.contains("--standby-of") {
            outln!(
                "left out: undo, TTL keys, the rollback, the standby and the versions in the status, because --binary is older than 0.1.2"
            );
            return Ok(None);
        }

        Ok(Some(FeatureChecks {
            standby: primary.start_standby().await?,
            recorder: recorder.clone(),
            versions_differ: versions::initial_version_differs(primary).await?,
            undo_results: AttemptResults::default(),
            standby_results: AttemptResults::default(),
            status_results: AttemptResults::default(),
            refreshes: Ok(0),
        }))
    }

    /// Upgrades both clusters, and rolls them back.
    pub(super) async fn try_rollback(
        &mut self,
        primary: &mut Cluster,
        step_timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        rollback::upgrade_and_roll_back(primary, &mut self.standby, step_timer).await
    }

    pub(super) fn record_refreshes(&mut self, refreshes: anyhow::Result<usize>) {
        self.refreshes = refreshes;
    }

    pub(super) async fn upgrade_standby(&mut self, node: &str) -> anyhow::Result<()> {
        let result = self.standby.upgrade(node).await;
        result.map_err(|error| error.context("in the standby"))
    }

    /// Tries undo and the status through every member. Then makes each of `standby_leaders` in turn
    /// the leader of the standby, and checks that it replicates. `upgraded` are the nodes that
    /// already run the new build.
    pub(super) async fn check(
        &mut self,
        primary: &Cluster,
        upgraded: &[String],
        standby_leaders: &[&String],
    ) -> anyhow::Result<()> {
        let stage = format!(
            "{} upgraded, {} leads",
            upgraded.join(", "),
            primary.leader().await?
        );
        // If both builds have the same version number, the status shows it for every node.
        let nodes_with_current_version = if self.versions_differ {
            upgraded.to_vec()
        } else {
            primary.node_names()
        };

        // The status's warning about different releases, if it has one.
        let mut warning = None;
        for node in primary.nodes() {
            let context = format!("{stage}, through {}", node.name);
            let undo_result = workload::put_and_undo(node, &self.recorder).await;
            self.undo_results.add(&context, undo_result);
            let status_result = versions::wait_until_status_shows_versions(
                primary,
                node,
                &nodes_with_current_version,
            )
            .await;
            let status_result = status_result.map(|latest_warning| warning = latest_warning);
            self.status_results.add(&context, status_result);
        }

        for leader in standby_leaders {
            let result =
                standby::check_replication_with_leader(leader, &self.standby, primary).await;
            self.standby_results
                .add(&format!("{stage}, {leader} leads the standby"), result);
        }

        match warning {
            Some(warning) => outln!("           {stage}; status: {warning}"),
            None => outln!("           {stage}"),
        }
        Ok(())
    }

    /// Promotes the standby, and returns all results. Afterwards the primary serves no clients.
    pub(crate) async fn finish(self, primary: &Cluster) -> anyhow::Result<[Check; 5]> {
        let promoted = standby::check_promotion(&self.standby, primary).await;
        self.standby.shut_down().await?;

        let promotion_count = 1;
        Ok([
            check_from_result(
                "keys with a TTL stay, and no refresh is rejected",
                self.refreshes.as_ref().map_or(0, |count| *count),
                "refreshes",
                self.refreshes.map(drop),
            ),
            self.undo_results
                .into_check("undo works through every member at every stage", "attempts"),
            self.status_results
                .into_check("the status shows the version of every member", "reports"),
            self.standby_results
                .into_check("the standby follows at every stage (HashKV)", "comparisons"),
            check_from_result(
                "the standby takes over with the same data",
                promotion_count,
                "promotion",
                promoted,
            ),
        ])
    }
}

/// The results of one check, one for each time it was tried. The upgrade continues after a
/// failure, so that the other checks still get their results.
#[derive(Default)]
struct AttemptResults(Vec<anyhow::Result<()>>);

impl AttemptResults {
    fn add(&mut self, context: &str, result: anyhow::Result<()>) {
        self.0
            .push(result.map_err(|error| error.context(context.to_owned())));
    }

    /// Combines the results into one check, which reports the first failure.
    fn into_check(self, description: &str, unit: &str) -> Check {
        check_from_result(
            description,
            self.0.len(),
            unit,
            self.0.into_iter().collect(),
        )
    }
}
