//! Checks the rewriting of `:authority`, for the fuzz target and its ordinary test. h2, which
//! decodes what the rewriting only skims, is the judge.

use std::collections::BTreeMap;

use futures::FutureExt;
use http::{HeaderMap, Method, Uri, uri::Authority};
use quorate_fuzzing::{join, pieces};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{AnyAuthority, PAYLOAD_BYTES_MAX};
use crate::sniff::PREFACE;

const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
/// The flags END_STREAM and END_HEADERS.
const COMPLETE: u8 = 0x5;
/// `POST`, `http` and `/` from the static table, and a field that is added to the dynamic one.
const BEFORE: &[u8] = b"\x83\x86\x84";
const AFTER: &[u8] = b"\x40\x02te\x08trailers";
/// An authority of this length fits into a frame in any code.
const AUTHORITY_BYTES_MAX: usize = 300;

/// Sends the input after the preface, first unchanged, then as frames with correct lengths, and
/// then as an authority.
///
/// Each part of the input is the type, the flags and the payload of a frame.
///
/// # Panics
/// If anything but an invalid authority changes, or if one reaches h2.
pub fn authority(input: &[u8]) {
    rewritten(input);
    let mut requests = 0_u32;
    let frames = pieces(input).into_iter().filter_map(|part| {
        let (&[kind, flags], payload) = part.split_first_chunk()?;
        requests += u32::from(kind == HEADERS);
        Some(frame(
            kind,
            flags,
            (2 * requests).saturating_sub(1),
            payload,
        ))
    });
    check_frames(&frames.collect::<Vec<_>>());
    check_authority(&input[..input.len().min(AUTHORITY_BYTES_MAX)]);
}

/// Connections with valid and invalid authorities, in each way to write them.
pub fn seeds() -> Vec<Vec<u8>> {
    let request = |field: &[u8]| [&[HEADERS, COMPLETE], BEFORE, field, AFTER].concat();
    let mut seeds = vec![join([request(b"\x81")])];
    for authority in ["etcd.example:2379", "http://127.0.0.1:2379"] {
        for is_coded in [false, true] {
            let value = text(authority.as_bytes(), is_coded);
            let indexed = [&[0x41], &value[..]].concat();
            let spelled = [&[0x10], &text(b":authority", is_coded)[..], &value].concat();
            seeds.push(join([
                request(&indexed),
                request(b"\xbf"),
                request(&spelled),
            ]));
            // Padding, a priority and a size of the table; then a continuation, and data that looks
            // like a request.
            seeds.push(join([
                [
                    b"\x01\x28\x02\0\0\0\0\x81\x3f\xe1\x1f",
                    BEFORE,
                    &indexed,
                    b"\0\0",
                ]
                .concat(),
                [b"\x09\x04", AFTER].concat(),
                [b"\x00\x01", &frame(HEADERS, COMPLETE, 1, b"\x81")[..]].concat(),
            ]));
        }
    }
    seeds
}

fn check_frames(sent: &[Vec<u8>]) {
    let passed = split(&rewritten(&sent.concat()));
    assert_eq!(passed.len(), sent.len(), "no frame is lost or added");
    for (sent, passed) in sent.iter().zip(&passed) {
        assert_eq!(sent[3..HEAD_BYTES], passed[3..HEAD_BYTES]);
        assert!(sent == passed || sent[3] == HEADERS && passed.len() <= sent.len() + 2);
    }
    let alone = requests(sent);
    let helped = requests(&passed);
    for (stream, request) in &alone {
        let is_first =
            |frame: &Vec<u8>| frame[3] == HEADERS && frame[5..HEAD_BYTES] == stream.to_be_bytes();
        let place = sent
            .iter()
            .position(is_first)
            .expect("a request begins with headers");
        assert_eq!(
            sent[place], passed[place],
            "what h2 accepts is not rewritten"
        );
        // The request can be missing, because h2 overlooks errors in the rest of a request that it
        // has refused.
        assert!(
            helped.get(stream).is_none_or(|same| same == request),
            "the table is intact"
        );
    }
}

/// Any bytes are accepted as an authority, also when a later request finds them in the table.
fn check_authority(authority: &[u8]) {
    let expected = Authority::try_from(authority).unwrap_or(Authority::from_static("-"));
    for is_coded in [false, true] {
        let first = [BEFORE, &[0x41], &text(authority, is_coded), AFTER].concat();
        let second = [BEFORE, b"\xbf\xbe"].concat();
        let sent = [
            frame(HEADERS, COMPLETE, 1, &first),
            frame(HEADERS, COMPLETE, 3, &second),
        ];
        let found = requests(&split(&rewritten(&sent.concat())));
        assert_eq!(found.len(), 2);
        for (_, uri, headers) in found.values() {
            assert_eq!(uri.authority(), Some(&expected));
            assert_eq!(headers["te"], "trailers");
        }
    }
}

/// What h2 gets to read. It does not depend on the size of the reads, and needs no second repair.
fn rewritten(sent: &[u8]) -> Vec<u8> {
    let whole = read(sent, PREFACE.len() + sent.len());
    assert_eq!(read(sent, 1 + sent.len() % 23), whole);
    assert_eq!(read(&whole, 64), whole);
    whole
}

fn read(sent: &[u8], buffer_bytes: usize) -> Vec<u8> {
    let sent = [&PREFACE, sent].concat();
    let mut stream = AnyAuthority::new(&sent[..]);
    let mut buffer = vec![0; buffer_bytes];
    let mut all = Vec::new();
    while let length @ 1.. = at_once(stream.read(&mut buffer)) {
        all.extend_from_slice(&buffer[..length]);
        assert!(stream.held.len() <= HEAD_BYTES + PAYLOAD_BYTES_MAX as usize + 2 * buffer_bytes);
    }
    all.strip_prefix(&PREFACE)
        .expect("the preface is passed on")
        .to_vec()
}

/// The requests that h2 accepts, by stream. It gets one frame at a time, because an error discards
/// those that are waiting.
fn requests(frames: &[Vec<u8>]) -> BTreeMap<u32, (Method, Uri, HeaderMap)> {
    let (mut client, server) = tokio::io::duplex(usize::MAX);
    at_once(client.write_all(&[&PREFACE[..], &frame(SETTINGS, 0, 0, &[])].concat()));
    let mut server = at_once(h2::server::handshake(server));
    let mut found = BTreeMap::new();
    // Dropping a response would reset its stream.
    let mut open = Vec::new();
    for frame in frames {
        at_once(client.write_all(frame));
        match server.accept().now_or_never() {
            Some(Some(Ok((request, response)))) => {
                let (head, body) = request.into_parts();
                found.insert(
                    response.stream_id().as_u32(),
                    (head.method, head.uri, head.headers),
                );
                open.push((body, response));
            }
            Some(_) => break,
            None => {}
        }
    }
    found
}

fn at_once<T, E: std::fmt::Debug>(future: impl Future<Output = Result<T, E>>) -> T {
    let result = future.now_or_never().expect("nothing waits in memory");
    result.expect("nothing fails in memory")
}

fn split(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let length = HEAD_BYTES + u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]) as usize;
        frames.push(
            bytes
                .split_off(..length)
                .expect("frames stay complete")
                .to_vec(),
        );
    }
    frames
}

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

pub(super) fn text(plain: &[u8], is_coded: bool) -> Vec<u8> {
    let mut bytes = plain.to_vec();
    if is_coded {
        bytes.clear();
        httlib_huffman::encode(plain, &mut bytes).expect("every byte has a code");
    }
    let flag = u8::from(is_coded) << 7;
    let length = match bytes.len().checked_sub(127) {
        None => vec![flag | bytes.len() as u8],
        Some(rest) => vec![flag | 127, rest as u8 | 0x80, (rest >> 7) as u8],
    };
    [length, bytes].concat()
}

#[cfg(test)]
mod tests {
    #[test]
    fn twin() {
        quorate_fuzzing::twin("authority", super::seeds(), super::authority);
    }
}
