//! What a backup records about its source, in a bucket of its own.

use super::Database;
use crate::{bolt::ReadAt, error::BackupError, terms::LogTerms};

/// etcd keeps this bucket without reading it. Its name sorts after all others.
pub(super) const BUCKET: &str = "quorate_origin";
const ENCRYPT_TO_KEY: &[u8] = b"encrypt_to";
const INCOMPLETE_KEY: &[u8] = b"incomplete";
const LINEAGE_KEY: &[u8] = b"lineage";
const STANDBY_KEY: &[u8] = b"standby";
const TERMS_KEY: &[u8] = b"terms";

/// The source of a backup. Backups of etcd and of earlier releases have the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupOrigin {
    /// The random ID of the cluster's lineage.
    pub lineage_id: Option<u64>,
    /// A description of the missing data, if the backup is incomplete.
    pub incomplete: Option<String>,
    /// Whether the cluster was a copy of another one, which may have had later writes.
    pub is_standby: bool,
    /// The Raft terms of the cluster's log, up to the last entry in the backup.
    pub terms: Option<LogTerms>,
    /// If the cluster encrypts its backups: the age public keys, separated by commas. It is empty
    /// if the cluster has not recorded them.
    pub encrypt_to: Option<String>,
}

impl BackupOrigin {
    /// A warning that every command that reads the backup must show, if it may lack data.
    pub fn warning(&self) -> Option<String> {
        match &self.incomplete {
            Some(losses) => Some(format!("this backup is incomplete: {losses}")),
            None => self.is_standby.then(|| {
                "this backup is of a standby, or of the target of an unfinished migration: \
                 the cluster that accepted writes may have had later ones"
                    .to_owned()
            }),
        }
    }

    /// The entries of the bucket, in the order of their keys.
    pub(super) fn entries(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let terms_json = self
            .terms
            .as_ref()
            .map(|terms| serde_json::to_vec(terms).expect("it has only numbers"));
        let values = [
            (
                ENCRYPT_TO_KEY,
                self.encrypt_to.clone().map(String::into_bytes),
            ),
            (
                INCOMPLETE_KEY,
                self.incomplete.clone().map(String::into_bytes),
            ),
            (
                LINEAGE_KEY,
                self.lineage_id.map(|id| id.to_be_bytes().to_vec()),
            ),
            (STANDBY_KEY, self.is_standby.then(|| vec![1])),
            (TERMS_KEY, terms_json),
        ];

        values
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_vec(), value?)))
            .collect()
    }

    /// Reads it from a database, without checking the hash.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn from_database<F: ReadAt>(database: &Database<F>) -> Result<BackupOrigin, BackupError> {
        let mut origin = BackupOrigin::default();
        // Only a database that etcd has written lists members. If it has `BUCKET`, that bucket
        // describes the backup from which etcd was once restored, and not this database.
        if database.entries("members").next().transpose()?.is_some() {
            return Ok(origin);
        }

        for entry in database.entries(BUCKET) {
            let entry = entry?;
            match &entry.key[..] {
                ENCRYPT_TO_KEY => {
                    origin.encrypt_to = Some(String::from_utf8_lossy(&entry.value).into_owned())
                }
                INCOMPLETE_KEY => {
                    origin.incomplete = Some(String::from_utf8_lossy(&entry.value).into_owned())
                }
                LINEAGE_KEY => {
                    origin.lineage_id = entry.value[..].try_into().ok().map(u64::from_be_bytes)
                }
                STANDBY_KEY => origin.is_standby = true,
                TERMS_KEY => origin.terms = serde_json::from_slice(&entry.value).ok(),
                _ => {}
            }
        }
        Ok(origin)
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, iter};

    use super::{
        super::{State, write::write_with_origin},
        *,
    };

    #[test]
    fn origin_round_trips_and_the_default_adds_no_bucket() {
        let terms = (1..=64).map(|number| crate::terms::Term {
            number,
            first_index: number << 40,
            id: Some(u64::MAX),
        });
        let populated = BackupOrigin {
            lineage_id: Some(u64::MAX - 7),
            incomplete: Some("2 keys are lost".to_owned()),
            is_standby: true,
            // Differs from `None`.
            encrypt_to: Some(String::new()),
            // More than a page.
            terms: Some(LogTerms {
                terms: terms.collect(),
                last_index: 1 << 50,
            }),
        };

        for (origin, has_bucket) in [(populated, true), (BackupOrigin::default(), false)] {
            let mut file = Vec::new();
            let records = iter::empty::<Result<_, Infallible>>;
            let authors = iter::empty;
            write_with_origin(
                &State::default(),
                &origin,
                records,
                authors,
                &mut |chunk, _remaining_bytes| {
                    file.extend(chunk);
                    true
                },
            )
            .unwrap();

            let database = Database::open(&file[..]).unwrap();
            database.check().unwrap();
            assert_eq!(BackupOrigin::from_database(&database).unwrap(), origin);
            assert_eq!(
                database.buckets.iter().any(|bucket| bucket.key == BUCKET),
                has_bucket
            );
        }
    }
}
