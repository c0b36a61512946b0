//! What a backup records about its source, in a bucket of its own.

use super::Database;
use crate::{bolt::ReadAt, error::BackupError, terms::Terms};

/// etcd keeps this bucket without reading it. Its name sorts after all others.
pub(super) const BUCKET: &str = "quorate_origin";
const INCOMPLETE: &[u8] = b"incomplete";
const LINEAGE: &[u8] = b"lineage";
const STANDBY: &[u8] = b"standby";
const TERMS: &[u8] = b"terms";

/// The source of a backup. Backups of etcd and of earlier releases have the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origin {
    /// The lineage ID of the cluster.
    pub lineage_id: Option<u64>,
    /// What the backup lacks, if it is incomplete.
    pub incomplete: Option<String>,
    /// Whether the cluster was a copy of another one, which may have had later writes.
    pub is_standby: bool,
    /// The terms of the cluster's log, up to the last entry in the backup.
    pub terms: Option<Terms>,
}

impl Origin {
    /// What every reader of the backup must tell its user, if anything.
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
        let encode = |terms| serde_json::to_vec(terms).expect("it has only numbers");
        let values = [
            (INCOMPLETE, self.incomplete.clone().map(String::into_bytes)),
            (LINEAGE, self.lineage_id.map(|id| id.to_be_bytes().to_vec())),
            (STANDBY, self.is_standby.then(|| vec![1])),
            (TERMS, self.terms.as_ref().map(encode)),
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
    pub fn of<F: ReadAt>(database: &Database<F>) -> Result<Origin, BackupError> {
        let mut origin = Origin::default();
        // Only etcd lists members. In its database, the bucket describes the backup from which that
        // etcd was once restored.
        if database.entries("members").next().transpose()?.is_some() {
            return Ok(origin);
        }
        for entry in database.entries(BUCKET) {
            let entry = entry?;
            match &entry.key[..] {
                INCOMPLETE => {
                    origin.incomplete = Some(String::from_utf8_lossy(&entry.value).into_owned())
                }
                LINEAGE => {
                    origin.lineage_id = entry.value[..].try_into().ok().map(u64::from_be_bytes)
                }
                STANDBY => origin.is_standby = true,
                TERMS => origin.terms = serde_json::from_slice(&entry.value).ok(),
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
    fn the_origin_is_read_back_and_adds_nothing_by_default() {
        let term = |number| crate::terms::Term {
            number,
            first_index: number << 40,
            id: Some(u64::MAX),
        };
        let marked = Origin {
            lineage_id: Some(u64::MAX - 7),
            incomplete: Some("2 keys are lost".to_owned()),
            is_standby: true,
            // More than a page.
            terms: Some(Terms {
                terms: (1..=64).map(term).collect(),
                last_index: 1 << 50,
            }),
        };
        for (origin, has_bucket) in [(marked, true), (Origin::default(), false)] {
            let mut file = Vec::new();
            let records = iter::empty::<Result<_, Infallible>>;
            write_with_origin(
                &State::default(),
                &origin,
                records,
                iter::empty,
                &mut |piece, _| {
                    file.extend(piece);
                    true
                },
            )
            .unwrap();
            let database = Database::open(&file[..]).unwrap();
            database.check().unwrap();
            assert_eq!(Origin::of(&database).unwrap(), origin);
            assert_eq!(
                database.buckets.iter().any(|bucket| bucket.key == BUCKET),
                has_bucket
            );
        }
    }
}
