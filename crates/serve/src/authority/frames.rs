//! Finds and replaces an invalid `:authority` in the frames that a client sends (RFC 9113, 4.1 and
//! 6.2; RFC 7541, 5 and 6).
//!
//! Header blocks are skimmed and not decoded, so this needs no copy of HPACK's dynamic table. A
//! client spells an authority out when it first uses it, and later refers to the entry in the
//! table, which then holds the replacement. That entry is smaller than the client assumes, so the
//! server evicts nothing that the client can still refer to. (It is one byte larger if the
//! authority is empty. At worst, h2 then misses the oldest entry of a full table and closes the
//! connection.)
//!
//! Whatever is malformed stays as it is, for h2 to reject. So does an authority that is not within
//! the first frame of its block, or whose name refers to the dynamic table instead of the static
//! one.

use std::ops::Range;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

use crate::sniff::PREFACE;

/// Size of the head of a frame: three bytes of length, the type, the flags and the stream.
const HEAD_BYTES: usize = 9;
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
const AUTHORITY_CODED: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// The replacement as a string: `-`, which is valid but no host's name.
const OTHER_VALUE: &[u8] = b"\x01-";
/// The replacement as a whole field, which is not added to the table.
const OTHER_FIELD: &[u8] = b"\x01\x01-";
/// The most bytes that follow the prefix of an integer. h2 has the same limit.
const INTEGER_BYTES_MAX: usize = 4;

/// A position in the bytes that a client sends.
#[derive(Debug)]
pub(super) struct Frames {
    /// How many bytes come before the next frame that has not been checked.
    checked: usize,
}

/// A change to a frame.
#[derive(Debug)]
struct Repair {
    range: Range<usize>,
    with: &'static [u8],
}

impl Frames {
    /// The start of a connection.
    pub(super) fn new() -> Frames {
        Frames {
            checked: PREFACE.len(),
        }
    }

    /// Advances over the bytes that can be passed on as they are, and returns their number. The
    /// rest begins with a frame that is incomplete or needs a repair.
    pub(super) fn pass(&mut self, data: &[u8]) -> usize {
        self.scan(data).0
    }

    /// Like [`Frames::pass`], but makes the repairs.
    pub(super) fn repair(&mut self, data: &mut Vec<u8>) -> usize {
        let mut at = 0;
        loop {
            let (passed, repair) = self.scan(&data[at..]);
            at += passed;
            let Some(Repair { range, with }) = repair else {
                return at;
            };
            let payload = payload_bytes(&data[at..]) - range.len() + with.len();
            data.splice(at + range.start..at + range.end, with.iter().copied());
            data[at..at + 3].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
            self.checked = HEAD_BYTES + payload;
        }
    }

    fn scan(&mut self, data: &[u8]) -> (usize, Option<Repair>) {
        let mut at = 0;
        loop {
            let step = self.checked.min(data.len() - at);
            at += step;
            self.checked -= step;
            let Some(head) = data.get(at..at + HEAD_BYTES) else {
                return (at, None);
            };
            let payload = payload_bytes(head);
            if head[3] == HEADERS && payload <= PAYLOAD_BYTES_MAX as usize {
                let Some(frame) = data.get(at..at + HEAD_BYTES + payload) else {
                    return (at, None);
                };
                if let Some(repair) = Block::of(frame).and_then(Block::repair) {
                    return (at, Some(repair));
                }
            }
            self.checked = HEAD_BYTES + payload;
        }
    }
}

fn payload_bytes(head: &[u8]) -> usize {
    u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize
}

/// Reads the header block in a frame. All methods return `None` at its end.
struct Block<'a> {
    /// The frame without its padding.
    frame: &'a [u8],
    at: usize,
}

/// A name or a value.
enum Text<'a> {
    Plain(&'a [u8]),
    Coded(&'a [u8]),
}

impl<'a> Block<'a> {
    fn of(frame: &'a [u8]) -> Option<Block<'a>> {
        let flags = frame[4];
        let mut block = Block {
            frame,
            at: HEAD_BYTES,
        };
        if flags & PADDED != 0 {
            let padding = block.byte()?;
            block.frame = &frame[..frame.len().checked_sub(padding.into())?];
        }
        if flags & PRIORITY != 0 {
            block.at += PRIORITY_BYTES;
        }
        Some(block)
    }

    /// The repair of the first authority, if it needs one.
    fn repair(mut self) -> Option<Repair> {
        loop {
            let field = self.at;
            let index = match self.frame.get(field)? {
                // Name and value are in a table.
                0x80.. => match self.integer(7)? {
                    AUTHORITY_INDEX => return Some(self.replace_from(field, OTHER_FIELD)),
                    _ => continue,
                },
                // A field that is added to the table.
                0x40.. => self.integer(6)?,
                // A new size of the table.
                0x20.. => {
                    self.integer(5)?;
                    continue;
                }
                // A field that is not added.
                _ => self.integer(4)?,
            };
            let is_authority = match index {
                0 => matches!(
                    self.text()?,
                    Text::Plain(b":authority") | Text::Coded(AUTHORITY_CODED)
                ),
                index => index == AUTHORITY_INDEX,
            };
            let start = self.at;
            let value = self.text()?;
            if is_authority {
                return is_invalid(&value).then(|| self.replace_from(start, OTHER_VALUE));
            }
        }
    }

    fn replace_from(&self, start: usize, with: &'static [u8]) -> Repair {
        let range = start..self.at;
        Repair { range, with }
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.frame.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    fn integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let full = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.byte()?) & full;
        if value < full {
            return Some(value);
        }
        for place in 0..INTEGER_BYTES_MAX {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << (7 * place);
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn text(&mut self) -> Option<Text<'a>> {
        let is_coded = *self.frame.get(self.at)? >= 0x80;
        let length = self.integer(7)?;
        let bytes = self.frame.get(self.at..self.at + length)?;
        self.at += length;
        Some(if is_coded {
            Text::Coded(bytes)
        } else {
            Text::Plain(bytes)
        })
    }
}

/// Whether h2 would reject a request with this authority.
fn is_invalid(authority: &Text<'_>) -> bool {
    match authority {
        Text::Plain(plain) => Authority::try_from(*plain).is_err(),
        Text::Coded(coded) => {
            let mut plain = Vec::new();
            let decoded = httlib_huffman::decode(coded, &mut plain, DecoderSpeed::FourBits);
            decoded.is_ok() && is_invalid(&Text::Plain(&plain))
        }
    }
}
