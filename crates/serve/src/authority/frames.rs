//! Finds and replaces an invalid `:authority` in the frames that a client sends (RFC 9113, 4.1 and
//! 6.2; RFC 7541, 5 and 6).
//!
//! Header blocks are scanned but not decoded, so this needs no copy of HPACK's dynamic table. A
//! client sends an authority as a literal when it first uses it, and later refers to the entry in
//! the table, which then holds the replacement. That entry is smaller than the client assumes, so
//! the server evicts nothing that the client can still refer to. (It is one byte larger if the
//! authority is empty. At worst, h2 then misses the oldest entry of a full table and closes the
//! connection.)
//!
//! Malformed input is passed on unchanged, for h2 to reject. So is an authority that is not within
//! the first frame of its block, or whose name refers to the dynamic table instead of the static
//! one.

use std::ops::Range;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

use crate::sniff::PREFACE;

/// Size of the head of a frame: three bytes of length, the type, the flags and the stream.
const HEAD_BYTES: usize = 9;
const TYPE_OFFSET: usize = 3;
const FLAGS_OFFSET: usize = 4;
/// The largest payload of a frame that every port accepts. Larger frames are not repaired.
pub(crate) const PAYLOAD_BYTES_MAX: u32 = 16 << 10;
/// The type of the frame that begins a header block, and its flags that add bytes around the block.
const HEADERS: u8 = 0x1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The entry of the static table with the name `:authority`. Its value is empty.
const AUTHORITY_INDEX: usize = 1;
/// `:authority` in HPACK's Huffman code.
const AUTHORITY_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// The replacement as a string: `-`, which is valid but no host's name.
const REPLACEMENT_VALUE: &[u8] = b"\x01-";
/// The replacement as a whole field, which is not added to the table.
const REPLACEMENT_FIELD: &[u8] = b"\x01\x01-";
/// The most bytes that follow the prefix of an integer. h2 has the same limit.
const INTEGER_BYTES_MAX: usize = 4;

/// A position in the bytes that a client sends.
#[derive(Debug)]
pub(super) struct FrameScanner {
    /// How many bytes come before the next frame that has not been checked.
    bytes_to_skip: usize,
}

/// A change to a frame.
#[derive(Debug)]
struct FrameRepair {
    range: Range<usize>,
    replacement: &'static [u8],
}

impl FrameScanner {
    /// The start of a connection.
    pub(super) fn new() -> FrameScanner {
        FrameScanner {
            bytes_to_skip: PREFACE.len(),
        }
    }

    /// Advances over the bytes that can be passed on as they are, and returns their number. The
    /// rest begins with a frame that is incomplete or needs a repair.
    pub(super) fn skip_passthrough_bytes(&mut self, data: &[u8]) -> usize {
        let (skipped, _repair) = self.scan(data);
        skipped
    }

    /// Like [`FrameScanner::skip_passthrough_bytes`], but makes the repairs.
    pub(super) fn repair(&mut self, data: &mut Vec<u8>) -> usize {
        let mut offset = 0;
        loop {
            let (skipped, repair) = self.scan(&data[offset..]);
            offset += skipped;
            let Some(FrameRepair { range, replacement }) = repair else {
                return offset;
            };

            let payload_length = payload_bytes(&data[offset..]) - range.len() + replacement.len();
            data.splice(
                offset + range.start..offset + range.end,
                replacement.iter().copied(),
            );
            // The first three bytes of a frame are the length of its payload.
            data[offset..offset + 3].copy_from_slice(&(payload_length as u32).to_be_bytes()[1..]);
            self.bytes_to_skip = HEAD_BYTES + payload_length;
        }
    }

    /// Returns the number of leading bytes that need no change, and the repair of the frame that
    /// follows them, if it needs one.
    fn scan(&mut self, data: &[u8]) -> (usize, Option<FrameRepair>) {
        let mut offset = 0;
        loop {
            let step = self.bytes_to_skip.min(data.len() - offset);
            offset += step;
            self.bytes_to_skip -= step;

            let Some(head) = data.get(offset..offset + HEAD_BYTES) else {
                return (offset, None);
            };
            let payload_length = payload_bytes(head);
            let frame_type = head[TYPE_OFFSET];
            if frame_type == HEADERS && payload_length <= PAYLOAD_BYTES_MAX as usize {
                let Some(frame) = data.get(offset..offset + HEAD_BYTES + payload_length) else {
                    return (offset, None);
                };
                if let Some(repair) =
                    HeaderBlockReader::from_frame(frame).and_then(HeaderBlockReader::find_repair)
                {
                    return (offset, Some(repair));
                }
            }
            self.bytes_to_skip = HEAD_BYTES + payload_length;
        }
    }
}

fn payload_bytes(head: &[u8]) -> usize {
    u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize
}

/// Reads the header block in a frame. All methods return `None` at its end.
struct HeaderBlockReader<'a> {
    /// The frame without its padding.
    frame: &'a [u8],
    offset: usize,
}

/// A name or a value.
enum HpackString<'a> {
    Plain(&'a [u8]),
    Huffman(&'a [u8]),
}

impl<'a> HeaderBlockReader<'a> {
    fn from_frame(frame: &'a [u8]) -> Option<HeaderBlockReader<'a>> {
        let flags = frame[FLAGS_OFFSET];
        let mut block = HeaderBlockReader {
            frame,
            offset: HEAD_BYTES,
        };

        if flags & PADDED != 0 {
            let padding = block.read_byte()?;
            block.frame = &frame[..frame.len().checked_sub(padding.into())?];
        }
        if flags & PRIORITY != 0 {
            block.offset += PRIORITY_BYTES;
        }
        Some(block)
    }

    /// The repair of the first authority, if it needs one.
    fn find_repair(mut self) -> Option<FrameRepair> {
        loop {
            let field_start = self.offset;
            // The high bits of the first byte select the representation (RFC 7541, 6). The
            // remaining bits begin an integer.
            let index = match self.frame.get(field_start)? {
                // 1xxxxxxx: an indexed field, whose name and value are in a table.
                0x80.. => match self.read_integer(7)? {
                    // The static entry has an empty value, which is invalid.
                    AUTHORITY_INDEX => {
                        return Some(self.replace_from(field_start, REPLACEMENT_FIELD));
                    }
                    _ => continue,
                },
                // 01xxxxxx: a literal field that is added to the dynamic table.
                0x40.. => self.read_integer(6)?,
                // 001xxxxx: a dynamic table size update.
                0x20.. => {
                    self.read_integer(5)?;
                    continue;
                }
                // 000xxxxx: a literal field that is not added to the table.
                _ => self.read_integer(4)?,
            };

            let is_authority = match index {
                // Index 0 means that the name follows as a string.
                0 => matches!(
                    self.read_string()?,
                    HpackString::Plain(b":authority") | HpackString::Huffman(AUTHORITY_HUFFMAN)
                ),
                index => index == AUTHORITY_INDEX,
            };
            let value_start = self.offset;
            let value = self.read_string()?;
            if is_authority {
                return is_invalid_authority(&value)
                    .then(|| self.replace_from(value_start, REPLACEMENT_VALUE));
            }
        }
    }

    fn replace_from(&self, start: usize, replacement: &'static [u8]) -> FrameRepair {
        let range = start..self.offset;
        FrameRepair { range, replacement }
    }

    fn read_byte(&mut self) -> Option<u8> {
        let byte = *self.frame.get(self.offset)?;
        self.offset += 1;
        Some(byte)
    }

    /// Reads an HPACK integer, which begins in the low `prefix_bits` of a byte (RFC 7541, 5.1).
    fn read_integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.read_byte()?) & prefix_max;
        if value < prefix_max {
            return Some(value);
        }

        // Each further byte adds seven bits. Its high bit says whether another byte follows.
        for index in 0..INTEGER_BYTES_MAX {
            let byte = self.read_byte()?;
            value += usize::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn read_string(&mut self) -> Option<HpackString<'a>> {
        // A string begins with a Huffman flag in the high bit, followed by its length.
        let is_huffman = *self.frame.get(self.offset)? >= 0x80;
        let length = self.read_integer(7)?;
        let bytes = self.frame.get(self.offset..self.offset + length)?;
        self.offset += length;

        Some(if is_huffman {
            HpackString::Huffman(bytes)
        } else {
            HpackString::Plain(bytes)
        })
    }
}

/// Whether the string can be decoded, but h2 would reject it as an authority.
fn is_invalid_authority(authority: &HpackString<'_>) -> bool {
    match authority {
        HpackString::Plain(plain) => Authority::try_from(*plain).is_err(),
        HpackString::Huffman(encoded) => {
            let mut plain = Vec::new();
            let decoded = httlib_huffman::decode(encoded, &mut plain, DecoderSpeed::FourBits);
            // A malformed Huffman code is left for h2 to reject.
            decoded.is_ok() && is_invalid_authority(&HpackString::Plain(&plain))
        }
    }
}
