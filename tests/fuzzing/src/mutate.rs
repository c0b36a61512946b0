//! Modifies valid encodings, because random bytes rarely pass the checks of checksums and lengths.

use proptest::{prelude::*, sample::Index};

/// Maximum number of changes to an input.
const EDITS_MAX: usize = 6;
/// Maximum number of bytes that one change removes or copies. Larger inputs would not find more.
const EDITED_BYTES_MAX: usize = 64;

/// A change to an input.
#[derive(Clone, Debug)]
enum Edit {
    /// Flips one bit of a byte.
    FlipBit { at: Index, bit: u8 },
    /// Overwrites bytes with a number, to create wrong lengths and counts.
    WriteNumber {
        at: Index,
        width: usize,
        number: u64,
    },
    /// Removes up to `count` bytes.
    Remove { at: Index, count: usize },
    /// Removes all bytes from `at` onwards.
    Truncate { at: Index },
    /// Inserts a copy of other bytes of the input.
    Duplicate {
        from: Index,
        count: usize,
        to: Index,
    },
    /// Inserts bytes from another input.
    InsertFromOtherInput {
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
    let any_index = any::<Index>;
    let count = || 1..=EDITED_BYTES_MAX;
    // The numbers before the arrows are relative weights.
    prop_oneof![
        4 => (any_index(), 0..8_u8).prop_map(|(at, bit)| Edit::FlipBit { at, bit }),
        4 => (any_index(), prop::sample::select(&[1_usize, 2, 4, 8]), any_number())
            .prop_map(|(at, width, number)| Edit::WriteNumber { at, width, number }),
        2 => (any_index(), count()).prop_map(|(at, count)| Edit::Remove { at, count }),
        1 => any_index().prop_map(|at| Edit::Truncate { at }),
        2 => (any_index(), count(), any_index())
            .prop_map(|(from, count, to)| Edit::Duplicate { from, count, to }),
        2 => (any_index(), any_index(), count(), any_index())
            .prop_map(|(other, from, count, to)| {
                Edit::InsertFromOtherInput { other, from, count, to }
            }),
        2 => (any_index(), prop::collection::vec(any::<u8>(), 1..9))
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
            Edit::FlipBit { at, bit } => {
                if let Some(byte) = input.get_mut(at.index(position_count)) {
                    *byte ^= 1 << bit;
                }
            }
            Edit::WriteNumber { at, width, number } => {
                let bytes = number.to_le_bytes();
                for (byte, new) in input
                    .iter_mut()
                    .skip(at.index(position_count))
                    .zip(&bytes[..*width])
                {
                    *byte = *new;
                }
            }
            Edit::Remove { at, count } => {
                let at = at.index(position_count);
                input.drain(at..(at + count).min(input.len()));
            }
            Edit::Truncate { at } => input.truncate(at.index(position_count)),
            Edit::Duplicate { from, count, to } => {
                let copied = copy_range(input, from, *count);
                insert(input, to, copied);
            }
            Edit::InsertFromOtherInput {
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
