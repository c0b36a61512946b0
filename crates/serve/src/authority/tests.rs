//! `AuthorityRewriter` replaces an invalid HTTP/2 `:authority` with `-`, so that h2 accepts it.

use std::collections::VecDeque;

use futures::FutureExt;
use http::uri::Authority;
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    fuzz::{encode_frame, encode_string},
    *,
};
use crate::sniff::PREFACE;

const FRAME_HEAD_BYTES: usize = 9;

const DATA_FRAME: u8 = 0;
const HEADERS_FRAME: u8 = 1;
const SETTINGS_FRAME: u8 = 4;
const CONTINUATION_FRAME: u8 = 9;

const CONNECTION_STREAM: u32 = 0;
const FIRST_STREAM: u32 = 1;
const NO_FLAGS: u8 = 0;

// Flags of a HEADERS frame.
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

// HPACK encodings (RFC 7541).
/// Refers to the `:authority` entry of the static table, whose value is empty.
const EMPTY_AUTHORITY_FIELD: &[u8] = b"\x81";
/// `POST`, `http` and `/` from the static table.
const METHOD_SCHEME_PATH_FIELDS: &[u8] = b"\x83\x86\x84";
/// The string `-`, which replaces an invalid authority.
const REPLACEMENT_VALUE: &[u8] = b"\x01-";
const HUFFMAN_FLAG: u8 = 0x80;

/// What the Go client 3.5.0, etcdctl 3.4 and gRPC's core send, an empty authority, and valid ones.
const AUTHORITIES: [&str; 6] = [
    "#initially=[http://127.0.0.1:2379;http://127.0.0.1:22379]",
    "http://127.0.0.1:2379",
    "10.0.0.1:2379,10.0.0.2:2379",
    "",
    "etcd.example:2379",
    "[::1]:2379",
];

/// A stream that arrives in pieces.
struct ChunkedReader(VecDeque<Vec<u8>>);

impl AsyncRead for ChunkedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(mut piece) = self.0.pop_front() {
            if piece.len() > buffer.remaining() {
                self.0.push_front(piece.split_off(buffer.remaining()));
            }
            buffer.put_slice(&piece);
        }
        Poll::Ready(Ok(()))
    }
}

/// The rewritten frames, if they arrive in pieces of `piece_bytes` and are read into a buffer of
/// `buffer_bytes`.
fn read_through_rewriter(frames: &[u8], piece_bytes: usize, buffer_bytes: usize) -> Vec<u8> {
    let sent = [&PREFACE, frames].concat();
    let mut stream = AuthorityRewriter::new(ChunkedReader(
        sent.chunks(piece_bytes).map(Vec::from).collect(),
    ));

    let mut output = Vec::new();
    let mut buffer = vec![0; buffer_bytes];
    while let length @ 1.. = stream.read(&mut buffer).now_or_never().unwrap().unwrap() {
        output.extend(&buffer[..length]);
        assert!(
            stream.buffered.len()
                <= FRAME_HEAD_BYTES + PAYLOAD_BYTES_MAX as usize + 2 * buffer_bytes
        );
    }
    output.strip_prefix(&PREFACE).unwrap().to_vec()
}

/// One of the ways to write a request.
#[derive(Clone, Debug)]
struct RequestEncoding {
    /// The first bits of the authority's field: 0x40 adds it to the dynamic table, 0 does not, and
    /// 0x10 marks it as never to be added.
    indexing_bits: u8,
    has_literal_name: bool,
    is_huffman: bool,
    /// The number of padding bytes; `None` for a frame without the PADDED flag.
    padding: Option<u8>,
    has_priority: bool,
}

impl RequestEncoding {
    /// A frame in which this string is the value of the authority.
    fn encode_request(&self, value: &[u8]) -> Vec<u8> {
        let mut payload = Vec::from_iter(self.padding);
        if self.has_priority {
            // A stream dependency, and a weight that looks like an empty authority.
            payload.extend([0, 0, 0, 0, 0x81]);
        }

        // A size of the table, the method, the scheme, and a path that looks like an empty
        // authority.
        payload.extend(b"\x3f\xe1\x1f\x83\x86\x44\x02/\x81");
        if self.has_literal_name {
            payload.push(self.indexing_bits);
            payload.extend(encode_string(b":authority", self.is_huffman));
        } else {
            // Entry 1 of the static table has the name `:authority`.
            payload.push(self.indexing_bits | 1);
        }
        payload.extend(value);
        payload.extend(b"\x40\x02te\x08trailers");
        payload.extend(vec![0; self.padding.unwrap_or(0).into()]);

        let mut flags = END_HEADERS;
        if self.padding.is_some() {
            flags |= PADDED;
        }
        if self.has_priority {
            flags |= PRIORITY;
        }
        encode_frame(HEADERS_FRAME, flags, FIRST_STREAM, &payload)
    }
}

fn arb_encoding() -> impl Strategy<Value = RequestEncoding> {
    (
        select(vec![0x40, 0x10, 0]),
        any::<(bool, bool, Option<u8>, bool)>(),
    )
        .prop_map(
            |(indexing_bits, (has_literal_name, is_huffman, padding, has_priority))| {
                RequestEncoding {
                    indexing_bits,
                    has_literal_name,
                    is_huffman,
                    padding,
                    has_priority,
                }
            },
        )
}

fn arb_authority() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        select(&AUTHORITIES[..]).prop_map(Vec::from),
        "[a-z0-9.:]{0,300}".prop_map(Vec::from),
        vec(any::<u8>(), 0..60),
    ]
}

/// Frames of any content, most of them with headers, mixed with unframed bytes.
fn arb_noise() -> impl Strategy<Value = Vec<u8>> {
    // Half of the bytes are short lengths, or prefixes that HPACK treats specially.
    let byte = prop_oneof![
        any::<u8>(),
        select(vec![0, 1, 2, 0x41, 0x7f, 0x81, 0x82, 0xff])
    ];
    let kind = select(vec![
        DATA_FRAME,
        HEADERS_FRAME,
        HEADERS_FRAME,
        HEADERS_FRAME,
        CONTINUATION_FRAME,
    ]);
    let framed = (kind, any::<u8>(), vec(byte.clone(), 0..40))
        .prop_map(|(kind, flags, payload)| encode_frame(kind, flags, FIRST_STREAM, &payload));
    let huffman_requests =
        (arb_encoding(), vec(any::<u8>(), 0..20)).prop_map(|(encoding, code)| {
            encoding.encode_request(&[&[HUFFMAN_FLAG | code.len() as u8], &code[..]].concat())
        });

    vec(
        prop_oneof![8 => framed, 4 => huffman_requests, 1 => vec(byte, 0..12)],
        0..8,
    )
    .prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, rng_seed: RngSeed::Fixed(43), ..ProptestConfig::default() })]

    #[test]
    fn only_invalid_authorities_change(
        requests in vec((arb_encoding(), arb_authority()), 1..4), piece_bytes in 1..600_usize, buffer_bytes in 1..600_usize,
    ) {
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for (encoding, authority) in requests {
            let request = encoding.encode_request(&encode_string(&authority, encoding.is_huffman));
            // Identical bytes in a DATA frame must not be rewritten.
            let data = encode_frame(DATA_FRAME, NO_FLAGS, FIRST_STREAM, &request);
            sent.extend([&request[..], &data].concat());
            let is_valid = Authority::try_from(authority).is_ok();
            expected.extend(if is_valid { request } else { encoding.encode_request(REPLACEMENT_VALUE) });
            expected.extend(data);
        }
        prop_assert_eq!(read_through_rewriter(&sent, piece_bytes, buffer_bytes), expected);
    }

    #[test]
    fn output_is_independent_of_read_sizes(
        sent in arb_noise(), piece_bytes in 1..50_usize, buffer_bytes in 1..50_usize,
    ) {
        let whole = read_through_rewriter(&sent, 1 << 10, 1 << 10);
        prop_assert_eq!(read_through_rewriter(&sent, piece_bytes, buffer_bytes), whole);
    }
}

#[test]
fn oversized_frame_is_not_buffered() {
    let large = encode_frame(
        HEADERS_FRAME,
        END_HEADERS,
        FIRST_STREAM,
        &[0x81; PAYLOAD_BYTES_MAX as usize + 1],
    );
    assert_eq!(read_through_rewriter(&large[..100], 10, 10), large[..100]);
}

/// The client keeps referring to the oldest entry of its dynamic table, while new authorities evict
/// old ones.
#[tokio::test]
async fn h2_accepts_rewritten_authorities_and_their_table_references() {
    let mut sent = [
        &PREFACE[..],
        &encode_frame(SETTINGS_FRAME, NO_FLAGS, CONNECTION_STREAM, &[]),
    ]
    .concat();
    let mut expected = Vec::new();
    let mut add_request = |field: &[u8], authority: &str| {
        let stream = 2 * expected.len() as u32 + 1;
        sent.extend(encode_frame(
            HEADERS_FRAME,
            END_HEADERS | END_STREAM,
            stream,
            &[METHOD_SCHEME_PATH_FIELDS, field].concat(),
        ));
        expected.push(authority.parse().unwrap_or(Authority::from_static("-")));
    };
    add_request(EMPTY_AUTHORITY_FIELD, "");

    let mut table = VecDeque::new();
    for (number, authority) in AUTHORITIES.iter().cycle().take(200).enumerate() {
        // 0x41 adds the authority to the dynamic table. Two of five are Huffman-coded.
        add_request(
            &[
                &[0x41],
                &encode_string(authority.as_bytes(), number % 5 < 2)[..],
            ]
            .concat(),
            authority,
        );

        // Model the client's dynamic table: 4096 bytes, with an overhead of 32 for each entry.
        table.push_front(*authority);
        while table
            .iter()
            .map(|value| ":authority".len() + value.len() + 32)
            .sum::<usize>()
            > 4096
        {
            table.pop_back();
        }

        // Refer to the oldest entry. Dynamic indexes follow the 61 entries of the static table, and
        // an index of 127 or more needs a second byte.
        let oldest_entry_field = match 61 + table.len() as u8 {
            index @ ..127 => vec![0x80 | index],
            index => vec![0xff, index - 127],
        };
        add_request(&oldest_entry_field, table.back().unwrap());
    }

    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(&sent).await.unwrap();
    let mut server = h2::server::handshake(AuthorityRewriter::new(server))
        .await
        .unwrap();

    let mut open_streams = Vec::new();
    for expected in expected {
        let (request, response) = server.accept().await.unwrap().unwrap();
        assert_eq!(request.uri().authority(), Some(&expected));
        open_streams.push(response);
    }
}
