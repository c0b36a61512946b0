//! A real store that stands in for a cluster, with a record of its state at each revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_archive::{ArchiveError, Cluster, Digest, internals::Writer};
use kv_backup::etcd;
use kv_core::{
    AuthCommand, Caller, Changes, Command, DeleteRange, LeaseGrant, LeaseRevoke, Position, Put,
    Range, Record, SharedMetadata,
};
use kv_store::{HistoryError, Options, Store};
use rand::{RngExt, rngs::StdRng};

/// The state just before the next revision.
pub(crate) struct Moment {
    /// When its revision was written.
    pub(crate) unix_ms: u64,
    pub(crate) keys: (usize, u128),
    pub(crate) metadata: SharedMetadata,
}

pub(crate) struct Source {
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
    pub(crate) moments: BTreeMap<i64, Moment>,
    /// The cluster's identity, if it has a cluster configuration.
    pub(crate) writer: Option<Writer>,
    /// The size limit of one read, in bytes.
    bytes_max: usize,
    cluster_id: u64,
}

impl Source {
    pub(crate) fn new(bytes_max: usize) -> Source {
        Source::of_cluster(7, bytes_max)
    }

    pub(crate) fn of_cluster(cluster_id: u64, bytes_max: usize) -> Source {
        let options = Options {
            cluster_id: Some(cluster_id),
            ..Options::default()
        };
        let mut source = Source {
            store: Store::in_memory(options).unwrap(),
            now_ms: 1_000_000,
            moments: BTreeMap::new(),
            writer: None,
            bytes_max,
            cluster_id,
        };
        source.apply(Command::LeaseRevoke(LeaseRevoke { id: 1 }));
        source
    }

    pub(crate) fn write(&mut self, rng: &mut StdRng) {
        let key = |rng: &mut StdRng| Bytes::from(format!("key{}", rng.random_range(0..10)));
        let id = rng.random_range(1..4);
        self.apply(match rng.random_range(0..12) {
            0 => Command::DeleteRange(DeleteRange {
                key: key(rng),
                range_end: key(rng),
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
            kind => Command::Put(Put {
                key: key(rng),
                value: self.now_ms.to_string().into(),
                lease: if kind == 6 { id } else { 0 },
                ..Put::default()
            }),
        });
    }

    pub(crate) fn apply(&mut self, command: Command) {
        self.now_ms += 10;
        let index = self.store.applied().map_or(1, |point| point.index + 1);
        let command = command.sent(Caller::Anonymous, self.now_ms, "10.0.0.1".to_owned());
        self.store
            .apply(&[(index, Some(command))], Bytes::new())
            .unwrap();
        let all = Range {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Range::default()
        };
        let mut digest = Digest::default();
        for kv in self.store.range(&all).unwrap().result.kvs {
            digest.add(&Record::Put(kv));
        }
        let moment = self.moments.entry(self.store.revision()).or_insert(Moment {
            unix_ms: self.now_ms,
            keys: digest.finish(),
            metadata: SharedMetadata::default(),
        });
        moment.metadata = self
            .store
            .with_state(|state| SharedMetadata::of(state.metadata()));
    }

    pub(crate) fn backup(&self) -> (Position, Vec<Bytes>) {
        let view = self.store.snapshot().unwrap();
        let header = view.header();
        let mut pieces = Vec::new();
        let state = etcd::State {
            compacted: header.compacted,
            applied: (header.index, 1),
            metadata: view.metadata().to_vec(),
        };
        let mut collect = |piece, _| {
            pieces.push(Bytes::from(piece));
            true
        };
        etcd::write_with_authors(&state, || view.records(), || view.authors(), &mut collect)
            .unwrap();
        let revision = header.revision;
        let index = header.index;
        (Position { revision, index }, pieces)
    }
}

impl Cluster for Source {
    fn id(&self) -> u64 {
        self.cluster_id
    }

    fn is_descendant(&self) -> bool {
        self.cluster_id != 7
    }

    fn writer(&self) -> Option<Writer> {
        self.writer.clone()
    }

    async fn catch_up(&self) -> Result<(), ArchiveError> {
        Ok(())
    }

    async fn changes(&self, from: Position) -> Result<Option<Changes>, ArchiveError> {
        let mut changes = match self.store.changes(from, self.bytes_max) {
            Err(HistoryError::Compacted(_)) => return Ok(None),
            changes => changes.unwrap(),
        };
        changes.read_ms = self.now_ms;
        Ok(Some(changes))
    }
}
