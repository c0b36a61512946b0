//! The data directories from which cases start. They contain the ports of their cluster, so each
//! cluster makes its own.
//!
//! The disk sweep tries one disk fault after another on a `SweepCluster`. A `DirImage` is a copy of
//! a data directory, and the `Ledger` has the contents that the store must have after the writes so
//! far. `random_value` takes a seed and a length, and `SweepCluster::write` a number of writes.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use quorate_harness::put_request;
use regex::Regex;

use super::CaseResult;
use super::fixture::{SweepCluster, error_text};
use super::image::DirImage;
use super::ledger::{Ledger, random_value};

const FORMAT_3_FLAG: &str = "--compatible-with=0.1.1";
/// The node that misses the writes of [`BaseState::Behind`], and the nodes that receive them.
pub(super) const LAGGING_NODE: usize = 2;
pub(super) const UP_TO_DATE_NODES: [usize; 2] = [0, 1];

// Seeds for `random_value`. They differ from the ledger's own seeds, which count its writes from 1.
const INDEX_MARKER_SEED: i64 = -1;
const COMMON_PREFIX_SEED: i64 = -2;
const FIRST_SUFFIX_SEED: i64 = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BaseState {
    Empty,
    /// The state after the first few writes. All others but `Empty` and `Format3` continue from it.
    Older,
    /// The nodes were stopped cleanly.
    Stopped,
    /// The last writes are only in the log.
    Killed,
    /// The store has the older format of release 0.1.1.
    Format3,
    /// The last member needs entries that the others have purged.
    Behind,
    /// The store has a compression dictionary, trained on values of which some are now deleted.
    Compressed,
    /// A few more MiB of writes will make a node save its index of keys.
    Large,
}

pub(super) struct PreparedState {
    pub(super) images: Vec<DirImage>,
    ledger: Ledger,
}

/// A cluster, and the base states that it has prepared so far.
pub(super) struct SweepFixture {
    pub(super) sweep_cluster: SweepCluster,
    prepared: BTreeMap<BaseState, Rc<PreparedState>>,
}

impl SweepFixture {
    pub(super) fn new(size: usize) -> SweepFixture {
        let empty = PreparedState {
            images: (0..size).map(|_| DirImage::default()).collect(),
            ledger: Ledger::default(),
        };
        SweepFixture {
            sweep_cluster: SweepCluster::new(size),
            prepared: [(BaseState::Empty, Rc::new(empty))].into(),
        }
    }

    /// Kills the nodes, restores the data directories of `base`, and empties the nodes' output.
    pub(super) async fn reset(&mut self, base: BaseState) -> CaseResult {
        let prepared = self.get_or_prepare(base).await?;
        let sweep_cluster = &mut self.sweep_cluster;
        sweep_cluster.kill(&sweep_cluster.all_nodes());

        for (index, image) in prepared.images.iter().enumerate() {
            sweep_cluster.disks[index].clear_fault();
            image.restore(&sweep_cluster.data_dir(index));
            std::fs::write(sweep_cluster.data_dir(index).with_extension("log"), "").unwrap();
        }

        sweep_cluster.ledger = prepared.ledger.clone();
        // Hashing the large store takes seconds, also in the check at startup.
        sweep_cluster.compares_hashes = base != BaseState::Large;
        sweep_cluster.set_flag("--initial-corrupt-check=false", base == BaseState::Large);
        // Without the flag, a store in format 3 is upgraded at the next start.
        let uses_format_3 = false;
        sweep_cluster.set_flag(FORMAT_3_FLAG, uses_format_3);
        Ok(())
    }

    pub(super) async fn get_or_prepare(
        &mut self,
        base: BaseState,
    ) -> CaseResult<Rc<PreparedState>> {
        if !self.prepared.contains_key(&base) {
            let parent = if matches!(base, BaseState::Older | BaseState::Format3) {
                BaseState::Empty
            } else {
                BaseState::Older
            };
            Box::pin(self.reset(parent)).await?;
            let sweep_cluster = &mut self.sweep_cluster;
            Box::pin(populate(sweep_cluster, base))
                .await
                .map_err(|error| format!("cannot prepare {base:?}: {error}"))?;

            let images = sweep_cluster
                .all_nodes()
                .into_iter()
                .map(|index| DirImage::capture(&sweep_cluster.data_dir(index)))
                .collect();
            self.prepared.insert(
                base,
                Rc::new(PreparedState {
                    images,
                    ledger: sweep_cluster.ledger.clone(),
                }),
            );
        }
        Ok(self.prepared[&base].clone())
    }
}

/// Starts the nodes, makes the writes that lead to `base`, and stops or kills them.
async fn populate(sweep_cluster: &mut SweepCluster, base: BaseState) -> CaseResult {
    sweep_cluster.set_flag(FORMAT_3_FLAG, base == BaseState::Format3);
    let nodes = if base == BaseState::Behind {
        UP_TO_DATE_NODES.to_vec()
    } else {
        sweep_cluster.all_nodes()
    };
    sweep_cluster.start(&nodes);
    sweep_cluster.wait_until_ready().await?;

    match base {
        // sled has a snapshot only after a second start.
        BaseState::Older => {
            sweep_cluster.write(5).await?;
            sweep_cluster.stop().await;
            sweep_cluster.start(&sweep_cluster.all_nodes());
            sweep_cluster.wait_until_ready().await?;
        }
        BaseState::Compressed => write_compressible_values(sweep_cluster).await?,
        BaseState::Large => {
            put_without_ledger(sweep_cluster, index_marker_key(), Bytes::new()).await?;
            let mib_just_short_of_index_save = 235;
            write_padding(sweep_cluster, mib_just_short_of_index_save).await?;
        }
        _ => {}
    }

    let write_count = if base == BaseState::Older { 10 } else { 35 };
    sweep_cluster.write(write_count).await?;
    // This reads from every running member, so it also waits until they have applied all writes.
    if let Some(mismatch) = sweep_cluster.find_mismatch().await? {
        return Err(mismatch);
    }

    if base == BaseState::Behind {
        purge_logs(sweep_cluster).await?;
    }
    // A clean stop would move the last writes into the store, and save the index of keys.
    if matches!(base, BaseState::Killed | BaseState::Large) {
        sweep_cluster.kill(&sweep_cluster.all_nodes());
    }
    sweep_cluster.stop().await;
    Ok(())
}

/// Writes until the first two members have purged entries that the last one needs. This can take
/// several attempts, because a leader postpones a purge while it tries to send those entries.
async fn purge_logs(sweep_cluster: &mut SweepCluster) -> CaseResult {
    let log_opened_pattern = Regex::new(r"log opened .*entries=(\d+)").unwrap();
    // A node reports the number of entries in its Raft log when it starts.
    let check_logs_purged = async |sweep_cluster: &mut SweepCluster| {
        sweep_cluster.stop().await;
        sweep_cluster.start(&UP_TO_DATE_NODES);
        sweep_cluster.wait_until_ready().await?;

        // The last member has missed at least 35 writes, so a log this short lacks some of them.
        let is_log_purged = |index: usize| {
            let output = sweep_cluster.cluster.nodes[index].log();
            let latest_start = log_opened_pattern.captures_iter(&output).last().unwrap();
            let entry_count: usize = latest_start[1].parse().unwrap();
            entry_count < 30
        };
        if UP_TO_DATE_NODES.into_iter().all(is_log_purged) {
            return Ok(());
        }

        sweep_cluster.write(10).await?;
        Err(error_text("a log is still long"))
    };
    sweep_cluster.retry("purged logs", check_logs_purged).await
}

/// Writes values with a long common prefix, from which the store learns a dictionary, and deletes
/// every eighth.
async fn write_compressible_values(sweep_cluster: &mut SweepCluster) -> CaseResult {
    let client = sweep_cluster.long_timeout_client();
    let no_lease = 0;
    let key = |number| format!("key-text-{number}");
    for number in 0..400 {
        let common_prefix = random_value(COMMON_PREFIX_SEED, 3000);
        let unique_suffix = random_value(FIRST_SUFFIX_SEED + number, 50);
        let value = [common_prefix, unique_suffix].concat();
        sweep_cluster
            .ledger
            .put(&client, key(number), value.into(), no_lease)
            .await
            .map_err(error_text)?;
    }

    for number in (0..400).step_by(8) {
        sweep_cluster
            .ledger
            .delete(&client, key(number))
            .await
            .map_err(error_text)?;
    }
    Ok(())
}

/// A key of [`BaseState::Large`]. Another copy of it in the value files shows that the index of
/// keys was saved.
pub(super) fn index_marker_key() -> Bytes {
    random_value(INDEX_MARKER_SEED, 30_000)
}

/// Writes values of zeros, which count as written bytes but compress to almost nothing.
pub(super) async fn write_padding(
    sweep_cluster: &mut SweepCluster,
    mebibytes: usize,
) -> CaseResult {
    for _ in 0..mebibytes {
        put_without_ledger(sweep_cluster, "ballast".into(), vec![0; 1 << 20].into()).await?;
    }
    Ok(())
}

/// Writes a key without recording it in the ledger, so that no check reads it.
async fn put_without_ledger(
    sweep_cluster: &mut SweepCluster,
    key: Bytes,
    value: Bytes,
) -> CaseResult {
    let request = put_request(key, value);
    let client = sweep_cluster.long_timeout_client();
    sweep_cluster
        .retry("a write", async |_| {
            client
                .put(request.clone())
                .await
                .map(drop)
                .map_err(error_text)
        })
        .await
}
