//! A real store that stands in for a cluster, with a record of its state at each revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_archive::{ArchiveError, Cluster, Digest, WriterIdentity};
use kv_backup::etcd;
use kv_core::{
    AuthCommand, Caller, Changes, Command, DeleteRange, LeaseGrant, LeaseRevoke, Position, Put,
    Range, Record, SharedMetadata,
};
use kv_store::{HistoryError, Options, Store};
use rand::{RngExt, rngs::StdRng};

pub(crate) const FIRST_CLUSTER_ID: u64 = 7;

/// The state at a revision, with all changes to leases and roles before the next one.
pub(crate) struct RevisionState {
    /// When its revision was written.
    pub(crate) unix_ms: u64,
    /// The number of keys, and their hash.
    pub(crate) key_digest: (usize, u128),
    /// Leases, users and roles.
    pub(crate) metadata: SharedMetadata,
}

pub(crate) struct SourceCluster {
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
    pub(crate) states: BTreeMap<i64, RevisionState>,
    /// The cluster's identity, if it has a cluster configuration.
    pub(crate) writer: Option<WriterIdentity>,
    /// The size limit of one call of `changes`.
    read_bytes_max: usize,
    cluster_id: u64,
}

impl SourceCluster {
    pub(crate) fn new(read_bytes_max: usize) -> SourceCluster {
        SourceCluster::with_cluster_id(FIRST_CLUSTER_ID, read_bytes_max)
    }

    pub(crate) fn with_cluster_id(cluster_id: u64, read_bytes_max: usize) -> SourceCluster {
        let options = Options {
            cluster_id: Some(cluster_id),
            ..Options::default()
        };
        let mut source = SourceCluster {
            store: Store::in_memory(options).unwrap(),
            now_ms: 1_000_000,
            states: BTreeMap::new(),
            writer: None,
            read_bytes_max,
            cluster_id,
        };

        // This changes nothing, but records the state of the first revision.
        source.apply(Command::LeaseRevoke(LeaseRevoke { id: 1 }));
        source
    }

    pub(crate) fn apply_random_write(&mut self, rng: &mut StdRng) {
        let random_key = |rng: &mut StdRng| Bytes::from(format!("key{}", rng.random_range(0..10)));
        let id = rng.random_range(1..4);

        self.apply(match rng.random_range(0..12) {
            0 => Command::DeleteRange(DeleteRange {
                key: random_key(rng),
                range_end: random_key(rng),
                prev_kv: false,
            }),
            1 | 2 => Command::LeaseGrant(LeaseGrant {
                id,
                ttl_s: rng.random_range(10..100),
                now_ms: 0,
            }),
            3 => Command::LeaseRevoke(LeaseRevoke { id }),
            4 => Command::Auth(AuthCommand::RoleAdd {
                name: format!("role{id}"),
            }),
            5 => Command::Auth(AuthCommand::RoleDelete {
                name: format!("role{id}"),
            }),
            // One of the six remaining draws attaches a lease to the key.
            draw => Command::Put(Put {
                key: random_key(rng),
                value: self.now_ms.to_string().into(),
                lease: if draw == 6 { id } else { 0 },
                ..Put::default()
            }),
        });
    }

    /// Advances the clock by 10 ms, applies the command, and records the resulting state.
    pub(crate) fn apply(&mut self, command: Command) {
        self.now_ms += 10;
        let index = self.store.applied().map_or(1, |point| point.index + 1);
        // Attach the caller, the time and the client's address.
        let command = command.sent(Caller::Anonymous, self.now_ms, "10.0.0.1".to_owned());
        let raft_state = Bytes::new();
        self.store
            .apply(&[(index, Some(command))], raft_state)
            .unwrap();

        let all_keys = Range {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Range::default()
        };
        let mut digest = Digest::default();
        for kv in self.store.range(&all_keys).unwrap().result.kvs {
            digest.add(&Record::Put(kv));
        }

        let recorded = self
            .states
            .entry(self.store.revision())
            .or_insert(RevisionState {
                unix_ms: self.now_ms,
                key_digest: digest.finish(),
                metadata: SharedMetadata::default(),
            });
        // Leases and roles change without a new revision, so the latest ones replace those
        // recorded.
        recorded.metadata = self
            .store
            .with_state(|state| SharedMetadata::of(state.metadata()));
    }

    /// The current position, and a full backup in chunks.
    pub(crate) fn backup(&self) -> (Position, Vec<Bytes>) {
        let view = self.store.snapshot().unwrap();
        let header = view.header();
        let mut chunks = Vec::new();
        let term = 1;
        let state = etcd::State {
            compacted: header.compacted,
            applied: (header.index, term),
            metadata: view.metadata().to_vec(),
        };

        etcd::write_with_authors(
            &state,
            || view.records(),
            || view.authors(),
            &mut |chunk, _remaining_bytes| {
                chunks.push(Bytes::from(chunk));
                // Asks for the next chunk.
                true
            },
        )
        .unwrap();

        let revision = header.revision;
        let index = header.index;
        (Position { revision, index }, chunks)
    }
}

impl Cluster for SourceCluster {
    fn id(&self) -> u64 {
        self.cluster_id
    }

    /// Every cluster but the first counts as restored from another, and so may add a timeline.
    fn is_descendant(&self) -> bool {
        self.cluster_id != FIRST_CLUSTER_ID
    }

    fn writer(&self) -> Option<WriterIdentity> {
        self.writer.clone()
    }

    async fn catch_up(&self) -> Result<(), ArchiveError> {
        Ok(())
    }

    async fn changes(&self, from: Position) -> Result<Option<Changes>, ArchiveError> {
        let mut changes = match self.store.changes(from, self.read_bytes_max) {
            Err(HistoryError::Compacted(_)) => return Ok(None),
            changes => changes.unwrap(),
        };
        changes.read_ms = self.now_ms;
        Ok(Some(changes))
    }
}
