//! Fuzz targets for frames from peers and from the log. Ordinary tests run them as well.

use bytes::Bytes;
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
    fuzz::{again, apply},
    samples,
    types::{Attempt, Entry, Member, RaftPoint, SnapshotMeta, TypeConfig, Vote},
};

/// A decoder for each kind of frame, selected by the first byte of the input. It returns whether
/// the frame is valid.
const FRAMES: [fn(&[u8]) -> bool; 15] = [
    |frame| {
        with_shared(frame, format::peer::decode_append, |request| {
            append(&request)
        })
    },
    |frame| with(frame, |_: VoteRequest<TypeConfig>| {}),
    |frame| with(frame, |_: TransferLeaderRequest<TypeConfig>| {}),
    |frame| with(frame, |_: (Vote, SnapshotMeta, SnapshotHeader)| {}),
    |frame| with(frame, |_: AppendResult<TypeConfig>| {}),
    |frame| with(frame, |_: VoteResponse<TypeConfig>| {}),
    |frame| with(frame, |_: SnapshotResponse<TypeConfig>| {}),
    |frame| with(frame, |_: Attempt| {}),
    |frame| {
        with_shared(frame, format::decode_whole_command, |command| {
            apply(&command)
        })
    },
    |frame| with(frame, |_: RaftPoint| {}),
    |frame| with(frame, |_: Vote| {}),
    |frame| with(frame, |_: SnapshotHeader| {}),
    logged,
    |frame| with(frame, |_: TransferLeaderResponse<TypeConfig>| {}),
    |frame| with(frame, |_: Membership<u64, Member>| {}),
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
    let read = FRAMES[usize::from(*kind) % FRAMES.len()];
    read(bytes);
    read(&format::repaired(bytes));
}

/// Whether the input is a valid frame of the kind selected by its first byte.
#[cfg(test)]
pub(crate) fn is_valid(input: &[u8]) -> bool {
    let (kind, frame) = input.split_first().expect("it is not empty");
    FRAMES[usize::from(*kind)](frame)
}

/// A valid input for every kind of frame.
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let members = samples::membership;
    let mut seeds = vec![
        seed(2, &samples::transfer()),
        seed(3, &samples::snapshot_begin(members())),
        seed(6, &samples::snapshot_answer()),
        seed(9, &samples::point(members())),
        seed(11, &samples::header()),
        seed(14, &samples::later_membership()),
    ];
    seeds.extend(samples::appends().iter().map(|request| seed(0, request)));
    seeds.extend(
        samples::vote_requests()
            .iter()
            .map(|request| seed(1, request)),
    );
    seeds.extend(
        samples::append_answers()
            .iter()
            .map(|answer| seed(4, answer)),
    );
    seeds.extend(samples::vote_answers().iter().map(|answer| seed(5, answer)));
    seeds.extend(
        samples::attempts()
            .iter()
            .map(|(_, attempt)| seed(7, attempt)),
    );
    seeds.extend(
        samples::commands()
            .iter()
            .map(|(_, command)| seed(8, command)),
    );
    seeds.extend(samples::votes().iter().map(|vote| seed(10, vote)));
    seeds.extend(
        samples::transfer_answers()
            .iter()
            .map(|answer| seed(13, answer)),
    );
    for entry in samples::entries(members()) {
        let entry = to_wal(&entry).expect("it is small");
        seeds.push([&[12], &entry.payload[..]].concat());
    }
    seeds
}

fn seed(kind: u8, value: &impl Record) -> Vec<u8> {
    [&[kind], &format::encode(value).expect("it is small")[..]].concat()
}

/// Decodes a frame and passes its value to the checks for all values and to `take`.
fn with<T: Record>(frame: &[u8], take: impl Fn(T)) -> bool {
    match format::decode(frame) {
        Ok(value) => {
            again(&value);
            take(value);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

/// Like [`with`], and checks that `shared`, which decodes without copying, agrees.
fn with_shared<T: Record>(
    frame: &[u8],
    shared: fn(&Bytes) -> Result<T, FormatError>,
    take: impl Fn(T),
) -> bool {
    let encoded = |value: Result<T, FormatError>| format::encode(&value.ok()?).ok();
    let bytes = Bytes::copy_from_slice(frame);
    assert_eq!(encoded(shared(&bytes)), encoded(format::decode(frame)));
    with(frame, take)
}

/// Checks that the entries of a leader can be written to the log and read back.
fn append(request: &AppendEntriesRequest<TypeConfig>) {
    assert!(!request.to_string().is_empty());
    for entry in &request.entries {
        let written = to_wal(entry).expect("it is small");
        let read = from_wal(written).expect("it was encoded here");
        assert_eq!(&read, entry);
        command_in(entry);
    }
}

/// Decodes the payload of a log record: the kind of the entry, followed by a frame.
fn logged(payload: &[u8]) -> bool {
    let entry = kv_wal::Entry {
        position: Position::new(3, 17),
        payload: Bytes::copy_from_slice(payload),
    };
    match from_wal(entry) {
        Ok(entry) => {
            command_in(&entry);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

fn command_in(entry: &Entry) {
    if let EntryPayload::Normal(proposal) = &entry.payload
        && let Ok(command) = proposal.command()
    {
        apply(&command);
    }
}
