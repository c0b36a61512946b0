//! Modifies valid encodings, because random bytes rarely pass the checks of checksums and lengths.

use proptest::{prelude::*, sample::Index};

/// Maximum number of changes to an input.
const EDITS_MAX: usize = 6;
/// Maximum number of bytes moved by a change. Larger inputs would not find more.
const MOVED_BYTES_MAX: usize = 64;

/// A change to an input.
#[derive(Clone, Debug)]
enum Edit {
    /// Flips a bit.
    Flip { at: Index, bit: u8 },
    /// Overwrites bytes with a number, to create wrong lengths and counts.
    Number {
        at: Index,
        width: usize,
        number: u64,
    },
    /// Removes bytes.
    Cut { at: Index, count: usize },
    /// Truncates the input.
    End { at: Index },
    /// Inserts a copy of other bytes of the input.
    Repeat {
        from: Index,
        count: usize,
        to: Index,
    },
    /// Inserts bytes from another input.
    Splice {
        other: Index,
        from: Index,
        count: usize,
        to: Index,
    },
    /// Inserts random bytes.
    Insert { at: Index, bytes: Vec<u8> },
}

/// Generates inputs with a few changes.
pub(crate) fn mutated_inputs(inputs: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let edits = prop::collection::vec(any_edit(), 1..=EDITS_MAX);
    (any::<Index>(), edits).prop_map(move |(input_index, edits)| {
        let mut input = input_index.get(&inputs).clone();
        for edit in &edits {
            edit.apply(&mut input, &inputs);
        }
        input
    })
}

fn any_edit() -> impl Strategy<Value = Edit> {
    let place = any::<Index>;
    let count = || 1..=MOVED_BYTES_MAX;
    prop_oneof![
        4 => (place(), 0..8_u8).prop_map(|(at, bit)| Edit::Flip { at, bit }),
        4 => (place(), prop::sample::select(&[1_usize, 2, 4, 8]), any_number())
            .prop_map(|(at, width, number)| Edit::Number { at, width, number }),
        2 => (place(), count()).prop_map(|(at, count)| Edit::Cut { at, count }),
        1 => place().prop_map(|at| Edit::End { at }),
        2 => (place(), count(), place()).prop_map(|(from, count, to)| Edit::Repeat { from, count, to }),
        2 => (place(), place(), count(), place())
            .prop_map(|(other, from, count, to)| Edit::Splice { other, from, count, to }),
        2 => (place(), prop::collection::vec(any::<u8>(), 1..9))
            .prop_map(|(at, bytes)| Edit::Insert { at, bytes }),
    ]
}

/// Generates numbers, often ones that cause overflows.
fn any_number() -> impl Strategy<Value = u64> {
    prop_oneof![
        prop::sample::select(&[
            0,
            1,
            0x7f,
            0x80,
            0x7fff,
            0x7fff_ffff,
            i64::MAX as u64,
            u64::MAX - 1
        ]),
        Just(u64::MAX),
        0..300_u64,
        any::<u64>(),
    ]
}

impl Edit {
    fn apply(&self, input: &mut Vec<u8>, others: &[Vec<u8>]) {
        // The position after the last byte counts too, so that an empty input has one to choose.
        let position_count = input.len() + 1;
        match self {
            Edit::Flip { at, bit } => {
                if let Some(byte) = input.get_mut(at.index(position_count)) {
                    *byte ^= 1 << bit;
                }
            }
            Edit::Number { at, width, number } => {
                let bytes = number.to_le_bytes();
                for (byte, new) in input
                    .iter_mut()
                    .skip(at.index(position_count))
                    .zip(&bytes[..*width])
                {
                    *byte = *new;
                }
            }
            Edit::Cut { at, count } => {
                let at = at.index(position_count);
                input.drain(at..(at + count).min(input.len()));
            }
            Edit::End { at } => input.truncate(at.index(position_count)),
            Edit::Repeat { from, count, to } => {
                let moved = copy_range(input, from, *count);
                insert(input, to, moved);
            }
            Edit::Splice {
                other,
                from,
                count,
                to,
            } => insert(
                input,
                to,
                copy_range(other.get::<Vec<u8>>(others), from, *count),
            ),
            Edit::Insert { at, bytes } => insert(input, at, bytes.clone()),
        }
    }
}

fn copy_range(input: &[u8], from: &Index, count: usize) -> Vec<u8> {
    let from = from.index(input.len() + 1);
    input[from..(from + count).min(input.len())].to_vec()
}

fn insert(input: &mut Vec<u8>, at: &Index, bytes: Vec<u8>) {
    let at = at.index(input.len() + 1);
    input.splice(at..at, bytes);
}
