//! Tries undo, a standby and `quorate status` during an upgrade, and collects the results.

use kv_process::outln;
use quorate_checkers::Check;

use super::{standby, versions};
use crate::{
    cluster::{Build, Cluster},
    finding::finding,
    workload::{self, Recorder},
};

/// The features that depend on the releases of the members.
pub(crate) struct Features {
    /// The standby's nodes have the same names as those of the primary.
    standby: Cluster,
    recorder: Recorder,
    /// Two builds of one release have the same number.
    versions_differ: bool,
    undos: Results,
    copies: Results,
    reports: Results,
}

impl Features {
    /// Starts a standby of the first build. `None` if that is older than 0.1.2, which brought undo
    /// and standbys.
    pub(crate) async fn start(
        primary: &Cluster,
        recorder: &Recorder,
    ) -> anyhow::Result<Option<Features>> {
        let flags = primary.quorate(Build::First, &["node", "--help"]).await?;
        if !flags.contains("--standby-of") {
            outln!(
                "left out: undo, the standby and the versions in the status, because --binary is older than 0.1.2"
            );
            return Ok(None);
        }
        Ok(Some(Features {
            standby: primary.start_standby().await?,
            recorder: recorder.clone(),
            versions_differ: versions::differ(primary).await?,
            undos: Results::default(),
            copies: Results::default(),
            reports: Results::default(),
        }))
    }

    pub(super) async fn upgrade_standby(&mut self, node: &str) -> anyhow::Result<()> {
        let upgraded = self.standby.upgrade(node).await;
        upgraded.map_err(|error| error.context("in the standby"))
    }

    /// Tries undo and the status through every member, and lets the standby copy under each of
    /// `standby_leaders`.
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
        let current = if self.versions_differ {
            upgraded.to_vec()
        } else {
            primary.names()
        };
        let mut warning = None;
        for node in primary.nodes() {
            let place = format!("{stage}, through {}", node.name);
            let undone = workload::put_and_undo(node, &self.recorder).await;
            self.undos.add(&place, undone);
            let shown = versions::are_shown(primary, node, &current).await;
            self.reports.add(&place, shown.map(|text| warning = text));
        }
        for leader in standby_leaders {
            let copied = standby::follows_under(leader, &self.standby, primary).await;
            self.copies
                .add(&format!("{stage}, {leader} leads the standby"), copied);
        }
        match warning {
            Some(warning) => outln!("           {stage}; status: {warning}"),
            None => outln!("           {stage}"),
        }
        Ok(())
    }

    /// Promotes the standby, and returns all results. Afterwards the primary serves no clients.
    pub(crate) async fn finish(self, primary: &Cluster) -> anyhow::Result<[Check; 4]> {
        let promoted = standby::takes_over(&self.standby, primary).await;
        self.standby.end().await?;
        Ok([
            self.undos
                .finding("undo works through every member at every stage", "attempts"),
            self.reports
                .finding("the status shows the version of every member", "reports"),
            self.copies
                .finding("the standby follows at every stage (HashKV)", "comparisons"),
            finding(
                "the standby takes over with the same data",
                1,
                "promotion",
                promoted,
            ),
        ])
    }
}

/// The attempts of one check. The upgrade continues after a failure, so that the other checks still
/// get their results.
#[derive(Default)]
struct Results(Vec<anyhow::Result<()>>);

impl Results {
    fn add(&mut self, place: &str, result: anyhow::Result<()>) {
        self.0
            .push(result.map_err(|error| error.context(place.to_owned())));
    }

    fn finding(self, what: &str, of: &str) -> Check {
        finding(what, self.0.len(), of, self.0.into_iter().collect())
    }
}
