//! Runs openraft's test suite for log storage on our log.
//!
//! The suite also applies entries with gaps to a state machine. Ours rejects gaps, because openraft
//! itself never creates them, so the suite gets a minimal state machine.

use std::{io, sync::Arc};

use futures::{Stream, TryStreamExt};
use kv_node::{EntryOutcome, LogId, LogStore, SnapshotMeta, StoredMembership, TypeConfig};
use kv_wal::{Options, Wal, sim::SimDisk};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageError,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use parking_lot::Mutex;

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, ()>;

#[derive(Clone, Default)]
pub(crate) struct MinimalStateMachine {
    last_applied: Option<LogId>,
    membership: StoredMembership,
    /// Shared with the builder, because its snapshot becomes the current one of the state machine.
    snapshot: Arc<Mutex<Option<SnapshotMeta>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for MinimalStateMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        };
        *self.snapshot.lock() = Some(meta.clone());
        Ok(Snapshot { meta, snapshot: () })
    }
}

impl RaftStateMachine<TypeConfig> for MinimalStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = MinimalStateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.last_applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                // This state machine executes no commands, so it has no outcome to report.
                let outcome = None;
                responder.send(EntryOutcome(outcome));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> MinimalStateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> io::Result<()> {
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        *self.snapshot.lock() = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self
            .snapshot
            .lock()
            .clone()
            .map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct SuiteStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, MinimalStateMachine> for SuiteStoreBuilder {
    async fn build(&self) -> Result<((), LogStore, MinimalStateMachine), StorageError<TypeConfig>> {
        let (wal, _) = Wal::open(Arc::new(SimDisk::new()), Options::default()).unwrap();
        Ok(((), LogStore::new(wal), MinimalStateMachine::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_openrafts_suite() {
    Suite::test_all(SuiteStoreBuilder).await.unwrap();
}
