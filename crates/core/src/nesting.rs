//! Limits what is decoded: its length, and how deeply commands, operations and responses can be
//! nested.
//!
//! serde decodes nested values recursively. Without a limit, a few megabytes of a damaged log or of
//! a message from a peer could overflow the stack, which aborts the process. So all fields that can
//! nest are decoded with [`deserialize_nested`], which returns an error at the limit.

use std::cell::Cell;

use bincode::Options;
use serde::{Deserialize, Deserializer, de::Error};

/// The maximum nesting that can be decoded. Each transaction within the outermost one counts as a
/// level, and so does each `Command::As`, which wraps a command with the user who sent it.
pub const NESTING_MAX: usize = 64;

thread_local! {
    /// The current depth of the value that this thread is decoding. Decoding never switches
    /// threads.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// A level of nesting, which ends when this is dropped.
struct DepthGuard;

impl DepthGuard {
    /// Enters the next level; `None` if that would exceed `NESTING_MAX`.
    fn enter() -> Option<DepthGuard> {
        let depth = DEPTH.get();
        if depth >= NESTING_MAX {
            return None;
        }
        DEPTH.set(depth + 1);
        Some(DepthGuard)
    }
}

impl Drop for DepthGuard {
    fn drop(&mut self) {
        DEPTH.with(|depth| depth.set(depth.get() - 1));
    }
}

/// Decodes all of `bytes`, unless they are more than `bytes_max`. bincode ignores its own limit
/// when it reads from a slice.
///
/// The length also bounds the memory: a string is only copied if the slice has all of it, serde
/// reserves at most 1 MiB for a list before it has seen the items, and each item takes at least a
/// byte.
#[expect(clippy::disallowed_methods, reason = "the length is checked first")]
pub(crate) fn decode_limited<'de, T: Deserialize<'de>>(
    bytes: &'de [u8],
    bytes_max: u64,
) -> bincode::Result<T> {
    if bytes.len() as u64 > bytes_max {
        return Err(bincode::ErrorKind::SizeLimit.into());
    }
    bincode::DefaultOptions::new()
        .reject_trailing_bytes()
        .deserialize(bytes)
}

/// Decodes a nested value. For `#[serde(deserialize_with)]`.
pub(crate) fn deserialize_nested<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    let Some(_guard) = DepthGuard::enter() else {
        return Err(D::Error::custom(format_args!(
            "nested deeper than {NESTING_MAX} levels"
        )));
    };
    T::deserialize(deserializer)
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::{Caller, Command, Op, Outcome, Response, Txn};

    /// The stack size of a runtime thread of a node.
    const STACK_BYTES: usize = 2 << 20;
    const ENCODED_BYTES_MAX: u64 = 64 << 20;

    fn bincode_options() -> impl Options {
        bincode::DefaultOptions::new().with_limit(ENCODED_BYTES_MAX)
    }

    /// Decodes on a thread with the smallest stack that a node uses. Returns the text of the error,
    /// if any.
    fn decode_on_small_stack<T: DeserializeOwned + Send + 'static>(
        bytes: Vec<u8>,
    ) -> Result<T, String> {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || {
                decode_limited(&bytes, ENCODED_BYTES_MAX).map_err(|error| error.to_string())
            });
        thread.unwrap().join().expect("no panic")
    }

    /// Repeats `prefix`, the bytes that precede a nested value, `levels` times, then adds the
    /// innermost value.
    fn encode_nested(prefix: &[u8], levels: usize, innermost: &[u8]) -> Vec<u8> {
        [&prefix.repeat(levels)[..], innermost].concat()
    }

    /// The bytes of `outer` that precede `inner`, which must be at its end.
    fn nesting_prefix(outer: &impl serde::Serialize, inner: &impl serde::Serialize) -> Vec<u8> {
        let mut outer = bincode_options().serialize(outer).unwrap();
        let inner = bincode_options().serialize(inner).unwrap();
        assert!(outer.ends_with(&inner));
        outer.truncate(outer.len() - inner.len());
        outer
    }

    /// A transaction with these operations in its `failure` branch, which is encoded last.
    fn wrap_in_txn(failure: Vec<Op>) -> Op {
        Op::Txn(Txn {
            failure,
            ..Txn::default()
        })
    }

    #[test]
    fn decoding_and_encoding_have_the_same_size_limit() {
        let bytes = bincode_options().serialize("text").unwrap();
        for limit in 0..10 {
            let written = bincode_options().with_limit(limit).serialize("text");
            assert_eq!(
                decode_limited::<String>(&bytes, limit).is_ok(),
                written.is_ok()
            );
        }
    }

    #[test]
    fn huge_length_prefix_is_rejected_without_allocating() {
        let huge_length = bincode_options().serialize(&(1_u64 << 60)).unwrap();
        assert!(decode_on_small_stack::<bytes::Bytes>(huge_length.clone()).is_err());
        assert!(decode_on_small_stack::<String>(huge_length.clone()).is_err());
        assert!(decode_on_small_stack::<Vec<Op>>(huge_length).is_err());
    }

    #[test]
    fn operations_nest_up_to_the_bound() {
        let leaf = wrap_in_txn(Vec::new());
        let leaf_bytes = bincode_options().serialize(&leaf).unwrap();
        let prefix = nesting_prefix(&wrap_in_txn(vec![leaf.clone()]), &leaf);

        let mut op: Op =
            decode_on_small_stack(encode_nested(&prefix, NESTING_MAX - 1, &leaf_bytes)).unwrap();
        let mut levels = 1;
        while let Op::Txn(Txn { mut failure, .. }) = op {
            let Some(inner) = failure.pop() else { break };
            op = inner;
            levels += 1;
        }
        assert_eq!(levels, NESTING_MAX);

        for levels in [NESTING_MAX, 1 << 20] {
            let error = decode_on_small_stack::<Op>(encode_nested(&prefix, levels, &leaf_bytes))
                .unwrap_err();
            assert_eq!(error, "nested deeper than 64 levels");
        }

        // An error resets the depth. It is counted per thread, so both inputs use this one.
        let too_deep = encode_nested(&prefix, NESTING_MAX, &leaf_bytes);
        assert!(decode_limited::<Op>(&too_deep, ENCODED_BYTES_MAX).is_err());
        let deepest = encode_nested(&prefix, NESTING_MAX - 1, &leaf_bytes);
        assert!(decode_limited::<Op>(&deepest, ENCODED_BYTES_MAX).is_ok());
    }

    #[test]
    fn the_caller_counts_as_a_level() {
        let leaf = Command::Txn(Txn::default());
        let outer = Command::As {
            caller: Caller::Anonymous,
            command: Box::new(leaf.clone()),
        };
        let leaf_bytes = bincode_options().serialize(&leaf).unwrap();
        let prefix = nesting_prefix(&outer, &leaf);

        assert!(
            decode_on_small_stack::<Command>(encode_nested(&prefix, NESTING_MAX, &leaf_bytes))
                .is_ok()
        );
        for levels in [NESTING_MAX + 1, 1 << 20] {
            assert!(
                decode_on_small_stack::<Command>(encode_nested(&prefix, levels, &leaf_bytes))
                    .is_err()
            );
        }
    }

    #[test]
    fn responses_nest_up_to_the_bound() {
        // Each response of a transaction is preceded by its revision.
        let leaf = (0_i64, Response::Compact);
        let outer = Response::Txn {
            succeeded: true,
            responses: vec![leaf.clone()],
        };
        let leaf_bytes = bincode_options().serialize(&leaf).unwrap();
        let prefix = nesting_prefix(&(0_i64, outer), &leaf);

        let outcome = bincode_options().serialize(&Outcome {
            revision: 0,
            result: Ok(Response::Compact),
        });
        let revision_byte = &outcome.unwrap()[..1];
        let encode_outcome = |levels| {
            // An outcome is its revision, 0 for the variant `Ok`, and the response. Unlike a nested
            // response, that one is not preceded by a revision, so its first byte is dropped.
            let response = encode_nested(&prefix, levels, &leaf_bytes);
            [revision_byte, &[0], &response[1..]].concat()
        };

        assert!(decode_on_small_stack::<Outcome>(encode_outcome(NESTING_MAX)).is_ok());
        for levels in [NESTING_MAX + 1, 1 << 20] {
            assert!(decode_on_small_stack::<Outcome>(encode_outcome(levels)).is_err());
        }
    }

    #[test]
    fn deepest_valid_transaction_can_be_decoded() {
        let nested_txn = |levels| {
            let txn = (0..levels).fold(Txn::default(), |txn, _| Txn {
                failure: vec![Op::Txn(txn)],
                ..Txn::default()
            });
            Command::Txn(txn)
        };
        let limits = crate::Limits { max_txn_ops: 1_000 };

        let deepest = nested_txn(NESTING_MAX - 1);
        assert_eq!(deepest.validate(&limits), Ok(()));

        // `by` wraps a command in `Command::As`, which names the user who sent it.
        let with_caller = deepest.by(Caller::User {
            name: "alice".into(),
            revision: 1,
        });
        let bytes = bincode_options().serialize(&with_caller).unwrap();
        assert_eq!(decode_on_small_stack(bytes), Ok(with_caller));

        assert_eq!(
            nested_txn(NESTING_MAX).validate(&limits),
            Err(crate::Error::NestedTooDeep)
        );
    }
}
