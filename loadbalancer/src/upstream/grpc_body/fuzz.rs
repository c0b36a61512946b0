//! Compares the buffer of gRPC messages with a model, for the fuzz target `proxy`.

use bytes::Bytes;

use super::{MESSAGE_BYTES_MAX, MessageBuffer, PREFIX_BYTES};

/// After each part, exactly the complete messages have been passed on, and whatever cannot be held.
/// The rest follows when the stream ends.
pub(in crate::upstream) fn check_messages(stream: &[u8], part_bytes: usize) {
    let mut buffer = MessageBuffer::default();
    let mut passed_on: Vec<u8> = Vec::new();
    let mut arrived_bytes = 0;
    let mut last_end = 0;

    for part in stream.chunks(part_bytes) {
        buffer.push(Bytes::copy_from_slice(part));
        passed_on.extend(std::iter::from_fn(|| buffer.pop()).flatten());

        arrived_bytes += part.len();
        let arrived = &stream[..arrived_bytes];
        while let Some(bytes) = complete_message_bytes(&arrived[last_end..]) {
            last_end += bytes;
        }
        let is_held = can_be_held(&arrived[last_end..]);
        assert_eq!(
            passed_on.len(),
            if is_held { last_end } else { arrived_bytes }
        );
    }

    buffer.release_all();
    passed_on.extend(std::iter::from_fn(|| buffer.pop()).flatten());
    assert_eq!(passed_on, stream);
    assert_eq!(buffer.held_bytes, 0);
}

/// The size of the first message with its prefix, if that is complete.
fn announced_bytes(data: &[u8]) -> Option<usize> {
    let &[_is_compressed, length @ ..] = data.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES.saturating_add(u32::from_be_bytes(length) as usize))
}

fn has_valid_flag(data: &[u8]) -> bool {
    data.first().is_none_or(|flag| *flag <= 1)
}

fn complete_message_bytes(data: &[u8]) -> Option<usize> {
    announced_bytes(data).filter(|bytes| has_valid_flag(data) && *bytes <= data.len())
}

fn can_be_held(incomplete: &[u8]) -> bool {
    has_valid_flag(incomplete)
        && announced_bytes(incomplete).is_none_or(|bytes| bytes <= MESSAGE_BYTES_MAX)
}
