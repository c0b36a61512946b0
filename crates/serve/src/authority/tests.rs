use std::collections::VecDeque;

use futures::FutureExt;
use http::uri::Authority;
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    fuzz::{frame, text},
    *,
};
use crate::sniff::PREFACE;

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
struct Pieces(VecDeque<Vec<u8>>);

impl AsyncRead for Pieces {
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

/// What h2 reads, if these frames arrive in pieces of one size and it has a buffer of another.
fn passed_on(frames: &[u8], piece_bytes: usize, buffer_bytes: usize) -> Vec<u8> {
    let sent = [&PREFACE, frames].concat();
    let mut stream = AnyAuthority::new(Pieces(sent.chunks(piece_bytes).map(Vec::from).collect()));
    let mut all = Vec::new();
    let mut buffer = vec![0; buffer_bytes];
    while let length @ 1.. = stream.read(&mut buffer).now_or_never().unwrap().unwrap() {
        all.extend(&buffer[..length]);
        assert!(stream.held.len() <= 9 + PAYLOAD_BYTES_MAX as usize + 2 * buffer_bytes);
    }
    all.strip_prefix(&PREFACE).unwrap().to_vec()
}

/// One of the ways to write a request.
#[derive(Clone, Debug)]
struct Spelling {
    /// The first bits of the field: whether it is added to the table.
    kind: u8,
    spells_name: bool,
    is_coded: bool,
    padding: Option<u8>,
    has_priority: bool,
}

impl Spelling {
    /// A frame in which this string is the value of the authority.
    fn request(&self, value: &[u8]) -> Vec<u8> {
        let mut payload = Vec::from_iter(self.padding);
        if self.has_priority {
            payload.extend([0, 0, 0, 0, 0x81]);
        }
        // A size of the table, the method, the scheme, and a path that looks like an empty
        // authority.
        payload.extend(b"\x3f\xe1\x1f\x83\x86\x44\x02/\x81");
        payload.push(self.kind | u8::from(!self.spells_name));
        if self.spells_name {
            payload.extend(text(b":authority", self.is_coded));
        }
        payload.extend(value);
        payload.extend(b"\x40\x02te\x08trailers");
        payload.extend(vec![0; self.padding.unwrap_or(0).into()]);
        let flags = 0x4 | u8::from(self.padding.is_some()) << 3 | u8::from(self.has_priority) << 5;
        frame(1, flags, 1, &payload)
    }
}

fn spelling() -> impl Strategy<Value = Spelling> {
    (
        select(vec![0x40, 0x10, 0]),
        any::<(bool, bool, Option<u8>, bool)>(),
    )
        .prop_map(
            |(kind, (spells_name, is_coded, padding, has_priority))| Spelling {
                kind,
                spells_name,
                is_coded,
                padding,
                has_priority,
            },
        )
}

fn authority() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        select(&AUTHORITIES[..]).prop_map(Vec::from),
        "[a-z0-9.:]{0,300}".prop_map(Vec::from),
        vec(any::<u8>(), 0..60),
    ]
}

/// Frames of any content, most of them with headers, and bytes that are no frames.
fn noise() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        any::<u8>(),
        select(vec![0, 1, 2, 0x41, 0x7f, 0x81, 0x82, 0xff])
    ];
    let kind = select(vec![0, 1, 1, 1, 9]);
    let framed = (kind, any::<u8>(), vec(byte.clone(), 0..40))
        .prop_map(|(kind, flags, payload)| frame(kind, flags, 1, &payload));
    let coded = (spelling(), vec(any::<u8>(), 0..20)).prop_map(|(spelling, code)| {
        spelling.request(&[&[0x80 | code.len() as u8], &code[..]].concat())
    });
    vec(
        prop_oneof![8 => framed, 4 => coded, 1 => vec(byte, 0..12)],
        0..8,
    )
    .prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, rng_seed: RngSeed::Fixed(43), ..ProptestConfig::default() })]

    #[test]
    fn only_invalid_authorities_change(
        requests in vec((spelling(), authority()), 1..4), piece_bytes in 1..600_usize, buffer_bytes in 1..600_usize,
    ) {
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for (spelling, authority) in requests {
            let request = spelling.request(&text(&authority, spelling.is_coded));
            // Identical bytes in a DATA frame must not be rewritten.
            let data = frame(0, 0, 1, &request);
            sent.extend([&request[..], &data].concat());
            let is_valid = Authority::try_from(authority).is_ok();
            expected.extend(if is_valid { request } else { spelling.request(b"\x01-") });
            expected.extend(data);
        }
        prop_assert_eq!(passed_on(&sent, piece_bytes, buffer_bytes), expected);
    }

    #[test]
    fn any_input_gives_the_same_result_however_it_arrives(
        sent in noise(), piece_bytes in 1..50_usize, buffer_bytes in 1..50_usize,
    ) {
        let whole = passed_on(&sent, 1 << 10, 1 << 10);
        prop_assert_eq!(passed_on(&sent, piece_bytes, buffer_bytes), whole);
    }
}

#[test]
fn a_frame_that_is_too_large_is_not_held_back() {
    let large = frame(1, 0x4, 1, &[0x81; PAYLOAD_BYTES_MAX as usize + 1]);
    assert_eq!(passed_on(&large[..100], 10, 10), large[..100]);
}

/// The client refers to every entry that is left in its table, while new authorities evict old
/// ones.
#[tokio::test]
async fn h2_accepts_all_and_finds_them_in_its_table() {
    let mut sent = [&PREFACE[..], &frame(4, 0, 0, &[])].concat();
    let mut expected = Vec::new();
    let mut request = |field: &[u8], authority: &str| {
        let stream = 2 * expected.len() as u32 + 1;
        sent.extend(frame(1, 0x5, stream, &[b"\x83\x86\x84", field].concat()));
        expected.push(authority.parse().unwrap_or(Authority::from_static("-")));
    };
    request(b"\x81", "");
    let mut table = VecDeque::new();
    for (number, authority) in AUTHORITIES.iter().cycle().take(200).enumerate() {
        request(
            &[&[0x41], &text(authority.as_bytes(), number % 5 < 2)[..]].concat(),
            authority,
        );
        table.push_front(*authority);
        while table
            .iter()
            .map(|value| ":authority".len() + value.len() + 32)
            .sum::<usize>()
            > 4096
        {
            table.pop_back();
        }
        let oldest = match 61 + table.len() as u8 {
            index @ ..127 => vec![0x80 | index],
            index => vec![0xff, index - 127],
        };
        request(&oldest, table.back().unwrap());
    }
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(&sent).await.unwrap();
    let mut server = h2::server::handshake(AnyAuthority::new(server))
        .await
        .unwrap();
    let mut open = Vec::new();
    for expected in expected {
        let (request, response) = server.accept().await.unwrap().unwrap();
        assert_eq!(request.uri().authority(), Some(&expected));
        open.push(response);
    }
}
