//! Log entries, as stored on disk and as sent to followers.
//!
//! A type whose name ends in `Form` is the serialized form of a value, and `WireForm` converts
//! between the two. A frame is an encoded value that begins with the version of its form.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_wal::Position;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::{
    FormatError, WireForm, decode, encode, log_command, member::MembersForm,
    protocol::PROTOCOL_MIN, vote::LogIdV1,
};
use crate::format::types::{Entry, LogId, Member, Payload, Proposal};

/// The first byte of a payload on disk.
mod kind {
    pub(super) const BLANK: u8 = 0;
    pub(super) const COMMAND: u8 = 1;
    pub(super) const MEMBERSHIP: u8 = 2;
}

/// The position of an entry in the log.
pub(crate) fn position(log_id: &LogId) -> Position {
    Position {
        term: **log_id.committed_leader_id(),
        index: log_id.index,
    }
}

/// The ID of the entry at a position.
pub(crate) fn log_id(position: Position) -> LogId {
    LogId::new_term_index(position.term, position.index)
}

/// Encodes an entry for the log on disk.
///
/// # Errors
/// If a membership exceeds the maximum frame size.
pub(crate) fn to_wal(entry: &Entry) -> io::Result<kv_wal::Entry> {
    let payload = match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[kind::BLANK]),
        EntryPayload::Normal(proposal) => prefix_with_kind(kind::COMMAND, &proposal.encoded),
        EntryPayload::Membership(membership) => {
            prefix_with_kind(kind::MEMBERSHIP, &encode(membership)?)
        }
    };
    Ok(kv_wal::Entry {
        position: position(&entry.log_id),
        payload,
    })
}

/// Whether an entry of the log on disk changes the membership.
pub fn is_membership(entry: &kv_wal::Entry) -> bool {
    entry.payload.first() == Some(&kind::MEMBERSHIP)
}

/// The version of the protocol that a node needs to apply an entry of the log on disk.
pub(crate) fn required_protocol(entry: &kv_wal::Entry) -> u32 {
    match entry.payload[..] {
        [kind::COMMAND, frame_version, ..] => log_command::required_protocol(frame_version),
        _ => PROTOCOL_MIN,
    }
}

/// The IDs in the blank entry with which a leader begins its term. They follow the kind, where
/// earlier releases ignore them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TermStart {
    /// A random ID that the leader has chosen for its term.
    pub id: u64,
    /// The random ID of the cluster's history of writes. A restore starts a new history.
    pub lineage: u64,
}

/// Adds the IDs of its term to an entry of the log on disk, if it is blank.
pub(crate) fn set_term_start(entry: &mut kv_wal::Entry, start: TermStart) {
    if entry.payload[..] == [kind::BLANK] {
        entry.payload = prefix_with_kind(kind::BLANK, &pair_to_bytes(start.id, start.lineage));
    }
}

/// The IDs in an entry of the log on disk, if it has them.
pub(crate) fn term_start(entry: &kv_wal::Entry) -> Option<TermStart> {
    let (id, lineage) = pair_from_bytes(entry.payload.strip_prefix(&[kind::BLANK])?)?;
    Some(TermStart { id, lineage })
}

/// Encodes the commit mark: the position of the last committed entry, which the log stores with
/// [`kv_wal::Wal::save_committed`]. Earlier releases do not read it.
pub(crate) fn to_commit_mark(committed: Position) -> Bytes {
    pair_to_bytes(committed.term, committed.index).into()
}

/// Decodes the result of [`to_commit_mark`].
pub(crate) fn from_commit_mark(mark: &[u8]) -> Option<Position> {
    pair_from_bytes(mark).map(|(term, index)| Position { term, index })
}

fn pair_to_bytes(first: u64, second: u64) -> Vec<u8> {
    [first.to_le_bytes(), second.to_le_bytes()].concat()
}

fn pair_from_bytes(mut bytes: &[u8]) -> Option<(u64, u64)> {
    Some((bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?))
}

fn prefix_with_kind(kind: u8, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(1 + body.len());
    bytes.put_u8(kind);
    bytes.put_slice(body);
    bytes.freeze()
}

/// Decodes an entry from the log on disk. A command's bytes are shared with the log's cache, not
/// copied.
///
/// # Errors
/// If this release does not know the kind of the entry, or cannot decode its membership.
pub(crate) fn from_wal(mut entry: kv_wal::Entry) -> io::Result<Entry> {
    let payload: Payload = match entry.payload.first() {
        Some(&kind::BLANK) => EntryPayload::Blank,
        Some(&kind::COMMAND) => {
            entry.payload.advance(1);
            EntryPayload::Normal(Proposal {
                encoded: entry.payload,
            })
        }
        Some(&kind::MEMBERSHIP) => EntryPayload::Membership(decode(&entry.payload[1..])?),
        other => {
            let index = entry.position.index;
            let message = format!("entry {index} has unknown kind {other:?}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };

    Ok(Entry {
        log_id: log_id(entry.position),
        payload,
    })
}

/// An entry as sent to a follower. `M` is the form of a member, and `C` holds the bytes of a
/// command.
#[derive(Serialize, Deserialize)]
pub(super) struct EntryForm<M, C = Bytes> {
    log_id: LogIdV1,
    payload: PayloadForm<M, C>,
}

#[derive(Serialize, Deserialize)]
enum PayloadForm<M, C> {
    Blank,
    /// A frame that contains a command.
    Command(C),
    Membership(MembersForm<M>),
}

impl<M> EntryForm<M, &[u8]> {
    /// Converts the entry so that its command shares the memory of the frame that it was read from.
    pub(super) fn into_shared(self, frame: &Bytes) -> EntryForm<M> {
        EntryForm {
            log_id: self.log_id,
            payload: match self.payload {
                PayloadForm::Blank => PayloadForm::Blank,
                PayloadForm::Command(encoded) => PayloadForm::Command(frame.slice_ref(encoded)),
                PayloadForm::Membership(membership) => PayloadForm::Membership(membership),
            },
        }
    }
}

impl<M: WireForm<Member>> WireForm<Entry> for EntryForm<M> {
    fn from_value(entry: &Entry) -> Option<EntryForm<M>> {
        Some(EntryForm {
            log_id: WireForm::from_value(&entry.log_id)?,
            payload: match &entry.payload {
                EntryPayload::Blank => PayloadForm::Blank,
                EntryPayload::Normal(proposal) => PayloadForm::Command(proposal.encoded.clone()),
                EntryPayload::Membership(membership) => {
                    PayloadForm::Membership(WireForm::from_value(membership)?)
                }
            },
        })
    }

    fn into_value(self) -> Result<Entry, FormatError> {
        Ok(Entry {
            log_id: self.log_id.into_value()?,
            payload: match self.payload {
                PayloadForm::Blank => EntryPayload::Blank,
                PayloadForm::Command(encoded) => EntryPayload::Normal(Proposal { encoded }),
                PayloadForm::Membership(membership) => {
                    EntryPayload::Membership(membership.into_value()?)
                }
            },
        })
    }
}
