//! A registered name, in its stored and its public form.

use crate::keys::{Position, name_key};
use crate::name::Name;
use jiff::Timestamp;
use kv_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize, Serializer};

/// A registered name, as returned by the JSON API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Entry {
    /// The name as its owner typed it.
    pub name: String,
    /// When the web host registered it, in whole milliseconds. RFC 3339 in JSON.
    #[serde(serialize_with = "as_rfc3339")]
    pub registered_at: Timestamp,
    /// The host name of the web app that registered it.
    pub host: String,
}

/// An entry as it is stored, with the random id of its registration. After a lost response, the web
/// app recognizes its own entry by this id. The id is not public.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredEntry {
    /// The public part.
    pub entry: Entry,
    /// The registration's id.
    pub id: u128,
}

/// The stored bytes are not an entry.
#[derive(Debug, thiserror::Error)]
#[error("a stored entry cannot be read: {0}")]
pub struct BadEntry(String);

/// The stored form as JSON. Unknown fields are ignored, because a newer version may have written
/// them.
#[derive(Serialize, Deserialize)]
struct StoredJson {
    name: String,
    registered_at: String,
    host: String,
    id: String,
}

impl StoredEntry {
    /// Creates the entry of a new registration. `now` is truncated to milliseconds, and times
    /// before 1970 become 1970.
    pub fn new(name: &Name, now: Timestamp, host: &str, id: u128) -> StoredEntry {
        let unix_ms = now.as_millisecond().max(0);
        let registered_at = Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::UNIX_EPOCH);
        let entry = Entry {
            name: name.display_name().to_owned(),
            registered_at,
            host: host.to_owned(),
        };
        StoredEntry { entry, id }
    }

    /// The entry's position in the list, which is ordered by time.
    pub fn position(&self) -> Position {
        let unix_ms = u64::try_from(self.entry.registered_at.as_millisecond()).unwrap_or(0);
        Position {
            unix_ms,
            id: self.id,
        }
    }

    /// The keys of this entry's rows in the two indexes.
    pub fn row_keys(&self) -> [String; 2] {
        let position = self.position();
        [position.newest_first_key(), position.oldest_first_key()]
    }

    /// The bytes to store.
    pub fn encode(&self) -> Vec<u8> {
        let record = StoredJson {
            name: self.entry.name.clone(),
            registered_at: rfc3339(self.entry.registered_at),
            host: self.entry.host.clone(),
            id: format!("{:032x}", self.id),
        };
        serde_json::to_vec(&record).expect("strings can always be encoded as JSON")
    }

    /// Decodes the value of a name's primary key, which is under `names/by-name/`. `None` if the
    /// value is not an entry, or is the entry of another name.
    pub fn from_primary_kv(kv: &KeyValue) -> Option<StoredEntry> {
        let stored = StoredEntry::decode(&kv.value).ok()?;
        (kv.key == name_key(&stored.entry.name).as_bytes()).then_some(stored)
    }

    /// Decodes stored bytes.
    ///
    /// # Errors
    /// [`BadEntry`] if they were not written by this app.
    pub fn decode(bytes: &[u8]) -> Result<StoredEntry, BadEntry> {
        let record: StoredJson =
            serde_json::from_slice(bytes).map_err(|error| BadEntry(error.to_string()))?;
        let registered_at = record
            .registered_at
            .parse::<Timestamp>()
            .map_err(|error| BadEntry(format!("registered_at: {error}")))?;
        let id = u128::from_str_radix(&record.id, 16)
            .map_err(|error| BadEntry(format!("id: {error}")))?;

        Ok(StoredEntry {
            entry: Entry {
                name: record.name,
                registered_at,
                host: record.host,
            },
            id,
        })
    }
}

/// A timestamp as RFC 3339 in UTC with milliseconds: `2026-11-20T10:17:57.123Z`.
pub fn rfc3339(time: Timestamp) -> String {
    format!("{time:.3}")
}

fn as_rfc3339<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&rfc3339(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGISTRATION_ID: u128 = 7;

    /// An entry whose time has a fraction of a millisecond, which must be truncated.
    fn sample() -> StoredEntry {
        let now = Timestamp::constant(1_795_169_877, 5_999_999);
        StoredEntry::new(&Name::parse("Ada").unwrap(), now, "web-1", REGISTRATION_ID)
    }

    #[test]
    fn stored_form_is_readable_json_and_reads_back() {
        let stored = sample();
        let text = String::from_utf8(stored.encode()).unwrap();
        assert_eq!(
            text,
            r#"{"name":"Ada","registered_at":"2026-11-20T10:17:57.005Z","host":"web-1","id":"00000000000000000000000000000007"}"#
        );
        assert_eq!(StoredEntry::decode(text.as_bytes()).unwrap(), stored);
    }

    #[test]
    fn public_json_omits_the_id() {
        assert_eq!(
            serde_json::to_string(&sample().entry).unwrap(),
            r#"{"name":"Ada","registered_at":"2026-11-20T10:17:57.005Z","host":"web-1"}"#
        );
    }

    #[test]
    fn a_clock_before_1970_counts_as_1970() {
        let before = Timestamp::from_millisecond(-5).unwrap();
        let stored = StoredEntry::new(
            &Name::parse("Ada").unwrap(),
            before,
            "web-1",
            REGISTRATION_ID,
        );
        assert_eq!(
            stored.position(),
            Position {
                unix_ms: 0,
                id: REGISTRATION_ID
            }
        );
    }

    #[test]
    fn decode_rejects_malformed_entries() {
        for bytes in [
            &b""[..],
            b"{}",
            b"\xff",
            br#"{"name":"a","registered_at":"soon","host":"h","id":"1"}"#,
        ] {
            assert!(StoredEntry::decode(bytes).is_err(), "{bytes:?}");
        }
    }
}
