//! Checks that a standby has the data of its primary, and can take over.

use anyhow::{Context, ensure};
use kv_proto::etcdserverpb::{PutRequest, RangeRequest};

use crate::cluster::{Build, Cluster, WORKLOAD_KEY_PREFIX, retry};

/// Makes a node the leader of the standby, and checks that it replicates the primary's next write.
pub(super) async fn check_replication_with_leader(
    leader: &str,
    standby: &Cluster,
    primary: &Cluster,
) -> anyhow::Result<()> {
    standby.transfer_leadership(leader).await?;

    // The read only serves to get the primary's current revision.
    let any_key = RangeRequest {
        key: WORKLOAD_KEY_PREFIX.into(),
        ..RangeRequest::default()
    };
    let header = primary.client()?.range(any_key).await?.header;
    let revision = header.context("a response without a header")?.revision;

    // The workload soon writes the next revision. Only the standby's new leader can have copied it.
    check_same_data(standby, primary, revision + 1).await
}

/// Promotes the standby. It must have every revision of the primary, and be the only one that
/// accepts writes.
pub(super) async fn check_promotion(standby: &Cluster, primary: &Cluster) -> anyhow::Result<()> {
    let promote = ["standby", "promote", "--endpoints", &standby.client_urls()];
    standby.run_quorate(Build::Current, &promote).await?;

    // Promotion turns the former primary into a standby, which rejects writes.
    let write = PutRequest {
        key: format!("{WORKLOAD_KEY_PREFIX}promoted").into(),
        ..PutRequest::default()
    };
    let response = primary.client()?.put(write.clone()).await;
    ensure!(
        response
            .as_ref()
            .is_err_and(|error| error.to_string().contains("is a standby")),
        "the former primary is not fenced: {response:?}"
    );

    // A hash at revision 0 covers all data, and reports the node's latest revision.
    let mut last_revision = 0;
    for node in primary.nodes() {
        last_revision = last_revision.max(node.hash_kv(0).await?.hash_revision);
    }
    check_same_data(standby, primary, last_revision).await?;

    let written = standby.client()?.put(write).await;
    written
        .map(drop)
        .context("the new primary does not accept writes")
}

/// Waits until all nodes of the standby have reached `revision`, and compares their hashes at that
/// revision with the primary's.
async fn check_same_data(
    standby: &Cluster,
    primary: &Cluster,
    revision: i64,
) -> anyhow::Result<()> {
    let expected = retry(|| primary.nodes()[0].hash_kv(revision)).await?.hash;
    for node in standby.nodes() {
        let response = retry(|| node.hash_kv(revision)).await;
        let actual = response
            .with_context(|| format!("the standby does not reach revision {revision}"))?
            .hash;
        ensure!(
            actual == expected,
            "at revision {revision}, the primary has the hash {expected:08x}, and {} of the standby {actual:08x}",
            node.name
        );
    }
    Ok(())
}
