//! Fuzz targets for frames from peers and from the log. Ordinary tests run them as well.
//!
//! A frame is one encoded value with a checksum.

use bytes::Bytes;
use kv_core::{Command, LogCommand};
use kv_store::SnapshotHeader;
use kv_wal::Position;
use openraft::{
    EntryPayload, Membership,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use crate::format::{
    self, FormatError, Record,
    entry::{from_wal, to_wal},
    fuzz::{assert_round_trip, check_apply},
    samples,
    types::{Attempt, Entry, Member, RaftPoint, SnapshotMeta, TypeConfig, Vote},
};

/// The first byte of an input, which is the index of its decoder in [`DECODERS`].
enum FrameKind {
    AppendRequest,
    VoteRequest,
    TransferRequest,
    SnapshotPreamble,
    AppendResponse,
    VoteResponse,
    SnapshotResponse,
    Attempt,
    Command,
    RaftPoint,
    Vote,
    SnapshotHeader,
    LogRecord,
    TransferResponse,
    Membership,
}

/// A decoder for each [`FrameKind`], in the same order. It returns whether the frame is valid.
const DECODERS: [fn(&[u8]) -> bool; 15] = [
    check_append_frame,
    |frame| check_frame(frame, |_: VoteRequest<TypeConfig>| {}),
    |frame| check_frame(frame, |_: TransferLeaderRequest<TypeConfig>| {}),
    |frame| check_frame(frame, |_: (Vote, SnapshotMeta, SnapshotHeader)| {}),
    |frame| check_frame(frame, |_: AppendResult<TypeConfig>| {}),
    |frame| check_frame(frame, |_: VoteResponse<TypeConfig>| {}),
    |frame| check_frame(frame, |_: SnapshotResponse<TypeConfig>| {}),
    // The leader's result for a forwarded proposal.
    |frame| check_frame(frame, |_: Attempt| {}),
    check_command_frame,
    // The last applied entry, and the membership at that entry.
    |frame| check_frame(frame, |_: RaftPoint| {}),
    |frame| check_frame(frame, |_: Vote| {}),
    |frame| check_frame(frame, |_: SnapshotHeader| {}),
    check_log_record,
    |frame| check_frame(frame, |_: TransferLeaderResponse<TypeConfig>| {}),
    |frame| check_frame(frame, |_: Membership<u64, Member>| {}),
];

/// Decodes the input as a frame of the kind selected by its first byte: once unchanged, and once
/// with a corrected checksum.
///
/// # Panics
/// If a decoded value cannot be encoded again, stored or applied.
pub fn frame(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else {
        return;
    };
    let decoder = DECODERS[usize::from(*kind) % DECODERS.len()];
    decoder(bytes);
    decoder(&format::with_fixed_checksum(bytes));
}

/// Whether the input is a valid frame of the kind selected by its first byte.
#[cfg(test)]
pub(crate) fn is_valid(input: &[u8]) -> bool {
    let (kind, frame) = input.split_first().expect("it is not empty");
    DECODERS[usize::from(*kind)](frame)
}

/// A valid input for every kind of frame.
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let membership = samples::membership;
    let mut seeds = vec![
        seed(FrameKind::TransferRequest, &samples::transfer_request()),
        seed(
            FrameKind::SnapshotPreamble,
            &samples::snapshot_preamble(membership()),
        ),
        seed(FrameKind::SnapshotResponse, &samples::snapshot_response()),
        seed(FrameKind::RaftPoint, &samples::point(membership())),
        seed(FrameKind::SnapshotHeader, &samples::header()),
        seed(
            FrameKind::Membership,
            &samples::membership_with_unknown_field(),
        ),
    ];

    seeds.extend(
        samples::append_requests()
            .iter()
            .map(|request| seed(FrameKind::AppendRequest, request)),
    );
    seeds.extend(
        samples::vote_requests()
            .iter()
            .map(|request| seed(FrameKind::VoteRequest, request)),
    );
    seeds.extend(
        samples::append_responses()
            .iter()
            .map(|response| seed(FrameKind::AppendResponse, response)),
    );
    seeds.extend(
        samples::vote_responses()
            .iter()
            .map(|response| seed(FrameKind::VoteResponse, response)),
    );
    seeds.extend(
        samples::attempts()
            .iter()
            .map(|(_, attempt)| seed(FrameKind::Attempt, attempt)),
    );
    seeds.extend(
        samples::commands()
            .iter()
            .map(|(_, command)| seed(FrameKind::Command, command)),
    );
    seeds.extend(
        samples::votes()
            .iter()
            .map(|vote| seed(FrameKind::Vote, vote)),
    );
    seeds.extend(
        samples::transfer_responses()
            .iter()
            .map(|response| seed(FrameKind::TransferResponse, response)),
    );

    // `check_log_record` takes the payload of a log record instead of a bare frame.
    for entry in samples::entries(membership()) {
        let entry = to_wal(&entry).expect("it is small");
        seeds.push([&[FrameKind::LogRecord as u8], &entry.payload[..]].concat());
    }
    seeds
}

/// Encodes a value as an input for the decoder of `kind`.
fn seed(kind: FrameKind, value: &impl Record) -> Vec<u8> {
    [
        &[kind as u8],
        &format::encode(value).expect("it is small")[..],
    ]
    .concat()
}

/// Decodes a frame, checks that its value survives a round trip, and passes the value to `check`.
/// Returns whether the frame is valid.
fn check_frame<T: Record>(frame: &[u8], check: impl Fn(T)) -> bool {
    match format::decode(frame) {
        Ok(value) => {
            assert_round_trip(&value);
            check(value);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

/// Like [`check_frame`], and checks that the decoder that avoids copying the entries agrees.
fn check_append_frame(frame: &[u8]) -> bool {
    let reencode = |request: Result<AppendEntriesRequest<TypeConfig>, FormatError>| {
        format::encode(&request.ok()?).ok()
    };
    let bytes = Bytes::copy_from_slice(frame);
    assert_eq!(
        reencode(format::peer::decode_append(&bytes)),
        reencode(format::decode(frame))
    );
    check_frame(frame, |request| check_append_request(&request))
}

/// Decodes a command as the state machine does, encodes it again, and applies it. Returns whether
/// the frame is valid.
fn check_command_frame(frame: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(frame);
    // The derived decoder is the reference for the one that avoids copying values.
    let reference = format::decode::<Command>(frame).ok();
    let log_command = match format::decode_command(&bytes) {
        Ok(log_command) => log_command,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            assert_eq!(reference, None);
            return false;
        }
    };

    let encoded = format::encode_command(&log_command).expect("it is small");
    let decoded = format::decode_command(&encoded).expect("it was encoded here");
    assert_eq!(
        format::encode_command(&decoded).expect("it is small"),
        encoded
    );

    match log_command {
        LogCommand::Plain(_) | LogCommand::Write { .. } | LogCommand::WithQuotas { .. } => {
            let reference = reference.expect("both decoders know this version");
            assert_eq!(format::decode(&encoded).ok().as_ref(), Some(&reference));
            assert_eq!(
                format::decode_command_with_origin(&bytes).ok(),
                Some(reference)
            );
        }
        // A `Command` cannot represent these, so it must not be read from their frames.
        LogCommand::Copy { .. }
        | LogCommand::CopyLarge { .. }
        | LogCommand::Amend(_)
        | LogCommand::EndingLeases { .. }
        | LogCommand::DerivingLeases { .. }
        | LogCommand::RevokeLeases { .. } => assert_eq!(reference, None),
    }

    check_apply(&log_command);
    true
}

/// Checks that the entries of a leader can be written to the log and read back.
fn check_append_request(request: &AppendEntriesRequest<TypeConfig>) {
    assert!(!request.to_string().is_empty());
    for entry in &request.entries {
        let written = to_wal(entry).expect("it is small");
        let read = from_wal(written).expect("it was encoded here");
        assert_eq!(&read, entry);
        apply_entry_command(entry);
    }
}

/// Decodes the payload of a log record: the kind of the entry, followed by a frame.
fn check_log_record(payload: &[u8]) -> bool {
    let any_position = Position::new(3, 17);
    let entry = kv_wal::Entry {
        position: any_position,
        payload: Bytes::copy_from_slice(payload),
    };
    match from_wal(entry) {
        Ok(entry) => {
            apply_entry_command(&entry);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

fn apply_entry_command(entry: &Entry) {
    if let EntryPayload::Normal(proposal) = &entry.payload
        && let Ok(log_command) = format::decode_command(&proposal.encoded)
    {
        check_apply(&log_command);
    }
}
