//! Reads the body of an import. Once parsed, small keys take ten times as much memory as their
//! JSON. So a first pass, which stores no entries, checks the caller's permissions and the limits.
//!
//! The body is a `Dump`, the JSON that `quorate export` writes. It becomes a `Rewrite`, a change of
//! many keys in one revision. A larger import is sent as several key ranges, each a `Part`.
//! *Pruning* also deletes the selected keys that the dump lacks. A `Problem` is an HTTP error
//! response.

use std::{borrow::Cow, fmt};

use kv_core::{AccessRequest, Caller, KeyRange, KeySelector};
use kv_proto::rewrite::{self, Dump, OPERATION_BYTES, REWRITE_BYTES_MAX};
use kv_store::Store;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::{
    error::{quote_key, too_large},
    request::{ImportEntry, Part, Rewrite},
};
use crate::api::{errors::ApiError, web::problem::Problem};

/// What the query says about the body.
pub(in crate::api) struct ImportOptions<'a> {
    pub(in crate::api) prune: bool,
    /// With `prune`, whether the dump's `prefix` is a prefix rather than a single key.
    pub(in crate::api) is_prefix: bool,
    /// With `prune`, whether `*` in the dump's `prefix` is a wildcard.
    pub(in crate::api) is_glob: bool,
    /// Whether the dump comes from a backup or an archive, and so decides the leases of its keys.
    pub(in crate::api) is_restore: bool,
    /// The key range of this request; `None` if the import is not split.
    pub(in crate::api) part: Option<&'a Part>,
}

fn bad_import(reason: impl ToString) -> Problem {
    Problem::bad_import(reason.to_string())
}

/// Parses a body, if the caller may read its keys and they fit. `entry_bytes_max` is the limit for
/// a key with its value.
pub(in crate::api) fn parse(
    store: &Store,
    caller: &Caller,
    body: &[u8],
    entry_bytes_max: usize,
) -> Result<Dump, Problem> {
    // Tools on Windows write a byte order mark, or UTF-16, which `kv_input::decode` converts.
    let text = match str::from_utf8(body) {
        Ok(text) => Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text)),
        Err(_) => Cow::Owned(kv_input::decode(body).map_err(bad_import)?),
    };
    // serde would also take the fields from an array.
    if !text.trim_start().starts_with('{') {
        return Err(bad_import(
            "the body must be a JSON object, as `quorate export` writes it",
        ));
    }

    let mut validator = ImportValidator {
        store,
        caller,
        entry_bytes_max,
        key_count: 0,
        bytes: 0,
        rejection: None,
    };
    let checked = (&mut validator).deserialize(&mut serde_json::Deserializer::from_str(&text));
    checked.map_err(|error| validator.rejection.unwrap_or_else(|| bad_import(error)))?;

    serde_json::from_str(&text).map_err(bad_import)
}

impl ImportOptions<'_> {
    /// The rewrite that a dump stands for.
    pub(in crate::api) fn build_rewrite(&self, dump: Dump) -> Result<Rewrite, Problem> {
        let prune_scope = match (dump.prefix, self.prune) {
            (None, true) => return Err(bad_import("pruning needs a prefix")),
            (Some(prefix), true) => Some(KeySelector {
                text: prefix.0,
                is_prefix: self.is_prefix,
                is_glob: self.is_glob,
            }),
            (_, false) => None,
        };
        if prune_scope
            .as_ref()
            .is_some_and(|keys| keys.is_glob && keys.text.len() > KeySelector::GLOB_BYTES_MAX)
        {
            return Err(bad_import(format!(
                "a pattern can have up to {} bytes",
                KeySelector::GLOB_BYTES_MAX
            )));
        }

        // A restore detaches each key from its lease (ID 0), unless the dump lists a lease for it.
        // An ordinary import keeps the current lease (`None`).
        let lease = self.is_restore.then_some(0);
        let entries = dump.keys.into_iter().map(|entry| ImportEntry {
            key: entry.key.0,
            value: entry.value.0,
            lease,
        });
        let mut entries: Vec<ImportEntry> = entries.collect();
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));

        for (index, ImportEntry { key, .. }) in entries.iter().enumerate() {
            if let Some(reason) = self.key_error(key, prune_scope.as_ref()) {
                return Err(bad_import(format!("key {} {reason}", quote_key(key))));
            }
            if index > 0 && entries[index - 1].key == key {
                return Err(bad_import(format!("key {} occurs twice", quote_key(key))));
            }
        }

        for leased in dump.leases {
            match entries.binary_search_by(|entry| entry.key.cmp(&leased.key.0)) {
                Ok(index) if self.is_restore => entries[index].lease = Some(leased.lease),
                _ => {
                    return Err(bad_import(
                        "`leases` needs `restore`, and may name only keys of the import",
                    ));
                }
            }
        }

        Ok(Rewrite::Import {
            entries,
            prune_scope,
            is_restore: self.is_restore,
        })
    }

    /// Why a key cannot be imported; `None` if it can.
    fn key_error(&self, key: &[u8], prune_scope: Option<&KeySelector>) -> Option<&'static str> {
        if key.is_empty() {
            Some("is empty")
        } else if prune_scope.is_some_and(|scope| !scope.contains(key)) {
            Some("does not begin with the prefix that is pruned")
        } else if let Some(part) = self.part
            && (key < part.start_key || part.end_key.as_ref().is_some_and(|end| key >= end))
        {
            Some("is outside of this part")
        } else {
            None
        }
    }
}

/// The first pass. It is the serde visitor for both the outer JSON object and its array `keys`.
struct ImportValidator<'a> {
    store: &'a Store,
    caller: &'a Caller,
    entry_bytes_max: usize,
    key_count: usize,
    /// A lower bound on the size of the transaction.
    bytes: usize,
    /// Why an entry was rejected. It is kept here, because a serde error can only carry text.
    rejection: Option<Problem>,
}

impl ImportValidator<'_> {
    fn check_entry(
        &mut self,
        rewrite::Entry { key, value }: &rewrite::Entry,
    ) -> Result<(), Problem> {
        let key = &key.0;
        let value = &value.0;
        let is_new = self.store.with_state(|state| {
            state.authorize(self.caller, AccessRequest::Read(KeyRange::One(key)))?;
            // `created` has no result for a key that does not exist.
            Ok::<_, ApiError>(state.created(key).is_none())
        })?;
        if key.len() + value.len() > self.entry_bytes_max {
            return Err(ApiError::RequestTooLarge.into());
        }

        self.key_count += 1;
        // Every key counts once for its comparison. Only a new key is certain to need a put too,
        // because an existing one may already have the value.
        self.bytes += key.len() + OPERATION_BYTES;
        if is_new {
            self.bytes += key.len() + value.len() + OPERATION_BYTES;
        }
        if self.bytes > REWRITE_BYTES_MAX {
            Err(too_large())
        } else {
            Ok(())
        }
    }
}

impl<'de> DeserializeSeed<'de> for &mut ImportValidator<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut ImportValidator<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut lease_count = 0;
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "keys" => fields.next_value_seed(&mut *self)?,
                "leases" => lease_count += fields.next_value::<Vec<IgnoredAny>>()?.len(),
                _ => fields.next_value::<IgnoredAny>().map(drop)?,
            }
        }

        // The limit on the keys thereby also limits the number of leases that are parsed later.
        if lease_count > self.key_count {
            Err(de::Error::custom("there are more leases than keys"))
        } else {
            Ok(())
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(entry) = entries.next_element()? {
            self.rejection = self.check_entry(&entry).err();
            if self.rejection.is_some() {
                return Err(de::Error::custom("refused"));
            }
        }
        Ok(())
    }
}
