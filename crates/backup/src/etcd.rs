//! etcd's database: its buckets, and what they contain.
//!
//! Keys and their history are in the bucket `key`, by revision, exactly like [`Record`]s. Leases,
//! users and roles are in buckets of their own. Everything else, such as the members, belongs to a
//! cluster and not to its data.
//!
//! A backup is the database, followed by its SHA-256, as `etcdctl snapshot save` writes it.

pub(crate) mod origin;
pub(crate) mod write;

use std::{collections::BTreeSet, fs::File, io};

use bytes::{Buf, Bytes};
use kv_core::{
    AuthMetadata, Authorship, KeyValue, LeaseTerm, MetadataEntry, PasswordHash, Permission,
    PermissionKind, PermissionRange, Record, Revision, Secret, Settings, User,
};
use kv_proto::{authpb, mvccpb};
use prost::Message;
use sha2::{Digest, Sha256};

pub use self::write::{State, write, write_with_authors};
use crate::{
    bolt::{BucketEntry, ReadAt, Reader},
    digest::FileDigest,
    error::{BackupError, HASH_BYTES, Hash},
};

/// etcd's buckets, in the order of their names.
const ETCD_BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];
/// Our own bucket, for the author of each revision: the user and client address that made it. etcd
/// keeps the bucket without looking at it. Its name sorts after those of etcd.
const AUTHORS_BUCKET: &str = "quorate_authors";
/// Later releases of etcd may have more buckets.
const BUCKETS_MAX: usize = 64;
/// The length of a backup is a multiple of this, plus the hash.
const BLOCK_BYTES: u64 = 512;
/// Length of an encoded revision: the main revision, `_`, and the sub revision.
const REVISION_BYTES: usize = 17;
/// Follows the revision of a deletion.
const TOMBSTONE_MARK: u8 = b't';
/// Entries of the bucket `meta`.
const CONSISTENT_INDEX_KEY: &[u8] = b"consistent_index";
const FINISHED_COMPACTION_KEY: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION_KEY: &[u8] = b"scheduledCompactRev";

/// A lease, as etcd stores it.
#[derive(Clone, Copy, PartialEq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
}

/// A user, as etcd stores it.
#[derive(Clone, PartialEq, Message)]
struct StoredUser {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    password: Bytes,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<authpb::UserAddOptions>,
}

/// A role, as etcd stores it.
#[derive(Clone, PartialEq, Message)]
struct StoredRole {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<authpb::Permission>,
}

/// Removes the trailing hash of a backup, so that a damaged one can be read as far as possible.
///
/// # Errors
/// If the file cannot be changed.
pub fn remove_hash(file: &File) -> io::Result<()> {
    let length = file.metadata()?.len();
    if has_hash(length) {
        file.set_len(length - HASH_BYTES as u64)
    } else {
        Ok(())
    }
}

/// Whether a backup of this length has a hash at the end.
fn has_hash(length: u64) -> bool {
    length % BLOCK_BYTES == HASH_BYTES as u64
}

/// What a database contains, in numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Identifies the backup.
    pub hash: Hash,
    /// Whether the file contains this hash, so that damage is noticed.
    pub has_hash: bool,
    /// The checksum that `etcdutl snapshot status` prints.
    pub checksum: u32,
    /// The revision.
    pub revision: i64,
    /// The compacted revision; -1 for none.
    pub compacted: i64,
    /// The last entry of the log that was applied.
    pub applied: u64,
    /// Number of entries in all buckets.
    pub entries: u64,
    /// Length of the database.
    pub bytes: u64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// Users whose passwords etcd cannot check, because they were hashed with Argon2id.
    pub not_for_etcd: Vec<String>,
}

/// What the entries of all buckets add to a [`Summary`].
struct ScanTotals {
    checksum: u32,
    entries: u64,
    /// The revision of the last record.
    revision: i64,
}

/// An opened database.
#[derive(Debug)]
pub struct Database<F> {
    reader: Reader<F>,
    buckets: Vec<BucketEntry>,
}

impl<F: ReadAt> Database<F> {
    /// Opens a backup, or a database from the data directory of a stopped etcd.
    ///
    /// # Errors
    /// [`BackupError::Foreign`] if it is neither.
    pub fn open(file: F) -> Result<Database<F>, BackupError> {
        let reader = Reader::open(file)?;
        let buckets: Vec<BucketEntry> = reader.buckets().collect::<Result<_, _>>()?;
        if buckets.len() > BUCKETS_MAX {
            return Err(BackupError::Foreign);
        }

        let has_bucket = |name: &str| buckets.iter().any(|bucket| bucket.key == name);
        if !has_bucket("key") || !has_bucket("meta") {
            return Err(BackupError::Foreign);
        }
        Ok(Database { reader, buckets })
    }

    fn entries(&self, name: &str) -> impl Iterator<Item = Result<BucketEntry, BackupError>> {
        let bucket = self.buckets.iter().find(|bucket| bucket.key == name);
        let entries = bucket.map(|bucket| self.reader.entries(bucket)).transpose();

        // Yield either the error, or the entries of the bucket if it exists.
        let (entries, error) = match entries {
            Ok(entries) => (entries, None),
            Err(error) => (None, Some(Err(error))),
        };
        error.into_iter().chain(entries.into_iter().flatten())
    }

    /// Reads and checks everything.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn check(&self) -> Result<Summary, BackupError> {
        self.check_each(|_revision, _record| {})
    }

    /// Like [`Database::check`], and calls `visit` for the [`Database::records`]. They can
    /// only be trusted once the check has succeeded.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn check_each(&self, visit: impl FnMut(Revision, &Record)) -> Result<Summary, BackupError> {
        let file = self.reader.file();
        let length = file.length()?;
        let has_hash = has_hash(length);
        let database_bytes = length - if has_hash { HASH_BYTES as u64 } else { 0 };
        let mut digest = FileDigest::new(file, Sha256::new(), database_bytes);
        let totals = self.scan_entries(&mut digest, visit);

        // A wrong hash explains any other damage, so it is reported first.
        let hash = Hash(digest.finish()?);
        if has_hash {
            let mut stored = [0; HASH_BYTES];
            file.read_at(&mut stored, database_bytes)?;
            if stored != hash.0 {
                return Err(BackupError::Damaged("its hash does not match"));
            }
        }

        let ScanTotals {
            checksum,
            entries,
            revision,
        } = totals?;
        let compacted = self.compacted()?;
        // What was written at the last revisions may have been compacted.
        let revision = revision.max(compacted);

        let (auth_enabled, auth_revision) = self.auth_status()?;
        let metadata = self.leases_users_and_roles(auth_revision)?;
        let incompatible_users = metadata.into_iter().filter_map(|entry| match entry {
            MetadataEntry::Auth(AuthMetadata::User { name, user }) => {
                let is_incompatible = user.password.is_some_and(|hash| !hash.is_bcrypt());
                is_incompatible.then_some(name)
            }
            _ => None,
        });

        Ok(Summary {
            hash,
            has_hash,
            checksum,
            revision,
            compacted,
            applied: self.applied_index()?,
            entries,
            bytes: self.reader.size_bytes(),
            auth_enabled,
            not_for_etcd: incompatible_users.collect(),
        })
    }

    /// Reads all entries, and advances `digest` as it goes. In a backup of Quorate, the pages are
    /// in the order of the entries, so even a file that is larger than the page cache is read from
    /// disk only once.
    fn scan_entries(
        &self,
        digest: &mut FileDigest<'_, F>,
        mut visit: impl FnMut(Revision, &Record),
    ) -> Result<ScanTotals, BackupError> {
        let mut totals = ScanTotals {
            checksum: 0,
            entries: 0,
            // The revision of an empty store.
            revision: 1,
        };

        for bucket in &self.buckets {
            totals.checksum = crc32c::crc32c_append(totals.checksum, &bucket.key);
            let mut entries = self.reader.entries(bucket)?;
            while let Some(entry) = entries.next().transpose()? {
                digest.advance_to(entries.visited_bytes())?;
                totals.checksum = crc32c::crc32c_append(totals.checksum, &entry.key);
                totals.checksum = crc32c::crc32c_append(totals.checksum, &entry.value);
                totals.entries += 1;

                if bucket.key == "key" {
                    let (revision, record) = parse_record(&entry)?;
                    totals.revision = revision.main;
                    // An entry without a key only marks a revision that etcd skipped on purpose.
                    if !record.key().is_empty() {
                        visit(revision, &record);
                    }
                }
            }
        }
        Ok(totals)
    }

    /// The index of the last applied log entry; 0 if the database records none.
    fn applied_index(&self) -> Result<u64, BackupError> {
        for entry in self.entries("meta") {
            let mut entry = entry?;
            if entry.key == CONSISTENT_INDEX_KEY {
                return Ok(entry.value.try_get_u64().unwrap_or(0));
            }
        }
        Ok(0)
    }

    /// The last compacted revision; -1 for none.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn compacted(&self) -> Result<i64, BackupError> {
        let mut compacted = -1;
        for entry in self.entries("meta") {
            let entry = entry?;
            if entry.key == FINISHED_COMPACTION_KEY || entry.key == SCHEDULED_COMPACTION_KEY {
                let (revision, _) = parse_revision(&entry.value)?;
                compacted = compacted.max(revision.main);
            }
        }
        Ok(compacted)
    }

    /// All writes in order. etcd marks a revision that was skipped on purpose by an entry without a
    /// key, which is left out.
    pub fn records(&self) -> impl Iterator<Item = Result<(Revision, Record), BackupError>> {
        self.entries("key")
            .map(|entry| parse_record(&entry?))
            .filter(|record| !matches!(record, Ok((_, record)) if record.key().is_empty()))
    }

    /// The authors of revisions, in order and in groups of consecutive revisions. etcd ignores this
    /// bucket, so the result can include revisions that etcd has compacted since.
    pub fn authors(&self) -> impl Iterator<Item = Result<Vec<Authorship>, BackupError>> {
        self.entries(AUTHORS_BUCKET).map(|entry| {
            Authorship::decode(&entry?.value).ok_or(BackupError::Damaged("invalid authors"))
        })
    }

    /// The IDs of the leases.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn lease_ids(&self) -> Result<BTreeSet<i64>, BackupError> {
        self.entries("lease")
            .map(|entry| Ok(decode::<StoredLease>(&entry?.value)?.id))
            .collect()
    }

    /// Leases, users and roles, in the order of their keys. If authentication is enabled, this
    /// reads the whole file.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn metadata(&self) -> Result<Vec<MetadataEntry>, BackupError> {
        let settings = self.auth_settings()?;
        let mut metadata = self.leases_users_and_roles(settings.revision)?;
        metadata.push(MetadataEntry::Auth(AuthMetadata::Settings(settings)));
        metadata.sort_by_key(MetadataEntry::key);
        Ok(metadata)
    }

    /// `auth_revision` is the version number that etcd keeps for all users and roles.
    fn leases_users_and_roles(
        &self,
        auth_revision: u64,
    ) -> Result<Vec<MetadataEntry>, BackupError> {
        let mut metadata = Vec::new();
        for entry in self.entries("lease") {
            let lease = decode::<StoredLease>(&entry?.value)?;
            // The lease's TTL restarts when the cluster starts.
            let term = LeaseTerm {
                ttl_s: lease.ttl_s,
                expires_at_ms: lease.ttl_s.unsigned_abs().saturating_mul(1000),
            };
            metadata.push(MetadataEntry::Lease { id: lease.id, term });
        }

        for entry in self.entries("authUsers") {
            let user = decode::<StoredUser>(&entry?.value)?;
            metadata.push(MetadataEntry::Auth(user_from_stored(user, auth_revision)?));
        }
        for entry in self.entries("authRoles") {
            metadata.push(MetadataEntry::Auth(role_from_stored(decode(
                &entry?.value,
            )?)?));
        }
        Ok(metadata)
    }

    /// Whether authentication is enabled, and the revision of users and roles.
    fn auth_status(&self) -> Result<(bool, u64), BackupError> {
        let mut is_enabled = false;
        let mut revision = 1;
        for entry in self.entries("auth") {
            let BucketEntry { key, mut value, .. } = entry?;
            match &key[..] {
                b"authEnabled" => is_enabled = value.first() == Some(&1),
                b"authRevision" => revision = value.try_get_u64().unwrap_or(1).max(1),
                _ => {}
            }
        }
        Ok((is_enabled, revision))
    }

    fn auth_settings(&self) -> Result<Settings, BackupError> {
        let (is_enabled, revision) = self.auth_status()?;

        // All members of the new cluster must choose the same secret, so it is derived from the
        // file. The prefix makes it differ from the hash of the backup, which appears in logs. The
        // cluster adds a random salt before it signs tokens.
        let secret = if is_enabled {
            let hasher = Sha256::new_with_prefix("quorate tokens");
            let digest = FileDigest::new(self.reader.file(), hasher, self.reader.size_bytes());
            Some(Secret(digest.finish()?))
        } else {
            None
        };

        Ok(Settings {
            revision,
            secret,
            // Tokens that were issued before this auth revision are invalid.
            valid_from: revision,
        })
    }
}

fn decode<M: Message + Default>(bytes: &Bytes) -> Result<M, BackupError> {
    M::decode(bytes.clone()).map_err(|_| BackupError::Damaged("one of its values cannot be read"))
}

fn decode_utf8(bytes: &Bytes) -> Result<String, BackupError> {
    String::from_utf8(bytes.to_vec())
        .map_err(|_| BackupError::Damaged("the name of a user or role is not text"))
}

fn user_from_stored(user: StoredUser, auth_revision: u64) -> Result<AuthMetadata, BackupError> {
    Ok(AuthMetadata::User {
        name: decode_utf8(&user.name)?,
        user: User {
            password: Some(decode_utf8(&user.password)?)
                .filter(|hash| !hash.is_empty())
                .map(PasswordHash),
            no_password: user.options.is_some_and(|options| options.no_password),
            roles: user.roles.into_iter().collect(),
            credentials_revision: auth_revision,
        },
    })
}

fn permission_from_stored(permission: authpb::Permission) -> Permission {
    Permission {
        kind: match permission.perm_type() {
            authpb::permission::Type::Read => PermissionKind::Read,
            authpb::permission::Type::Write => PermissionKind::Write,
            authpb::permission::Type::Readwrite => PermissionKind::ReadWrite,
        },
        range: PermissionRange {
            key: permission.key,
            range_end: permission.range_end,
        },
    }
}

fn role_from_stored(role: StoredRole) -> Result<AuthMetadata, BackupError> {
    let mut permissions: Vec<Permission> = role
        .permissions
        .into_iter()
        .map(permission_from_stored)
        .collect();
    permissions.sort_by(|a, b| a.range.cmp(&b.range));

    // etcd can store a range twice, and then allows what either entry allows.
    permissions.dedup_by(|repeated, first| {
        let is_same_range = repeated.range == first.range;
        if is_same_range && repeated.kind != first.kind {
            first.kind = PermissionKind::ReadWrite;
        }
        is_same_range
    });

    Ok(AuthMetadata::Role {
        name: decode_utf8(&role.name)?,
        permissions,
    })
}

/// Parses a revision, and returns the remaining bytes with it.
fn parse_revision(bytes: &Bytes) -> Result<(Revision, Bytes), BackupError> {
    let mut rest = bytes.clone();
    if rest.len() < REVISION_BYTES || rest[size_of::<i64>()] != b'_' {
        return Err(BackupError::Damaged("one of its revisions cannot be read"));
    }

    let main = rest.get_i64();
    let _separator = rest.get_u8();
    let sub = rest.get_i64();
    Ok((Revision { main, sub }, rest))
}

fn parse_record(entry: &BucketEntry) -> Result<(Revision, Record), BackupError> {
    let (revision, mark) = parse_revision(&entry.key)?;
    let kv = decode::<mvccpb::KeyValue>(&entry.value)?;

    let record = if mark[..] == [TOMBSTONE_MARK] {
        Record::Delete { key: kv.key }
    } else {
        Record::Put(KeyValue {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision,
            mod_revision: revision.main,
            version: kv.version,
            lease: kv.lease,
        })
    };
    Ok((revision, record))
}

impl From<io::ErrorKind> for BackupError {
    fn from(kind: io::ErrorKind) -> Self {
        BackupError::Io(kind.into())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use proptest::prelude::*;

    use super::{write::CHUNK_BYTES, *};

    /// A history in which each write has its own revision.
    fn arbitrary_records() -> impl Strategy<Value = Vec<(Revision, Record)>> {
        let key = "[a-d]{1,3}";
        let value = prop::collection::vec(any::<u8>(), 0..900);
        let sub_revision = 0..5_i64;
        let is_put = any::<bool>();
        let write = (key, value, sub_revision, is_put);

        prop::collection::vec(write, 0..60).prop_map(|writes| {
            let mut history = Vec::new();
            for ((key, value, sub, is_put), main) in writes.into_iter().zip(2_i64..) {
                let key = Bytes::from(key);
                let put = KeyValue {
                    key: key.clone(),
                    value: value.into(),
                    create_revision: main,
                    mod_revision: main,
                    version: 1,
                    lease: 0,
                };
                let record = if is_put {
                    Record::Put(put)
                } else {
                    Record::Delete { key }
                };
                history.push((Revision { main, sub }, record));
            }
            history
        })
    }

    fn sample_metadata() -> Vec<MetadataEntry> {
        let lease = |id| MetadataEntry::Lease {
            id,
            term: LeaseTerm {
                ttl_s: 60,
                expires_at_ms: 60_000,
            },
        };
        let user = User {
            password: Some(PasswordHash("$argon2id$".to_owned())),
            no_password: false,
            roles: ["app".to_owned()].into(),
            credentials_revision: 7,
        };
        let range = PermissionRange {
            key: "a".into(),
            range_end: "b".into(),
        };
        let kind = PermissionKind::ReadWrite;
        let settings = Settings {
            revision: 7,
            secret: None,
            valid_from: 7,
        };

        let auth = [
            AuthMetadata::Settings(settings),
            AuthMetadata::User {
                name: "ann".to_owned(),
                user,
            },
            AuthMetadata::Role {
                name: "app".to_owned(),
                permissions: vec![Permission { kind, range }],
            },
        ];

        [lease(-5), lease(7)]
            .into_iter()
            .chain(auth.map(MetadataEntry::Auth))
            .collect()
    }

    fn write_backup(state: &State, records: &[(Revision, Record)]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut last_chunk = None;
        write(
            state,
            || records.iter().cloned().map(Ok::<_, Infallible>),
            &mut |chunk, remaining_bytes| {
                file.extend(chunk);
                last_chunk = Some((remaining_bytes, file.len()));
                true
            },
        )
        .unwrap();

        assert_eq!(
            last_chunk,
            Some((0, file.len())),
            "only the last piece says that nothing follows"
        );
        file
    }

    proptest! {
        #[test]
        fn records_and_metadata_round_trip(records in arbitrary_records(), compacted in -1..4_i64) {
            let (index, term) = (9, 2);
            let state = State { compacted, applied: (index, term), metadata: sample_metadata() };
            let file = write_backup(&state, &records);

            let database = Database::open(&file[..]).unwrap();
            let mut seen = Vec::new();
            let summary = database
                .check_each(|revision, record| seen.push((revision, record.clone())))
                .unwrap();

            prop_assert_eq!(&seen, &records);
            prop_assert_eq!(database.lease_ids().unwrap(), BTreeSet::from([-5, 7]));
            let last = records.last().map_or(1, |(revision, _)| revision.main);
            prop_assert_eq!(summary.revision, last.max(compacted));
            prop_assert_eq!(summary.compacted, if compacted > 0 { compacted } else { -1 });
            prop_assert_eq!(summary.bytes as usize + HASH_BYTES, file.len());
            prop_assert_eq!(summary.not_for_etcd, ["ann"]);
            prop_assert_eq!(database.records().collect::<Result<Vec<_>, _>>().unwrap(), records);
            prop_assert_eq!(database.metadata().unwrap(), sample_metadata());
        }
    }

    #[test]
    fn a_large_record_is_sent_in_pieces() {
        let key = Bytes::from(vec![b'k'; 5 * CHUNK_BYTES]);
        let record = (Revision { main: 2, sub: 0 }, Record::Delete { key });

        let mut longest = 0;
        write(
            &State::default(),
            || std::iter::once(Ok::<_, Infallible>(record.clone())),
            &mut |chunk, _remaining_bytes| {
                longest = longest.max(chunk.len());
                true
            },
        )
        .unwrap();

        assert!(longest < 2 * CHUNK_BYTES, "{longest}");
    }

    #[test]
    fn duplicate_permission_ranges_are_merged() {
        use authpb::permission::Type;
        let stored = |kind: Type, end: &'static str| authpb::Permission {
            perm_type: kind.into(),
            key: "a".into(),
            range_end: end.into(),
        };
        let permissions = vec![
            stored(Type::Read, ""),
            stored(Type::Read, "b"),
            stored(Type::Write, "b"),
            stored(Type::Read, ""),
        ];

        let role = role_from_stored(StoredRole {
            name: "app".into(),
            permissions,
        })
        .unwrap();

        let AuthMetadata::Role { permissions, .. } = role else {
            panic!("{role:?}")
        };
        let kinds: Vec<_> = permissions
            .iter()
            .map(|permission| permission.kind)
            .collect();
        assert_eq!(kinds, [PermissionKind::Read, PermissionKind::ReadWrite]);
    }

    #[test]
    fn damage_is_detected() {
        let mut file = write_backup(&State::default(), &[]);
        let end = file.len() - 1;
        // The first offset is unused space in a meta page, so only the hash covers it. The second
        // is in the hash itself.
        for offset in [5000, end] {
            file[offset] ^= 1;
            let result = Database::open(&file[..]).and_then(|database| database.check());
            assert!(matches!(result, Err(BackupError::Damaged(_))), "{result:?}");
            file[offset] ^= 1;
        }

        assert!(matches!(
            Database::open(&b"SQLite format 3"[..]),
            Err(BackupError::Foreign)
        ));
    }
}
