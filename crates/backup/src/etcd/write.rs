//! Writes a backup as an etcd database.

use kv_core::{
    AuthMetadata, Authorship, MetadataEntry, PasswordHash, Permission, PermissionKind, Record,
    Revision, User,
};
use kv_proto::{authpb, mvccpb};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    APPLIED, AUTHORS, BUCKETS, COMPACTED, DELETED, Lease, REVISION_BYTES, SCHEDULED, StoredRole,
    StoredUser,
    origin::{self, Origin},
};
use crate::{
    bolt::{Layout, Outline},
    error::HASH_BYTES,
};

/// Bytes that are sent at a time.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// What a database contains besides records.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// The compacted revision; -1 for none.
    pub compacted: i64,
    /// The last applied entry of the log, and its term.
    pub applied: (u64, u64),
    /// Leases, users and roles.
    pub metadata: Vec<MetadataEntry>,
}

/// Writes a backup in pieces, each with the number of bytes that follow it. Stops when `send`
/// returns `false`.
///
/// `records` is called twice and must return the same records, in the order of their revisions.
///
/// # Errors
/// Those of the records.
pub fn write<I, E>(
    state: &State,
    records: impl Fn() -> I,
    send: &mut impl FnMut(Vec<u8>, u64) -> bool,
) -> Result<(), E>
where
    I: Iterator<Item = Result<(Revision, Record), E>>,
{
    write_with_authors(state, records, std::iter::empty, send)
}

/// Like [`write()`], with the authors of the revisions, in groups as [`Authorship::encode`] takes
/// them. `authors` is called twice, too.
///
/// # Errors
/// Those of the records and authors.
pub fn write_with_authors<I, A, E>(
    state: &State,
    records: impl Fn() -> I,
    authors: impl Fn() -> A,
    send: &mut impl FnMut(Vec<u8>, u64) -> bool,
) -> Result<(), E>
where
    I: Iterator<Item = Result<(Revision, Record), E>>,
    A: Iterator<Item = Result<Vec<Authorship>, E>>,
{
    write_with_origin(state, &Origin::default(), records, authors, send)
}

/// Like [`write_with_authors`], and records the source of the backup.
///
/// # Errors
/// Those of the records and authors.
pub fn write_with_origin<I, A, E>(
    state: &State,
    origin: &Origin,
    records: impl Fn() -> I,
    authors: impl Fn() -> A,
    send: &mut impl FnMut(Vec<u8>, u64) -> bool,
) -> Result<(), E>
where
    I: Iterator<Item = Result<(Revision, Record), E>>,
    A: Iterator<Item = Result<Vec<Authorship>, E>>,
{
    let mut small = state.buckets();
    small.push((origin::BUCKET, origin.entries()));
    let small = |name: &'static str| {
        let bucket = small.iter().filter(move |(bucket, _)| *bucket == name);
        bucket.flat_map(|(_, entries)| entries)
    };
    let authors = || authors().map(|group| group.map(|group| authors_entry(&group)));
    let mut outlines = Vec::new();
    for name in BUCKETS.into_iter().chain([AUTHORS, origin::BUCKET]) {
        // Our own buckets are left out if they are empty.
        let mut outline = BUCKETS.contains(&name).then(Outline::default);
        let mut add =
            |key: &[u8], value_bytes| outline.get_or_insert_default().add(key, value_bytes);
        small(name).for_each(|(key, value)| add(key, value.len()));
        for record in (name == "key").then(&records).into_iter().flatten() {
            let (at, record) = record?;
            add(&revision(at, &record), message(&record).encoded_len());
        }
        for entry in (name == AUTHORS).then(&authors).into_iter().flatten() {
            let (key, value) = entry?;
            add(&key, value.len());
        }
        outlines.extend(outline.map(|outline| (name, outline)));
    }
    let names: Vec<&'static str> = outlines.iter().map(|(name, _)| *name).collect();
    let (layout, buckets) = Layout::new(outlines);
    let mut out = Pieces {
        hasher: Sha256::new(),
        piece: layout.head(),
        left: layout.bytes() + HASH_BYTES as u64,
        send,
    };
    let record = |(at, record): (Revision, Record)| {
        (revision(at, &record), message(&record).encode_to_vec())
    };
    for (name, mut bucket) in names.into_iter().zip(buckets) {
        let entries: Box<dyn Iterator<Item = Result<Entry, E>>> = match name {
            "key" => Box::new(records().map(|read| read.map(record))),
            AUTHORS => Box::new(authors()),
            _ => Box::new(small(name).cloned().map(Ok)),
        };
        for entry in entries {
            let (key, value) = entry?;
            if !bucket.add(&key, &value).is_none_or(|page| out.add(&page)) {
                return Ok(());
            }
        }
        if !out.add(&bucket.finish()) {
            return Ok(());
        }
    }
    out.finish();
    Ok(())
}

fn authors_entry(group: &[Authorship]) -> Entry {
    let first = group.first().map_or(0, |first| first.revision);
    (first.to_be_bytes().to_vec(), Authorship::encode(group))
}

struct Pieces<'a, F> {
    hasher: Sha256,
    piece: Vec<u8>,
    left: u64,
    send: &'a mut F,
}

impl<F: FnMut(Vec<u8>, u64) -> bool> Pieces<'_, F> {
    fn add(&mut self, bytes: &[u8]) -> bool {
        // The branches of a large bucket are longer than the messages that clients accept.
        bytes.chunks(PIECE_BYTES).all(|part| {
            self.piece.extend_from_slice(part);
            self.piece.len() < PIECE_BYTES || self.flush()
        })
    }

    fn flush(&mut self) -> bool {
        let piece = std::mem::take(&mut self.piece);
        self.hasher.update(&piece);
        self.left -= piece.len() as u64;
        (self.send)(piece, self.left)
    }

    fn finish(mut self) {
        if self.flush() {
            let hash = self.hasher.finalize().to_vec();
            (self.send)(hash, 0);
        }
    }
}

type Entry = (Vec<u8>, Vec<u8>);
type Entries = Vec<Entry>;

impl State {
    /// The entries of the small buckets, in the order of their keys.
    fn buckets(&self) -> Vec<(&'static str, Entries)> {
        let mut leases = Entries::new();
        let mut users = Entries::new();
        let mut roles = Entries::new();
        let mut auth = Entries::new();
        for entry in &self.metadata {
            match entry {
                MetadataEntry::Lease { id, term } => {
                    let lease = Lease {
                        id: *id,
                        ttl_s: term.ttl_s,
                    };
                    leases.push((id.to_be_bytes().to_vec(), lease.encode_to_vec()));
                }
                MetadataEntry::Auth(AuthMetadata::Settings(settings)) => {
                    auth.push((
                        b"authEnabled".to_vec(),
                        vec![u8::from(settings.secret.is_some())],
                    ));
                    auth.push((
                        b"authRevision".to_vec(),
                        settings.revision.to_be_bytes().to_vec(),
                    ));
                }
                MetadataEntry::Auth(AuthMetadata::User { name, user }) => {
                    users.push((
                        name.clone().into_bytes(),
                        stored_user(name, user).encode_to_vec(),
                    ));
                }
                MetadataEntry::Auth(AuthMetadata::Role { name, permissions }) => {
                    roles.push((
                        name.clone().into_bytes(),
                        stored_role(name, permissions).encode_to_vec(),
                    ));
                }
                // The clock only matters for the remaining time of leases. The others belong to a
                // cluster.
                MetadataEntry::Clock { .. }
                | MetadataEntry::Alarm(_)
                | MetadataEntry::Source(_) => {}
            }
        }
        // Keys sort as bytes, which puts negative lease IDs last.
        leases.sort();
        let (index, term) = self.applied;
        let mut meta = vec![(APPLIED.to_vec(), index.to_be_bytes().to_vec())];
        if self.compacted > 0 {
            let at = Revision {
                main: self.compacted,
                sub: 0,
            };
            meta.extend(
                [COMPACTED, SCHEDULED].map(|name| (name.to_vec(), revision_bytes(at).to_vec())),
            );
        }
        meta.push((b"term".to_vec(), term.to_be_bytes().to_vec()));
        vec![
            ("auth", auth),
            ("authRoles", roles),
            ("authUsers", users),
            ("lease", leases),
            ("meta", meta),
        ]
    }
}

fn stored_user(name: &str, user: &User) -> StoredUser {
    let password = user.password.clone().unwrap_or(PasswordHash(String::new()));
    StoredUser {
        name: name.to_owned().into(),
        password: password.0.into(),
        roles: user.roles.iter().cloned().collect(),
        options: Some(authpb::UserAddOptions {
            no_password: user.no_password,
        }),
    }
}

fn stored_role(name: &str, permissions: &[Permission]) -> StoredRole {
    let permission = |Permission { kind, range }: &Permission| authpb::Permission {
        perm_type: match kind {
            PermissionKind::Read => authpb::permission::Type::Read,
            PermissionKind::Write => authpb::permission::Type::Write,
            PermissionKind::ReadWrite => authpb::permission::Type::Readwrite,
        }
        .into(),
        key: range.key.clone(),
        range_end: range.range_end.clone(),
    };
    StoredRole {
        name: name.to_owned().into(),
        permissions: permissions.iter().map(permission).collect(),
    }
}

fn revision_bytes(at: Revision) -> [u8; REVISION_BYTES] {
    let mut bytes = [b'_'; REVISION_BYTES];
    bytes[..8].copy_from_slice(&at.main.to_be_bytes());
    bytes[9..].copy_from_slice(&at.sub.to_be_bytes());
    bytes
}

fn revision(at: Revision, record: &Record) -> Vec<u8> {
    let mut bytes = revision_bytes(at).to_vec();
    if let Record::Delete { .. } = record {
        bytes.push(DELETED);
    }
    bytes
}

fn message(record: &Record) -> mvccpb::KeyValue {
    match record {
        Record::Put(kv) => mvccpb::KeyValue {
            key: kv.key.clone(),
            value: kv.value.clone(),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        },
        Record::Delete { key } => mvccpb::KeyValue {
            key: key.clone(),
            ..mvccpb::KeyValue::default()
        },
    }
}
