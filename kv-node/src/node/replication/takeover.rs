//! The last steps of a promotion.

use std::ops::ControlFlow;

use bytes::Bytes;
use kv_core::{
    Copied, KeyValue, Range, Record, Revision, StandbyChange,
    internals::{Epoch, Lineage, Promotion, Role},
};

use super::{copy::Leader, error::ReplicationError};
use crate::runtime::blocking::block_in_place;

/// Keys that are compared at a time. Their values may be large.
const PAGE_KEYS: i64 = 256;

impl Leader<'_> {
    /// Waits for a copy that was cancelled and is still on its way through the log. Returns the ID
    /// of the promotion.
    async fn settle(self) -> Result<u64, ReplicationError> {
        let source = self
            .node
            .store()
            .with_state(|state| state.source().copied());
        let id = Promotion::from_source(source)
            .unwrap_or(Promotion::Forced)
            .id();
        self.change(StandbyChange::Cutover { id })
            .await
            .map(|()| id)
    }

    /// Continues the history of the primary, which has stopped.
    pub(super) async fn promote(self) -> Result<(), ReplicationError> {
        let id = self.settle().await?;
        let revision = self.node.store().revision();
        let next_primary_term = |cluster_config: &mut crate::format::types::ClusterConfig| {
            if let Some(history) = &mut cluster_config.history {
                history.promotions += 1;
            }
        };
        self.node
            .change_role(
                self.term,
                StandbyChange::Promote { id, revision },
                next_primary_term,
            )
            .await?;
        tracing::info!(revision, "promoted: this cluster accepts writes now");
        Ok(())
    }

    /// Begins a new history in a later epoch.
    pub(super) async fn force(self) -> Result<(), ReplicationError> {
        self.settle().await?;
        let role = self.node.role();
        let revision = self.node.store().revision();
        let fallback = self
            .node
            .cluster_config()
            .fallback
            .filter(|_| matches!(role, Role::Seeding { .. }));
        // The cluster that has replaced a diverged one is in the next epoch.
        let epoch =
            Epoch::from_revision(revision).0 + 1 + i64::from(matches!(role, Role::Diverged { .. }));
        let mut skip = Copied::era(epoch);
        if fallback.is_some() {
            skip.compacted = 0;
        }
        let history = Lineage::new(rand::random(), skip.revision);
        let fork = |cluster_config: &mut crate::format::types::ClusterConfig| {
            cluster_config.history = Some(history.forked_from(
                cluster_config.history.as_ref(),
                fallback.unwrap_or(revision),
                true,
            ));
            cluster_config.fallback = fallback;
            cluster_config.is_forcing = true;
            cluster_config.replaced_cluster = role.remote_cluster_id();
        };
        self.node
            .change_role(self.term, StandbyChange::Copy(skip), fork)
            .await?;
        self.finish_forcing().await
    }

    /// Completes a forced promotion. Safe to interrupt and to repeat.
    pub(super) async fn finish_forcing(self) -> Result<(), ReplicationError> {
        let id = self.settle().await?;
        let store = self.node.store();
        let cluster_config = self.node.cluster_config();
        if let Some(fallback) = cluster_config
            .fallback
            .filter(|at| cluster_config.is_forcing && *at >= store.compacted())
        {
            tracing::warn!(
                fallback,
                "reverting to the last complete state, because a full backup was copied only in part"
            );
            self.fall_back(fallback).await?;
            let revision = store.revision();
            self.change(StandbyChange::Copy(Copied {
                revision,
                compacted: revision,
                ..Copied::default()
            }))
            .await?;
        }
        let revision = store.revision();
        self.change(StandbyChange::Promote { id, revision }).await?;
        tracing::info!(revision, "promoted: this cluster accepts writes now");
        Ok(())
    }

    /// Makes every key what it was at a revision, in new revisions.
    async fn fall_back(self, revision: i64) -> Result<(), ReplicationError> {
        // The keys that exist now, and then those that existed then.
        for listed_at in [0, revision] {
            let mut from = Bytes::from_static(&[0]);
            loop {
                let (records, next) =
                    block_in_place(|| self.differences(from, listed_at, revision))?;
                if let Some((last, _)) = records.last() {
                    let revision = last.main;
                    self.copy(
                        Copied {
                            records,
                            revision,
                            ..Copied::default()
                        },
                        &[],
                        0,
                    )
                    .await?;
                }
                let ControlFlow::Continue(next) = next else {
                    break;
                };
                from = next;
            }
        }
        Ok(())
    }

    /// The records that make a page of keys what they were at `wanted_at`, one to a revision, and
    /// the key of the next page.
    fn differences(
        self,
        from: Bytes,
        listed_at: i64,
        wanted_at: i64,
    ) -> Result<Page, ReplicationError> {
        let store = self.node.store();
        let page = Range {
            key: from,
            range_end: Bytes::from_static(&[0]),
            limit: PAGE_KEYS,
            revision: listed_at,
            keys_only: true,
            ..Range::default()
        };
        let page = store.range(&page)?.result;
        let value = |key: &Bytes, revision| {
            Ok::<_, ReplicationError>(
                store
                    .range(&Range {
                        key: key.clone(),
                        revision,
                        ..Range::default()
                    })?
                    .result
                    .kvs
                    .pop(),
            )
        };
        let essence = |kv: &KeyValue| (kv.value.clone(), kv.lease, kv.create_revision, kv.version);
        let mut records = Vec::new();
        for key in page.kvs.iter().map(|kv| &kv.key) {
            if store
                .with_state(|state| state.last_write(key))
                .is_some_and(|last| last <= wanted_at)
            {
                continue;
            }
            let wanted = value(key, wanted_at)?;
            if wanted.as_ref().map(essence) == value(key, 0)?.as_ref().map(essence) {
                continue;
            }
            let main = store.revision() + 1 + records.len() as i64;
            let record = wanted.map_or(Record::Delete { key: key.clone() }, |kv| {
                Record::Put(KeyValue {
                    mod_revision: main,
                    ..kv
                })
            });
            records.push((Revision { main, sub: 0 }, record));
        }
        let next = page
            .kvs
            .last()
            .filter(|_| page.more)
            .map(|last| [&last.key[..], &[0]].concat().into());
        Ok((
            records,
            next.map_or(ControlFlow::Break(()), ControlFlow::Continue),
        ))
    }
}

type Page = (Vec<(Revision, Record)>, ControlFlow<(), Bytes>);
