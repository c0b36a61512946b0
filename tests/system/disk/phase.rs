//! The activities of a node, such as startup and compaction, whose file operations a sweep makes
//! fail.
//!
//! A *sweep* repeats a phase, with a fault at another file operation each time. Each run starts
//! from a `BaseState`, which is a prepared set of data directories.

use kv_proto::etcdserverpb::CompactionRequest;

use super::CaseResult;
use super::fixture::{SweepCluster, error_text};
use super::image::{list_recursively, read_value_files, remove_path};
use super::ledger::find_value_prefixes;
use super::prepared::{
    BaseState, LAGGING_NODE, SweepFixture, UP_TO_DATE_NODES, index_marker_key, write_padding,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// A start after a kill.
    Start,
    /// Enough writes for the store to be synced and the log to be purged.
    Flush,
    /// A compaction, followed by `defrag`.
    Compact,
    /// Like `Compact`, for a store with a compression dictionary.
    Recompress,
    /// Enough writes for a node to save its index of keys.
    SaveIndex,
    /// The upgrade from store format 3 to 4.
    Format,
    /// The first start on a store without a manifest, as release 0.1.2 writes it.
    NoManifest,
    /// The last member starts, and installs a snapshot because it is too far behind.
    Install,
    Stop,
}

impl Phase {
    pub(super) fn all(cluster_size: usize) -> Vec<Phase> {
        use Phase::*;
        let mut phases = vec![
            Start, Flush, Compact, Recompress, SaveIndex, Format, NoManifest, Stop,
        ];
        if cluster_size > 1 {
            phases.push(Install);
        }
        phases
    }

    /// The nodes whose disks fail: all at once, so that no intact member can hide a loss. For
    /// `Install`, it is only the member that receives the snapshot.
    pub(super) fn faulty_nodes(self, sweep_cluster: &SweepCluster) -> Vec<usize> {
        if self == Phase::Install {
            vec![LAGGING_NODE]
        } else {
            sweep_cluster.all_nodes()
        }
    }

    /// Resets the cluster to the state in which the phase begins.
    pub(super) async fn prepare(self, fixture: &mut SweepFixture) -> CaseResult {
        let base = match self {
            Phase::Start | Phase::Flush | Phase::Compact | Phase::Stop => BaseState::Killed,
            Phase::NoManifest => BaseState::Stopped,
            Phase::Recompress => BaseState::Compressed,
            Phase::SaveIndex => BaseState::Large,
            Phase::Format => BaseState::Format3,
            Phase::Install => BaseState::Behind,
        };
        fixture.reset(base).await?;

        let sweep_cluster = &mut fixture.sweep_cluster;
        match self {
            // `run` starts the nodes for these phases. The format is upgraded automatically after a
            // start, so a fault that is set afterwards could miss the upgrade.
            Phase::Start | Phase::Format => {}
            Phase::NoManifest => {
                let dir = sweep_cluster.cluster.dir();
                for path in list_recursively(dir)
                    .iter()
                    .filter(|path| path.ends_with("MANIFEST"))
                {
                    remove_path(&dir.join(path));
                }
            }
            Phase::Install => sweep_cluster.start(&UP_TO_DATE_NODES),
            _ => sweep_cluster.start(&sweep_cluster.all_nodes()),
        }
        sweep_cluster.wait_until_ready().await
    }

    /// Triggers the activity, and waits until it has completed. The future is safe to cancel.
    pub(super) async fn run(self, sweep_cluster: &mut SweepCluster) -> CaseResult {
        let faulty_nodes = self.faulty_nodes(sweep_cluster);
        match self {
            Phase::Start | Phase::NoManifest => {
                sweep_cluster.start(&faulty_nodes);
                sweep_cluster.wait_until_ready().await
            }
            Phase::Format => {
                start_and_wait_for_log(sweep_cluster, &faulty_nodes, "has changed its format").await
            }
            Phase::Install => {
                start_and_wait_for_log(sweep_cluster, &faulty_nodes, "snapshot installed").await
            }
            Phase::Flush => {
                // The nodes run with `--snapshot-count=10`.
                let writes_for_snapshot = 12;
                sweep_cluster.write(writes_for_snapshot).await
            }
            Phase::Compact | Phase::Recompress => compact_and_defragment(sweep_cluster).await,
            Phase::SaveIndex => trigger_index_save(sweep_cluster).await,
            Phase::Stop => {
                sweep_cluster.stop().await;
                Ok(())
            }
        }
    }
}

async fn start_and_wait_for_log(
    sweep_cluster: &mut SweepCluster,
    nodes: &[usize],
    line: &str,
) -> CaseResult {
    sweep_cluster.start(nodes);
    sweep_cluster
        .retry(line, async |sweep_cluster: &mut SweepCluster| {
            for &index in nodes {
                if !sweep_cluster.cluster.nodes[index].log().contains(line) {
                    return Err(format!("n{} has not logged it", index + 1));
                }
            }
            Ok(())
        })
        .await?;
    sweep_cluster.wait_until_ready().await
}

async fn compact_and_defragment(sweep_cluster: &mut SweepCluster) -> CaseResult {
    let client = sweep_cluster.long_timeout_client();
    let revision = client
        .status(sweep_cluster.url(0))
        .await
        .map_err(error_text)?
        .header
        .unwrap()
        .revision;
    client
        .compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .map_err(error_text)?;

    let calls = sweep_cluster
        .all_nodes()
        .into_iter()
        .map(|index| client.defragment(sweep_cluster.url(index)));
    let responses = futures::future::join_all(calls).await;
    responses
        .into_iter()
        .try_for_each(|response| response.map(drop).map_err(error_text))
}

async fn trigger_index_save(sweep_cluster: &mut SweepCluster) -> CaseResult {
    // A saved index contains this key, so each node that saves one adds an occurrence of the key to
    // its value files.
    let marker = index_marker_key();
    let count_markers = |sweep_cluster: &SweepCluster| {
        let files = read_value_files(sweep_cluster.cluster.dir());
        // A prefix is the first few bytes at a place where one of the test's values may begin.
        let prefixes = files.values().flat_map(|file| find_value_prefixes(file));
        prefixes
            .filter(|(prefix, _)| marker.starts_with(prefix))
            .count()
    };
    let expected_count = count_markers(sweep_cluster) + sweep_cluster.all_nodes().len();

    // `BaseState::Large` is just short of the amount of writes after which a node saves its index.
    let padding_mib = 4;
    write_padding(sweep_cluster, padding_mib).await?;
    sweep_cluster
        .retry(
            "the saved index",
            async |sweep_cluster: &mut SweepCluster| {
                if count_markers(sweep_cluster) < expected_count {
                    return Err(error_text("it is in no file"));
                }
                Ok(())
            },
        )
        .await
}
