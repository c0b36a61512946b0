//! The encoding of a record: a stored put or deletion. It is canonical, so that all nodes have the
//! same hash of the state.

use bytes::{BufMut, Bytes};
use kv_core::{KeyValue, Record, RecordHead, Revision};

use crate::codec::{Damage, put_varint, take_bytes, take_i64, take_varint};

const PUT_TAG: u8 = 1;
const DELETE_TAG: u8 = 2;

/// Appends the encoding of `record`. The modification revision is left out, because the record is
/// stored under it.
pub(crate) fn encode(revision: Revision, record: &Record, out: &mut Vec<u8>) {
    if let Some(value) = encode_head(revision, record, out) {
        out.put_slice(value);
    }
}

/// Like [`encode`], but returns the value of a put, with which the encoding ends, instead of
/// copying it.
pub(crate) fn encode_head<'a>(
    revision: Revision,
    record: &'a Record,
    out: &mut Vec<u8>,
) -> Option<&'a Bytes> {
    match record {
        Record::Put(kv) => {
            assert_eq!(
                kv.mod_revision, revision.main,
                "a record is stored at the revision of its write"
            );

            out.put_u8(PUT_TAG);
            put_varint(out, kv.key.len() as u64);
            out.put_slice(&kv.key);
            for number in [kv.create_revision, kv.version, kv.lease] {
                put_varint(out, number.cast_unsigned());
            }
            Some(&kv.value)
        }
        Record::Delete { key } => {
            out.put_u8(DELETE_TAG);
            out.put_slice(key);
            None
        }
    }
}

/// A decoded record that borrows from its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordView<'a> {
    Put {
        key: &'a [u8],
        value: &'a [u8],
        create_revision: i64,
        version: i64,
        lease: i64,
    },
    Delete {
        key: &'a [u8],
    },
}

impl<'a> RecordView<'a> {
    pub(crate) fn decode(mut input: &'a [u8]) -> Result<RecordView<'a>, Damage> {
        let input = &mut input;
        let kind = take_bytes(input, 1)?;
        match kind {
            [PUT_TAG] => {
                let key_length = take_varint(input)?;
                let key = take_bytes(input, key_length)?;
                let create_revision = take_i64(input)?;
                let version = take_i64(input)?;
                // A lease ID can be negative, which `take_i64` would reject.
                let lease = take_varint(input)?.cast_signed();
                Ok(RecordView::Put {
                    key,
                    value: input,
                    create_revision,
                    version,
                    lease,
                })
            }
            [DELETE_TAG] => Ok(RecordView::Delete { key: input }),
            _ => Err(Damage("a record of an unknown kind")),
        }
    }

    pub(crate) fn key(&self) -> &'a [u8] {
        match self {
            RecordView::Put { key, .. } | RecordView::Delete { key } => key,
        }
    }

    /// The record without its value, which is the part that the key index keeps in memory.
    pub(crate) fn head(&self) -> RecordHead<'a> {
        match *self {
            RecordView::Put {
                key,
                value,
                create_revision,
                version,
                lease,
            } => RecordHead::Put {
                key,
                create_revision,
                version,
                value_bytes: value.len(),
                lease,
            },
            RecordView::Delete { key } => RecordHead::Delete { key },
        }
    }

    /// Copies the record.
    pub(crate) fn to_record(self, revision: Revision) -> Record {
        match self.to_key_value(revision) {
            Some(kv) => Record::Put(kv),
            None => Record::Delete {
                key: Bytes::copy_from_slice(self.key()),
            },
        }
    }

    /// Copies the key and value into one allocation; `None` for a deletion. Sharing the encoded
    /// bytes would keep a whole block in memory.
    pub(crate) fn to_key_value(self, revision: Revision) -> Option<KeyValue> {
        self.build_key_value(revision, |key, value| {
            let buffer = Bytes::from([key, value].concat());
            (buffer.slice(..key.len()), buffer.slice(key.len()..))
        })
    }

    /// Like [`RecordView::to_key_value`], but shares `buffer`, from which this view was decoded.
    /// The result keeps all of `buffer` in memory, so it should contain little else.
    pub(crate) fn to_shared_key_value(
        self,
        revision: Revision,
        buffer: &Bytes,
    ) -> Option<KeyValue> {
        self.build_key_value(revision, |key, value| {
            (buffer.slice_ref(key), buffer.slice_ref(value))
        })
    }

    fn build_key_value(
        self,
        revision: Revision,
        to_bytes: impl FnOnce(&[u8], &[u8]) -> (Bytes, Bytes),
    ) -> Option<KeyValue> {
        let RecordView::Put {
            key,
            value,
            create_revision,
            version,
            lease,
        } = self
        else {
            return None;
        };

        let (key, value) = to_bytes(key, value);
        Some(KeyValue {
            key,
            value,
            create_revision,
            mod_revision: revision.main,
            version,
            lease,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn record_strategy(revision: Revision) -> impl Strategy<Value = Record> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        let put = (bytes(), bytes(), 0..=i64::MAX, 0..=i64::MAX, any::<i64>());
        prop_oneof![
            put.prop_map(move |(key, value, create_revision, version, lease)| {
                Record::Put(KeyValue {
                    key,
                    value,
                    create_revision,
                    mod_revision: revision.main,
                    version,
                    lease,
                })
            }),
            bytes().prop_map(|key| Record::Delete { key }),
        ]
    }

    const REVISION: Revision = Revision { main: 7, sub: 1 };

    proptest! {
        #[test]
        fn record_round_trips(record in record_strategy(REVISION)) {
            let mut bytes = Vec::new();
            encode(REVISION, &record, &mut bytes);
            let view = RecordView::decode(&bytes).expect("decodes");

            prop_assert_eq!(view.key(), &record.key()[..]);
            prop_assert_eq!(view.head(), record.head());
            match record {
                Record::Put(kv) => prop_assert_eq!(view.to_key_value(REVISION), Some(kv)),
                Record::Delete { .. } => prop_assert_eq!(view.to_key_value(REVISION), None),
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = RecordView::decode(&bytes);
        }
    }
}
