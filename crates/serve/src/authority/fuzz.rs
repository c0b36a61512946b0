//! Checks the rewriting of `:authority`, for the fuzz target and its ordinary test. h2, which fully
//! decodes the headers, serves as the oracle.
//!
//! Some clients send an invalid `:authority`, such as a whole URL, which the server replaces before
//! h2 sees it.

use std::collections::BTreeMap;

use futures::FutureExt;
use http::{HeaderMap, Method, Uri, uri::Authority};
use quorate_fuzzing::{join as join_parts, pieces as split_into_parts};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{AuthorityRewriter, PAYLOAD_BYTES_MAX};
use crate::{
    frames::{has_request, is_from_quorate},
    sniff::PREFACE,
};

// The head of a frame consists of the payload length, the type, the flags and the stream ID.
const HEAD_BYTES: usize = 9;
const TYPE_OFFSET: usize = 3;
const STREAM_ID_OFFSET: usize = 5;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

// Frame flags.
const NO_FLAGS: u8 = 0;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const END_FLAGS: u8 = END_STREAM | END_HEADERS;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

const CONNECTION_STREAM: u32 = 0;
const FIRST_STREAM: u32 = 1;
const SECOND_STREAM: u32 = 3;

/// Refers to the `:authority` entry of HPACK's static table, whose value is empty.
const EMPTY_AUTHORITY_FIELD: &[u8] = b"\x81";
/// The fields before the authority: `POST`, `http` and `/` from the static table.
const FIELDS_BEFORE: &[u8] = b"\x83\x86\x84";
/// The field after the authority: `te: trailers`, which is added to the dynamic table.
const FIELDS_AFTER: &[u8] = b"\x40\x02te\x08trailers";
/// An authority of this length fits into a frame, with or without Huffman coding.
const AUTHORITY_BYTES_MAX: usize = 300;

/// Sends the input after the preface, first unchanged, then as frames with correct lengths, and
/// then as an authority.
///
/// Each part of the input is the type, the flags and the payload of a frame.
///
/// # Panics
/// If anything but an invalid authority changes, or if one reaches h2.
pub fn authority(input: &[u8]) {
    check_first_frames(input);
    rewrite_and_check(input);

    let mut request_count = 0_u32;
    let mut frames = Vec::new();
    for part in split_into_parts(input) {
        let Some((&[kind, flags], payload)) = part.split_first_chunk() else {
            continue;
        };
        if kind == HEADERS {
            request_count += 1;
        }
        // The streams of a client have odd IDs.
        let stream_id = (2 * request_count).saturating_sub(1);
        frames.push(encode_frame(kind, flags, stream_id, payload));
    }
    check_frames(&frames);

    check_authority(&input[..input.len().min(AUTHORITY_BYTES_MAX)]);
}

/// Connections with valid and invalid authorities, in each way to write them.
pub fn seeds() -> Vec<Vec<u8>> {
    let request =
        |field: &[u8]| [&[HEADERS, END_FLAGS], FIELDS_BEFORE, field, FIELDS_AFTER].concat();
    let mut seeds = vec![join_parts([request(EMPTY_AUTHORITY_FIELD)])];

    for authority in ["etcd.example:2379", "http://127.0.0.1:2379"] {
        for is_huffman in [false, true] {
            let value = encode_string(authority.as_bytes(), is_huffman);
            // 0x41 begins an authority that is added to the dynamic table, where 0xbf finds it in
            // the next request. 0x10 begins a field with a literal name that is not added.
            let indexed = [&[0x41], &value[..]].concat();
            let literal_name = [
                &[0x10],
                &encode_string(b":authority", is_huffman)[..],
                &value,
            ]
            .concat();
            seeds.push(join_parts([
                request(&indexed),
                request(b"\xbf"),
                request(&literal_name),
            ]));

            // A request whose headers span two frames, followed by data that looks like a request.
            let padding: &[u8] = &[0, 0];
            let priority: &[u8] = b"\0\0\0\0\x81";
            let table_size_update: &[u8] = b"\x3f\xe1\x1f";
            let padded_headers = [
                &[HEADERS, PADDED | PRIORITY, padding.len() as u8][..],
                priority,
                table_size_update,
                FIELDS_BEFORE,
                &indexed[..],
                padding,
            ]
            .concat();
            let continuation = [&[CONTINUATION, END_HEADERS][..], FIELDS_AFTER].concat();
            let fake_request =
                encode_frame(HEADERS, END_FLAGS, FIRST_STREAM, EMPTY_AUTHORITY_FIELD);
            let data = [&[DATA, END_STREAM][..], &fake_request[..]].concat();
            seeds.push(join_parts([padded_headers, continuation, data]));
        }
    }
    seeds
}

/// Checks that only HEADERS frames change, and never those of a request that h2 already accepts.
fn check_frames(sent: &[Vec<u8>]) {
    let rewritten = split_frames(&rewrite_and_check(&sent.concat()));
    assert_eq!(rewritten.len(), sent.len(), "no frame is lost or added");
    for (sent, rewritten) in sent.iter().zip(&rewritten) {
        assert_eq!(
            sent[TYPE_OFFSET..HEAD_BYTES],
            rewritten[TYPE_OFFSET..HEAD_BYTES]
        );
        // A repair adds at most two bytes, when a whole field replaces a one-byte index.
        assert!(
            sent == rewritten || sent[TYPE_OFFSET] == HEADERS && rewritten.len() <= sent.len() + 2
        );
    }

    let accepted_original = accepted_requests(sent);
    let accepted_rewritten = accepted_requests(&rewritten);
    for (stream, request) in &accepted_original {
        let index = sent
            .iter()
            .position(|frame| {
                frame[TYPE_OFFSET] == HEADERS
                    && frame[STREAM_ID_OFFSET..HEAD_BYTES] == stream.to_be_bytes()
            })
            .expect("a request begins with headers");
        assert_eq!(
            sent[index], rewritten[index],
            "what h2 accepts is not rewritten"
        );

        // The request can be missing, because h2 overlooks errors in the rest of a request that it
        // has refused.
        assert!(
            accepted_rewritten
                .get(stream)
                .is_none_or(|actual| actual == request),
            "the table is intact"
        );
    }
}

/// Checks that h2 accepts a rewritten request with these bytes as its authority, and also a second
/// request that refers to them in the dynamic table.
fn check_authority(authority: &[u8]) {
    let expected = Authority::try_from(authority).unwrap_or(Authority::from_static("-"));
    for is_huffman in [false, true] {
        // 0x41 begins an authority that is added to the dynamic table.
        let first = [
            FIELDS_BEFORE,
            &[0x41],
            &encode_string(authority, is_huffman),
            FIELDS_AFTER,
        ]
        .concat();
        // Refers to the two entries that the first request has added: the authority and `te`.
        let second = [FIELDS_BEFORE, b"\xbf\xbe"].concat();
        let sent = [
            encode_frame(HEADERS, END_FLAGS, FIRST_STREAM, &first),
            encode_frame(HEADERS, END_FLAGS, SECOND_STREAM, &second),
        ];

        let accepted = accepted_requests(&split_frames(&rewrite_and_check(&sent.concat())));
        assert_eq!(accepted.len(), 2);
        for (_, uri, headers) in accepted.values() {
            assert_eq!(uri.authority(), Some(&expected));
            assert_eq!(headers["te"], "trailers");
        }
    }
}

/// Returns the rewritten bytes, after checking that they do not depend on the size of the reads,
/// and that rewriting them again changes nothing.
fn rewrite_and_check(sent: &[u8]) -> Vec<u8> {
    let whole = read_through_rewriter(sent, PREFACE.len() + sent.len());
    // A small read size that varies with the input, so that reads end anywhere in a frame.
    assert_eq!(read_through_rewriter(sent, 1 + sent.len() % 23), whole);
    assert_eq!(read_through_rewriter(&whole, 64), whole);
    whole
}

fn read_through_rewriter(sent: &[u8], buffer_bytes: usize) -> Vec<u8> {
    let sent = [&PREFACE, sent].concat();
    let mut stream = AuthorityRewriter::new(&sent[..]);
    let mut buffer = vec![0; buffer_bytes];
    let mut output = Vec::new();
    while let length @ 1.. = expect_ready(stream.read(&mut buffer)) {
        output.extend_from_slice(&buffer[..length]);
        assert!(
            stream.buffered.len() <= HEAD_BYTES + PAYLOAD_BYTES_MAX as usize + 2 * buffer_bytes
        );
    }

    output
        .strip_prefix(&PREFACE)
        .expect("the preface is passed on")
        .to_vec()
}

/// The requests that h2 accepts, by stream. It gets one frame at a time, because a connection error
/// discards the requests that have not been accepted yet.
fn accepted_requests(frames: &[Vec<u8>]) -> BTreeMap<u32, (Method, Uri, HeaderMap)> {
    let (mut client, server) = tokio::io::duplex(usize::MAX);
    expect_ready(
        client.write_all(
            &[
                &PREFACE[..],
                &encode_frame(SETTINGS, NO_FLAGS, CONNECTION_STREAM, &[]),
            ]
            .concat(),
        ),
    );
    let mut server = expect_ready(h2::server::handshake(server));

    let mut accepted = BTreeMap::new();
    // Dropping a response would reset its stream.
    let mut open_streams = Vec::new();
    for frame in frames {
        expect_ready(client.write_all(frame));
        match server.accept().now_or_never() {
            Some(Some(Ok((request, response)))) => {
                let (head, body) = request.into_parts();
                accepted.insert(
                    response.stream_id().as_u32(),
                    (head.method, head.uri, head.headers),
                );
                open_streams.push((body, response));
            }
            // The connection has failed or ended.
            Some(_) => break,
            // The frame has not completed the headers of an accepted request.
            None => {}
        }
    }
    accepted
}

fn expect_ready<T, E: std::fmt::Debug>(future: impl Future<Output = Result<T, E>>) -> T {
    let result = future.now_or_never().expect("nothing waits in memory");
    result.expect("nothing fails in memory")
}

fn split_frames(mut bytes: &[u8]) -> Vec<Vec<u8>> {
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

pub(super) fn encode_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes an HPACK string literal (RFC 7541, 5.2).
pub(super) fn encode_string(plain: &[u8], is_huffman: bool) -> Vec<u8> {
    let mut bytes = plain.to_vec();
    if is_huffman {
        bytes.clear();
        httlib_huffman::encode(plain, &mut bytes).expect("every byte has a code");
    }

    let huffman_flag: u8 = if is_huffman { 0x80 } else { 0 };
    // The length has a 7-bit prefix. From 127 on, the excess follows in two bytes of 7 bits each.
    let length = match bytes.len().checked_sub(127) {
        None => vec![huffman_flag | bytes.len() as u8],
        Some(rest) => vec![huffman_flag | 127, rest as u8 | 0x80, (rest >> 7) as u8],
    };
    [length, bytes].concat()
}

/// Checks what the server reads in the first frames of a connection, before hyper has it. The
/// payload of a frame is never mistaken for another frame.
fn check_first_frames(input: &[u8]) {
    let unframed = [PREFACE.as_slice(), input].concat();
    let first_half = &unframed[..unframed.len() / 2];
    assert!(has_request(&unframed) || !has_request(first_half));

    let largest_increment: &[u8] = b"\x7f\xff\x00\x00";
    let mut received = PREFACE.to_vec();
    let mut has_headers = false;
    let mut has_largest_window = false;
    for part in split_into_parts(input) {
        if let Some((&[kind, flags], payload)) = part.split_first_chunk() {
            received.extend(encode_frame(kind, flags, FIRST_STREAM, payload));
            has_headers |= kind == HEADERS;
            has_largest_window |= kind == WINDOW_UPDATE && payload == largest_increment;
        }
    }
    assert_eq!(has_request(&received), has_headers);
    assert_eq!(is_from_quorate(&received), has_largest_window);

    received.extend(encode_frame(
        WINDOW_UPDATE,
        NO_FLAGS,
        CONNECTION_STREAM,
        largest_increment,
    ));
    assert!(is_from_quorate(&received));
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as an ordinary property test.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("authority", super::seeds(), super::authority);
    }
}
