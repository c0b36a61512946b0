//! Writes a backup as an etcd database.

use kv_core::{
    AuthMetadata, Authorship, KeyValue, MetadataEntry, PasswordHash, Permission, PermissionKind,
    Record, Revision, SkipTarget, User,
};
use kv_proto::{authpb, mvccpb};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    AUTHORS_BUCKET, CONSISTENT_INDEX_KEY, ETCD_BUCKETS, FINISHED_COMPACTION_KEY, REVISION_BYTES,
    SCHEDULED_COMPACTION_KEY, StoredLease, StoredRole, StoredUser, TOMBSTONE_MARK,
    origin::{self, BackupOrigin},
};
use crate::{
    bolt::{BucketOutline, FileLayout},
    error::HASH_BYTES,
};

/// Bytes that are sent at a time.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// What a database contains besides records.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// The compacted revision; -1 for none.
    pub compacted: i64,
    /// The index and the term of the last applied Raft entry.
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
    write_with_origin(state, &BackupOrigin::default(), records, authors, send)
}

/// Like [`write_with_authors`], and records the source of the backup.
///
/// # Errors
/// Those of the records and authors.
pub fn write_with_origin<I, A, E>(
    state: &State,
    origin: &BackupOrigin,
    records: impl Fn() -> I,
    authors: impl Fn() -> A,
    send: &mut impl FnMut(Vec<u8>, u64) -> bool,
) -> Result<(), E>
where
    I: Iterator<Item = Result<(Revision, Record), E>>,
    A: Iterator<Item = Result<Vec<Authorship>, E>>,
{
    let mut metadata_buckets = state.metadata_buckets();
    metadata_buckets.push((origin::BUCKET, origin.entries()));

    // The first pass measures all entries, which decides the layout of the file.
    let outlines = measure_buckets(&metadata_buckets, &records, &authors)?;
    let names: Vec<&'static str> = outlines.iter().map(|(name, _)| *name).collect();
    let (layout, buckets) = FileLayout::new(outlines);

    // The second pass writes the pages.
    let mut sender = ChunkSender {
        hasher: Sha256::new(),
        buffer: layout.header_pages(),
        remaining_bytes: layout.size_bytes() + HASH_BYTES as u64,
        send,
    };
    for (name, mut bucket) in names.into_iter().zip(buckets) {
        let entries: Box<dyn Iterator<Item = Result<Entry, E>>> = match name {
            "key" => Box::new(
                records()
                    .map(|result| result.map(|(revision, record)| record_entry(revision, &record))),
            ),
            AUTHORS_BUCKET => {
                Box::new(authors().map(|group| group.map(|group| authors_entry(&group))))
            }
            _ => Box::new(
                bucket_entries(&metadata_buckets, name)
                    .iter()
                    .cloned()
                    .map(Ok),
            ),
        };
        for entry in entries {
            let (key, value) = entry?;
            if let Some(page) = bucket.add(&key, &value)
                && !sender.add(&page)
            {
                return Ok(());
            }
        }
        if !sender.add(&bucket.finish()) {
            return Ok(());
        }
    }

    sender.finish();
    Ok(())
}

/// The records for a backup at `revision`. A backup takes its revision from its last record or its
/// compaction, and a cluster that has just skipped revisions has neither. It then gets a record
/// without a key, as etcdutl writes for `--bump-revision`.
pub fn records_ending_at<E>(
    revision: i64,
    compacted: i64,
    mut records: impl Iterator<Item = Result<(Revision, Record), E>>,
) -> impl Iterator<Item = Result<(Revision, Record), E>> {
    let mut needs_mark = revision > compacted.max(SkipTarget::FALLBACK_REVISIONS);
    std::iter::from_fn(move || {
        let Some(record) = records.next() else {
            let at = Revision {
                main: revision,
                sub: 0,
            };
            let mark = Record::Put(KeyValue::default());
            return std::mem::take(&mut needs_mark).then_some(Ok((at, mark)));
        };

        needs_mark &= !matches!(&record, Ok((at, _)) if at.main >= revision);
        Some(record)
    })
}

/// The sizes of the entries in each bucket that the file will contain.
fn measure_buckets<I, A, E>(
    metadata_buckets: &[(&str, Entries)],
    records: &impl Fn() -> I,
    authors: &impl Fn() -> A,
) -> Result<Vec<(&'static str, BucketOutline)>, E>
where
    I: Iterator<Item = Result<(Revision, Record), E>>,
    A: Iterator<Item = Result<Vec<Authorship>, E>>,
{
    let mut outlines = Vec::new();
    for name in ETCD_BUCKETS
        .into_iter()
        .chain([AUTHORS_BUCKET, origin::BUCKET])
    {
        // etcd's buckets always exist. Quorate's buckets get an outline only with their first
        // entry, so they are left out if they are empty.
        let mut outline = ETCD_BUCKETS.contains(&name).then(BucketOutline::default);
        let mut add =
            |key: &[u8], value_bytes| outline.get_or_insert_default().add(key, value_bytes);

        for (key, value) in bucket_entries(metadata_buckets, name) {
            add(key, value.len());
        }
        if name == "key" {
            for record in records() {
                let (revision, record) = record?;
                add(
                    &record_key(revision, &record),
                    stored_record(&record).encoded_len(),
                );
            }
        }
        if name == AUTHORS_BUCKET {
            for group in authors() {
                let (key, value) = authors_entry(&group?);
                add(&key, value.len());
            }
        }

        if let Some(outline) = outline {
            outlines.push((name, outline));
        }
    }
    Ok(outlines)
}

fn bucket_entries<'a>(buckets: &'a [(&str, Entries)], name: &str) -> &'a [Entry] {
    match buckets.iter().find(|(bucket, _)| *bucket == name) {
        Some((_, entries)) => entries.as_slice(),
        None => &[],
    }
}

fn record_entry(revision: Revision, record: &Record) -> Entry {
    (
        record_key(revision, record),
        stored_record(record).encode_to_vec(),
    )
}

/// The entry for a group of authors, whose key is the group's first revision.
fn authors_entry(group: &[Authorship]) -> Entry {
    let first_revision = group.first().map_or(0, |author| author.revision);
    (
        first_revision.to_be_bytes().to_vec(),
        Authorship::encode(group),
    )
}

/// Sends the file in chunks, followed by its hash. Methods return `false` if the receiver stops.
struct ChunkSender<'a, F> {
    hasher: Sha256,
    buffer: Vec<u8>,
    remaining_bytes: u64,
    send: &'a mut F,
}

impl<F: FnMut(Vec<u8>, u64) -> bool> ChunkSender<'_, F> {
    fn add(&mut self, bytes: &[u8]) -> bool {
        // The branch pages of a large bucket arrive at once, and would exceed the message size that
        // clients accept.
        for part in bytes.chunks(CHUNK_BYTES) {
            self.buffer.extend_from_slice(part);
            if self.buffer.len() >= CHUNK_BYTES && !self.flush() {
                return false;
            }
        }
        true
    }

    fn flush(&mut self) -> bool {
        let chunk = std::mem::take(&mut self.buffer);
        self.hasher.update(&chunk);
        self.remaining_bytes -= chunk.len() as u64;
        (self.send)(chunk, self.remaining_bytes)
    }

    fn finish(mut self) {
        if self.flush() {
            let hash = self.hasher.finalize().to_vec();
            let remaining_bytes = 0;
            (self.send)(hash, remaining_bytes);
        }
    }
}

/// A key and its value.
type Entry = (Vec<u8>, Vec<u8>);
type Entries = Vec<Entry>;

impl State {
    /// The buckets for leases, users, roles and etcd's own metadata, each with its entries in the
    /// order of their keys.
    fn metadata_buckets(&self) -> Vec<(&'static str, Entries)> {
        let mut leases = Entries::new();
        let mut users = Entries::new();
        let mut roles = Entries::new();
        let mut auth = Entries::new();

        for entry in &self.metadata {
            match entry {
                // `term` holds the lease's TTL and expiry, and is unrelated to Raft's terms.
                MetadataEntry::Lease { id, term } => {
                    let lease = StoredLease {
                        id: *id,
                        ttl_s: term.ttl_s,
                    };
                    leases.push((id.to_be_bytes().to_vec(), lease.encode_to_vec()));
                }
                MetadataEntry::Auth(AuthMetadata::Settings(settings)) => {
                    // A cluster has a secret for its tokens only while authentication is enabled.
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
                // The clock only matters for the remaining time of leases. Alarms and the source of
                // a standby describe one particular cluster, and not its data.
                MetadataEntry::Clock { .. }
                | MetadataEntry::Alarm(_)
                | MetadataEntry::Source(_) => {}
            }
        }

        // Keys sort as bytes, which puts negative lease IDs last.
        leases.sort();

        vec![
            ("auth", auth),
            ("authRoles", roles),
            ("authUsers", users),
            ("lease", leases),
            ("meta", self.meta_entries()),
        ]
    }

    /// The entries of the bucket `meta`, in the order of their keys.
    fn meta_entries(&self) -> Entries {
        let (index, term) = self.applied;
        let mut meta = vec![(CONSISTENT_INDEX_KEY.to_vec(), index.to_be_bytes().to_vec())];
        if self.compacted > 0 {
            let revision = Revision {
                main: self.compacted,
                sub: 0,
            };
            meta.extend(
                [FINISHED_COMPACTION_KEY, SCHEDULED_COMPACTION_KEY]
                    .map(|name| (name.to_vec(), encode_revision(revision).to_vec())),
            );
        }
        meta.push((b"term".to_vec(), term.to_be_bytes().to_vec()));
        meta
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
    let stored =
        permissions.iter().map(
            |Permission { kind, range }: &Permission| authpb::Permission {
                perm_type: match kind {
                    PermissionKind::Read => authpb::permission::Type::Read,
                    PermissionKind::Write => authpb::permission::Type::Write,
                    PermissionKind::ReadWrite => authpb::permission::Type::Readwrite,
                }
                .into(),
                key: range.key.clone(),
                range_end: range.range_end.clone(),
            },
        );

    StoredRole {
        name: name.to_owned().into(),
        permissions: stored.collect(),
    }
}

/// etcd's encoding: the main revision, `_`, and the sub revision, each in 8 big-endian bytes.
fn encode_revision(revision: Revision) -> [u8; REVISION_BYTES] {
    let mut bytes = [b'_'; REVISION_BYTES];
    bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
    bytes[9..].copy_from_slice(&revision.sub.to_be_bytes());
    bytes
}

fn record_key(revision: Revision, record: &Record) -> Vec<u8> {
    let mut bytes = encode_revision(revision).to_vec();
    if let Record::Delete { .. } = record {
        bytes.push(TOMBSTONE_MARK);
    }
    bytes
}

fn stored_record(record: &Record) -> mvccpb::KeyValue {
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
