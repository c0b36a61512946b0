//! Checks that `quorate status` tells an operator how far an upgrade has progressed.
//!
//! `Build::Initial` is the program that the nodes ran before the upgrade, and `Build::Current` is
//! this one.

use anyhow::{Context, ensure};
use kv_proto::cluster::Cluster as StatusReport;

use crate::cluster::{Build, Cluster, Node, retry};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");
const MIXED_VERSIONS_WARNING: &str = "The members run different releases";

/// Whether `Build::Initial` has another version than this build.
pub(super) async fn initial_version_differs(cluster: &Cluster) -> anyhow::Result<bool> {
    let line = cluster.run_quorate(Build::Initial, &["--version"]).await?;
    Ok(!line.split_whitespace().any(|word| word == CURRENT_VERSION))
}

/// Waits until the status from `node` shows `CURRENT_VERSION` for exactly the members in
/// `upgraded`. It retries because the status lags slightly. Returns the warning about different
/// releases, which must be present until all members are upgraded, and is `None` afterwards.
pub(super) async fn wait_until_status_shows_versions(
    cluster: &Cluster,
    node: &Node,
    upgraded: &[String],
) -> anyhow::Result<Option<String>> {
    retry(|| async {
        let status_command = ["status", "-w", "json", "--endpoints", &node.client_url];
        let report: StatusReport =
            serde_json::from_str(&cluster.run_quorate(Build::Current, &status_command).await?)?;
        check_report(&report, &cluster.node_names(), upgraded)
    })
    .await
}

/// Checks one status report. Returns its warning about different releases, if it has one.
fn check_report(
    report: &StatusReport,
    members: &[String],
    upgraded: &[String],
) -> anyhow::Result<Option<String>> {
    let mut problems = report.problems.iter().map(|problem| &problem.text);
    let warning = problems.find(|text| text.starts_with(MIXED_VERSIONS_WARNING));
    let has_mixed_versions = upgraded.len() < members.len();
    ensure!(
        warning.is_some() == has_mixed_versions,
        "the warning about different releases is {}",
        if warning.is_some() {
            "still there"
        } else {
            "missing"
        }
    );

    for name in members {
        let member = report.members.iter().find(|member| member.name == *name);
        let node = member.and_then(|member| member.node.as_ref());
        let version = &node
            .with_context(|| format!("{name} is shown without a version"))?
            .version;
        ensure!(
            (version == CURRENT_VERSION) == upgraded.contains(name),
            "{name} is shown with version {version}"
        );
        ensure!(
            warning.is_none_or(|text| text.contains(version)),
            "the warning does not name {version}"
        );
    }
    Ok(warning.cloned())
}
