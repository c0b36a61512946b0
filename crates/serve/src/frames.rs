//! The few HTTP/2 frames that the server reads and writes before hyper has a connection.

use kv_proto::internals::hold::CONNECTION_WINDOW_BYTES;

use crate::sniff::PREFACE;

/// A frame begins with its length (3 bytes), type (1), flags (1) and stream ID (4).
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const SETTINGS: u8 = 0x4;
const GOAWAY: u8 = 0x7;
const WINDOW_UPDATE: u8 = 0x8;
/// The flow-control window of a new connection.
const INITIAL_WINDOW_BYTES: u32 = 65_535;

/// The first frame of a server that keeps all default settings.
pub(crate) const DEFAULT_SETTINGS: [u8; HEAD_BYTES] = [0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];

/// A GOAWAY frame which states that no request was processed.
pub(crate) fn encode_goaway(reason: &str) -> Vec<u8> {
    // The last stream that was processed, and the error code, are both 0.
    let payload = [&[0; 8], reason.as_bytes()].concat();
    let [.., high, middle, low] = payload.len().to_be_bytes();
    [&[high, middle, low, GOAWAY, 0, 0, 0, 0, 0], &payload[..]].concat()
}

/// Whether the first bytes of a connection contain the beginning of a request.
pub(crate) fn has_request(received: &[u8]) -> bool {
    parse_frames(received).any(|(kind, _)| kind == HEADERS)
}

/// Whether the first bytes of a connection come from Quorate's client or balancer. They send no
/// headers before the server's settings, but all their releases ask for the largest possible
/// flow-control window.
pub(crate) fn is_from_quorate(received: &[u8]) -> bool {
    let largest_increment = (CONNECTION_WINDOW_BYTES - INITIAL_WINDOW_BYTES).to_be_bytes();
    parse_frames(received)
        .any(|(kind, payload)| kind == WINDOW_UPDATE && payload == largest_increment)
}

/// The type and payload of each frame after the preface. The last payload can be incomplete.
fn parse_frames(received: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut unread = received.get(PREFACE.len()..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (&[high, middle, low, kind, ..], rest) = unread.split_first_chunk::<HEAD_BYTES>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let (payload, rest) = rest.split_at(length.min(rest.len()));
        unread = rest;
        Some((kind, payload))
    })
}
