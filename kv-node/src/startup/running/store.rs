//! Opens the store, and decides what to do with a damaged one. It may be the last copy of the data,
//! so it stays in place until its replacement is certain.
//!
//! | damaged store | what startup does |
//! | --- | --- |
//! | all keys are known | continues, and the running node repairs it |
//! | all keys are known, but the last run gave up the repair | tries once to repair or replace it, and continues in any case |
//! | some keys are unknown | fetches them from peers, or replaces the store. Until one of these works, it waits; without peers, it fails |
//!
//! A peer's offer says whether it can provide records or a snapshot. `SALVAGE_HINT` tells the
//! operator how to back up what is still readable.

use std::{path::PathBuf, time::Duration};

use futures::StreamExt;
use kv_store::{
    Store,
    repair::{self, LoadOutcome, RepairRecords},
};
use kv_wal::Wal;

use super::{Running, error::RunError};
use crate::{
    cluster::{control::ControlClient, peer_repair::RepairPeers},
    consensus::{peer::network::Network, reconcile::install_snapshot_from_any_peer},
    data_dir::{
        identity::Identity,
        storage::{SALVAGE_HINT, StorageError, can_rebuild_from_log},
    },
    format::types::Member,
    node::{
        env::Env,
        maintenance::repair::{RecoveryAction, RepairRound},
    },
    runtime::blocking::{block_in_place, spawn_blocking},
};

/// Pauses before the peers are asked again for keys. Each attempt reads the store.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// The store of a starting node.
pub(super) struct OpenedStore {
    pub(super) store: Store,
    /// Whether an attempt to replace the store with a snapshot has failed.
    pub(super) has_replacement_failed: bool,
}

impl From<Store> for OpenedStore {
    fn from(store: Store) -> OpenedStore {
        OpenedStore {
            store,
            has_replacement_failed: false,
        }
    }
}

impl Running {
    pub(super) async fn open_store(
        &self,
        env: &Env,
        wal: &Wal,
        network: &Network,
        client: &ControlClient,
    ) -> Result<OpenedStore, RunError> {
        let identity = self.local_node.lock().identity().clone();
        let opener = StoreOpener {
            running: self,
            env,
            wal,
            network,
            dir: self.settings.data_dir.join("store"),
            cluster_id: identity
                .cluster_id
                .expect("bootstrap stores the cluster ID"),
            peers: RepairPeers::new(&identity, client, &self.term_history),
            identity,
        };

        let store = opener.open().await?;
        if let Some(damage) = store.damage() {
            self.last_error.record(damage, (env.unix_time)());
        }

        match repair::load_error(&store) {
            Some(reason) => Ok(opener.recover_unloadable(store, reason).await?.into()),
            // The last run found damage, and marked the store for a full verification.
            None if repair::was_verification_requested(&store) => {
                opener.repair_or_replace(store).await
            }
            None => Ok(store.into()),
        }
    }
}

/// Opens the store, and repairs or replaces it with the help of the log and the peers.
struct StoreOpener<'a> {
    running: &'a Running,
    env: &'a Env,
    wal: &'a Wal,
    network: &'a Network,
    dir: PathBuf,
    cluster_id: u64,
    identity: Identity,
    peers: RepairPeers,
}

impl StoreOpener<'_> {
    async fn open(&self) -> Result<Store, RunError> {
        let open = self.env.store.clone();
        let dir = self.dir.clone();
        let cluster_id = self.cluster_id;
        let store = spawn_blocking(move || open(&dir, cluster_id)).await??;
        // The repair server provides this store's records to peers that repair their own.
        self.running
            .repair_server
            .start_serving(cluster_id, &store)
            .await;
        Ok(store)
    }

    /// Tries to repair or replace a store that is damaged but usable.
    async fn repair_or_replace(&self, store: Store) -> Result<OpenedStore, RunError> {
        // Repeat while a round makes progress. Replacing the store is considered only if keys are
        // still missing after a round that has repaired nothing.
        let round = loop {
            match RepairRound::run(&store, &self.peers).await {
                Ok(round) if round.missing_keys.is_empty() => return Ok(store.into()),
                Ok(round) if round.repaired_pieces == 0 => break round,
                Ok(_) => {}
                Err(fault) => {
                    tracing::warn!(%fault, "cannot repair the store yet");
                    return Ok(store.into());
                }
            }
        };

        Ok(
            match self.choose_recovery(&store, &round.snapshot_sources) {
                RecoveryAction::ReplayLog => self.replace_with_empty_store(store).await?.into(),
                RecoveryAction::InstallSnapshot => OpenedStore {
                    has_replacement_failed: !self
                        .replace_with_snapshot(&store, &round.snapshot_sources)
                        .await,
                    store,
                },
                RecoveryAction::KeepStore => store.into(),
            },
        )
    }

    /// Recovers a store whose state cannot be loaded, by fetching keys from peers or by replacing
    /// the store.
    async fn recover_unloadable(&self, store: Store, reason: String) -> Result<Store, RunError> {
        tracing::error!(
            reason,
            "the store is damaged, and its key index is incomplete. {SALVAGE_HINT}"
        );

        let has_log = self.wal.last().is_some() || self.wal.vote().is_some();
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let mut snapshot_sources = Vec::new();
            if self.fetch_keys(&store, &mut snapshot_sources).await? {
                return Ok(store);
            }

            match self.choose_recovery(&store, &snapshot_sources) {
                RecoveryAction::ReplayLog => return self.replace_with_empty_store(store).await,
                // Waiting is useless without peers. A node that has lost its log cannot continue
                // even with a new store.
                _ if self.peers.is_empty() || !has_log => {
                    return Err(StorageError::StoreDamaged(reason).into());
                }
                RecoveryAction::InstallSnapshot
                    if self.replace_with_snapshot(&store, &snapshot_sources).await =>
                {
                    tracing::warn!("a snapshot has replaced the damaged store");
                    match block_in_place(|| repair::preserve_replaced_files(&store, &self.dir)) {
                        Ok(Some(old_store_path)) => {
                            tracing::warn!(kept_at = %old_store_path.display(), "the old store is kept until you delete it")
                        }
                        Ok(None) => {}
                        Err(error) => tracing::warn!(%error, "cannot keep the old store"),
                    }
                    return Ok(store);
                }
                RecoveryAction::InstallSnapshot | RecoveryAction::KeepStore => {}
            }

            let status = "the store is damaged: waiting for a member that has the damaged records";
            tracing::warn!("{status}. {SALVAGE_HINT}");
            self.running.startup_status.send_replace(status.to_owned());
            tokio::time::sleep(retry_delay).await;
            retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    /// Fetches the missing keys from peers. Returns whether the store could be loaded. If not,
    /// `snapshot_sources` has the members that may have a snapshot.
    async fn fetch_keys(
        &self,
        store: &Store,
        snapshot_sources: &mut Vec<(u64, Member)>,
    ) -> Result<bool, RunError> {
        let mut records = RepairRecords::default();
        let LoadOutcome::NeedsRecords(missing_records) =
            self.load_with_records(store, &records).await?
        else {
            return Ok(true);
        };

        let mut offers = self.peers.request_offers();
        while let Some((id, member, offer)) = offers.next().await {
            let count_before = records.count();
            if offer.has_records() {
                let with_values = false;
                self.peers
                    .fetch(&member, &missing_records, with_values, &mut records)
                    .await;
            }
            if records.count() > count_before
                && self.load_with_records(store, &records).await? == LoadOutcome::Loaded
            {
                return Ok(true);
            }

            // The snapshot must include the entries that the local log has purged.
            if offer.has_snapshot(self.purged_index().unwrap_or(0)) {
                snapshot_sources.push((id, member));
            }
        }
        Ok(false)
    }

    /// Tries to load the store, with records from peers in place of its damaged blocks. Repair
    /// requests of peers wait meanwhile.
    async fn load_with_records(
        &self,
        store: &Store,
        records: &RepairRecords,
    ) -> Result<LoadOutcome, StorageError> {
        let _pause_guard = self.running.repair_server.pause().await;
        Ok(block_in_place(|| repair::load(store, &self.dir, records))?)
    }

    fn choose_recovery(&self, store: &Store, snapshot_sources: &[(u64, Member)]) -> RecoveryAction {
        let is_log_complete =
            block_in_place(|| can_rebuild_from_log(self.wal, store, &self.identity));
        RecoveryAction::choose(is_log_complete, !snapshot_sources.is_empty())
    }

    /// Moves the damaged store to another directory, and returns a new, empty one.
    async fn replace_with_empty_store(&self, store: Store) -> Result<Store, RunError> {
        self.running.repair_server.stop_serving().await;
        let new_path = block_in_place(|| {
            drop(store);
            Store::set_aside(&self.dir).map_err(StorageError::SetAside)
        })?;
        tracing::error!(kept_at = %new_path.display(), "the store is damaged: setting it aside and rebuilding it from the log");

        let store = self.open().await?;
        match repair::load_error(&store) {
            Some(reason) => Err(StorageError::StoreDamaged(reason).into()),
            None => Ok(store),
        }
    }

    /// Installs a snapshot, and returns whether that has succeeded. If not, the store is unchanged.
    async fn replace_with_snapshot(
        &self,
        store: &Store,
        snapshot_sources: &[(u64, Member)],
    ) -> bool {
        let Running {
            repair_server,
            startup_status,
            ..
        } = self.running;
        startup_status.send_replace("rebuilding the store from a peer's snapshot".to_owned());

        repair_server.stop_serving().await;
        let is_replaced = install_snapshot_from_any_peer(
            store,
            self.network,
            snapshot_sources,
            self.purged_index(),
        )
        .await;
        repair_server.start_serving(self.cluster_id, store).await;
        is_replaced
    }

    fn purged_index(&self) -> Option<u64> {
        self.wal.purged().map(|position| position.index)
    }
}
