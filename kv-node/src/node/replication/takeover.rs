//! The last steps of a promotion.
//!
//! `StandbyLeader` is the standby's Raft leader, and a copy (`Copied`) is a batch of revisions that
//! it applies through its log.
//!
//! A forced promotion proceeds without the primary, whose last writes may be lost. So that no
//! revision is used twice, it skips those that the primary may have issued. It also starts a new
//! `Lineage`.

use bytes::Bytes;
use kv_core::{
    Copied, KeyValue, Lineage, Promotion, Range, Record, Revision, RevisionSkip, Role,
    StandbyChange,
};

use super::{copy::StandbyLeader, error::ReplicationError};
use crate::runtime::blocking::block_in_place;

/// Keys that are compared at a time. Their values may be large.
const PAGE_KEYS: i64 = 256;
/// In a range request: the latest revision.
const CURRENT_REVISION: i64 = 0;
const LOWEST_KEY: &[u8] = &[0];
/// As the end of a range: all keys from its start on.
const NO_UPPER_BOUND: &[u8] = &[0];

impl StandbyLeader<'_> {
    /// Records in the log that the promotion has begun, and returns its ID. This also waits for any
    /// copy that was cancelled but is still on its way through the log.
    async fn begin_promotion(self) -> Result<u64, ReplicationError> {
        let source = self
            .node
            .store()
            .with_state(|state| state.source().copied());
        let id = Promotion::from_source(source)
            .unwrap_or(Promotion::Forced)
            .id();
        self.apply_change(StandbyChange::Cutover { id }).await?;
        Ok(id)
    }

    /// Continues the history of the primary, which has stopped.
    pub(super) async fn promote(self) -> Result<(), ReplicationError> {
        let id = self.begin_promotion().await?;
        let revision = self.node.store().revision();

        let change = StandbyChange::Promote { id, revision };
        self.node
            .apply_standby_change(self.term, change, |cluster_config| {
                if let Some(lineage) = &mut cluster_config.history {
                    lineage.promotions += 1;
                }
            })
            .await?;

        tracing::info!(revision, "promoted: this cluster accepts writes now");
        Ok(())
    }

    /// Skips revisions, and begins a new history.
    pub(super) async fn force_promotion(self) -> Result<(), ReplicationError> {
        self.begin_promotion().await?;
        let role = self.node.role();
        let revision = self.node.store().revision();
        // A seeding standby has copied only part of a full backup. The fallback is the revision of
        // its last complete state.
        let fallback = self
            .node
            .cluster_config()
            .fallback
            .filter(|_| matches!(role, Role::Seeding { .. }));

        let target = self.node.choose_skip_target(0)?;
        test_only_bug!("forced-promotion-skips-one-epoch" => let target = (revision / kv_core::ERA_REVISIONS + 1) * kv_core::ERA_REVISIONS);
        // The history is still needed to revert to a fallback.
        let skip = match fallback {
            Some(_) => RevisionSkip::KeepHistory,
            None => RevisionSkip::CompactHistory,
        };

        let lineage = Lineage::new(rand::random(), target);
        let is_forced = true;
        let change = StandbyChange::Copy(skip.copy_to(target));
        let entry = self.node.prepare_standby_change(change, |cluster_config| {
            cluster_config.history = Some(lineage.forked_from(
                cluster_config.history.as_ref(),
                fallback.unwrap_or(revision),
                is_forced,
            ));
            cluster_config.fallback = fallback;
            // From here on, the promotion can only be completed, not abandoned.
            cluster_config.is_forcing = true;
            cluster_config.replaced_cluster = role.remote_cluster_id();
        });
        self.node.apply_skip(self.term, &entry).await?;

        self.finish_forced_promotion().await
    }

    /// Completes a forced promotion. Safe to interrupt and to repeat.
    pub(super) async fn finish_forced_promotion(self) -> Result<(), ReplicationError> {
        let id = self.begin_promotion().await?;
        let store = self.node.store();
        let cluster_config = self.node.cluster_config();

        if let Some(fallback) = cluster_config.fallback
            && cluster_config.is_forcing
            && fallback >= store.compacted()
        {
            tracing::warn!(
                fallback,
                "reverting to the last complete state, because a full backup was copied only in part"
            );
            self.revert_to_revision(fallback).await?;
            // Compact the history, which contains the partly copied backup.
            let revision = store.revision();
            self.apply_change(StandbyChange::Copy(Copied {
                revision,
                compacted: revision,
                ..Copied::default()
            }))
            .await?;
        }

        let revision = store.revision();
        self.apply_change(StandbyChange::Promote { id, revision })
            .await?;
        tracing::info!(revision, "promoted: this cluster accepts writes now");
        Ok(())
    }

    /// Restores the state that every key had at `revision`, by writing new revisions.
    async fn revert_to_revision(self, revision: i64) -> Result<(), ReplicationError> {
        // Visit the keys that exist now, and then those that existed at `revision`, which may have
        // been deleted since.
        for list_revision in [CURRENT_REVISION, revision] {
            let mut from = Bytes::from_static(LOWEST_KEY);
            loop {
                let RevertPage { records, next_key } =
                    block_in_place(|| self.plan_revert_page(from, list_revision, revision))?;
                if let Some((last_revision, _)) = records.last() {
                    let revision = last_revision.main;
                    let authors = &[];
                    let compacted_revision = 0;
                    self.apply_copy(
                        Copied {
                            records,
                            revision,
                            ..Copied::default()
                        },
                        authors,
                        compacted_revision,
                    )
                    .await?;
                }

                let Some(next_key) = next_key else {
                    break;
                };
                from = next_key;
            }
        }
        Ok(())
    }

    /// Lists a page of the keys that exist at `list_revision`, and returns the records that revert
    /// them to `target_revision`. Each record has a revision of its own.
    fn plan_revert_page(
        self,
        from: Bytes,
        list_revision: i64,
        target_revision: i64,
    ) -> Result<RevertPage, ReplicationError> {
        let store = self.node.store();
        let page = Range {
            key: from,
            range_end: Bytes::from_static(NO_UPPER_BOUND),
            limit: PAGE_KEYS,
            revision: list_revision,
            keys_only: true,
            ..Range::default()
        };
        let page = store.range(&page)?.result;

        let read_at = |key: &Bytes, revision| -> Result<_, ReplicationError> {
            let request = Range {
                key: key.clone(),
                revision,
                ..Range::default()
            };
            Ok(store.range(&request)?.result.kvs.pop())
        };
        let compared_fields =
            |kv: &KeyValue| (kv.value.clone(), kv.lease, kv.create_revision, kv.version);

        let mut records = Vec::new();
        for key in page.kvs.iter().map(|kv| &kv.key) {
            let is_unchanged = store
                .with_state(|state| state.last_write(key))
                .is_some_and(|mod_revision| mod_revision <= target_revision);
            if is_unchanged {
                continue;
            }

            let target = read_at(key, target_revision)?;
            let current = read_at(key, CURRENT_REVISION)?;
            if target.as_ref().map(compared_fields) == current.as_ref().map(compared_fields) {
                continue;
            }

            // The records of this page get consecutive revisions after the current one.
            let main = store.revision() + 1 + records.len() as i64;
            let record = match target {
                Some(kv) => Record::Put(KeyValue {
                    mod_revision: main,
                    ..kv
                }),
                None => Record::Delete { key: key.clone() },
            };
            records.push((Revision { main, sub: 0 }, record));
        }

        // Appending a zero byte gives the key that sorts directly after the last one.
        let next_key = match page.kvs.last() {
            Some(last) if page.more => Some([&last.key[..], &[0]].concat().into()),
            _ => None,
        };
        Ok(RevertPage { records, next_key })
    }
}

struct RevertPage {
    records: Vec<(Revision, Record)>,
    /// Where the next page begins; `None` after the last one.
    next_key: Option<Bytes>,
}
