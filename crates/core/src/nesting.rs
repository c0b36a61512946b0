//! Limits what is decoded: its length, and how deeply commands, operations and responses can be
//! nested.
//!
//! serde decodes nested values recursively. Without a limit, a few megabytes of a damaged log or of
//! a message from a peer could overflow the stack, which aborts the process. So all fields that can
//! nest are decoded with [`one_deeper`], which returns an error at the limit.

use std::cell::Cell;

use bincode::Options;
use serde::{Deserialize, Deserializer, de::Error};

/// The maximum nesting that can be decoded. Each transaction within the outermost one counts as a
/// level, and so does the caller.
pub const NESTING_MAX: usize = 64;

thread_local! {
    /// The current depth of the value that this thread is decoding. Decoding never switches
    /// threads.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// A level of nesting, which ends when this is dropped.
struct DepthGuard;

impl DepthGuard {
    fn enter() -> Option<DepthGuard> {
        DEPTH.with(|depth| {
            (depth.get() < NESTING_MAX).then(|| {
                depth.set(depth.get() + 1);
                DepthGuard
            })
        })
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
pub(crate) fn one_deeper<'de, T, D>(deserializer: D) -> Result<T, D::Error>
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
    const FRAME_BYTES: u64 = 64 << 20;

    fn options() -> impl Options {
        bincode::DefaultOptions::new().with_limit(FRAME_BYTES)
    }

    /// Decodes on a thread with the smallest stack that a node uses. Returns the text of the error,
    /// if any.
    fn decoded<T: DeserializeOwned + Send + 'static>(bytes: Vec<u8>) -> Result<T, String> {
        let decode = move || decode_limited(&bytes, FRAME_BYTES).map_err(|error| error.to_string());
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(decode);
        thread.unwrap().join().expect("no panic")
    }

    /// Repeats `before`, the bytes that precede a nested value, `levels` times, then adds the
    /// innermost value.
    fn nested(before: &[u8], levels: usize, innermost: &[u8]) -> Vec<u8> {
        [&before.repeat(levels)[..], innermost].concat()
    }

    /// The bytes of `outer` that precede `inner`, which must be at its end.
    fn before(outer: &impl serde::Serialize, inner: &impl serde::Serialize) -> Vec<u8> {
        let mut outer = options().serialize(outer).unwrap();
        let inner = options().serialize(inner).unwrap();
        assert!(outer.ends_with(&inner));
        outer.truncate(outer.len() - inner.len());
        outer
    }

    fn inside(failure: Vec<Op>) -> Op {
        Op::Txn(Txn {
            failure,
            ..Txn::default()
        })
    }

    #[test]
    fn just_what_a_limit_lets_be_written_can_be_read() {
        let bytes = options().serialize("text").unwrap();
        for limit in 0..10 {
            let written = options().with_limit(limit).serialize("text");
            assert_eq!(
                decode_limited::<String>(&bytes, limit).is_ok(),
                written.is_ok()
            );
        }
    }

    #[test]
    fn a_claimed_length_is_not_allocated() {
        let claim = options().serialize(&(1_u64 << 60)).unwrap();
        assert!(decoded::<bytes::Bytes>(claim.clone()).is_err());
        assert!(decoded::<String>(claim.clone()).is_err());
        assert!(decoded::<Vec<Op>>(claim).is_err());
    }

    #[test]
    fn operations_nest_up_to_the_bound() {
        let leaf = inside(Vec::new());
        let leaf_bytes = options().serialize(&leaf).unwrap();
        let before = before(&inside(vec![leaf.clone()]), &leaf);
        let mut op: Op = decoded(nested(&before, NESTING_MAX - 1, &leaf_bytes)).unwrap();
        let mut levels = 1;
        while let Op::Txn(Txn { mut failure, .. }) = op {
            let Some(inner) = failure.pop() else { break };
            op = inner;
            levels += 1;
        }
        assert_eq!(levels, NESTING_MAX);
        for levels in [NESTING_MAX, 1 << 20] {
            let error = decoded::<Op>(nested(&before, levels, &leaf_bytes)).unwrap_err();
            assert_eq!(error, "nested deeper than 64 levels");
        }
        // The depth is reset after an error.
        assert!(decoded::<Op>(nested(&before, NESTING_MAX - 1, &leaf_bytes)).is_ok());
    }

    #[test]
    fn the_caller_counts_as_a_level() {
        let as_anonymous = |command: Command| Command::As {
            caller: Caller::Anonymous,
            command: Box::new(command),
        };
        let leaf = Command::Txn(Txn::default());
        let leaf_bytes = options().serialize(&leaf).unwrap();
        let before = before(&as_anonymous(leaf.clone()), &leaf);
        assert!(decoded::<Command>(nested(&before, NESTING_MAX, &leaf_bytes)).is_ok());
        for levels in [NESTING_MAX + 1, 1 << 20] {
            assert!(decoded::<Command>(nested(&before, levels, &leaf_bytes)).is_err());
        }
    }

    #[test]
    fn answers_nest_up_to_the_bound() {
        let txn = |responses| Response::Txn {
            succeeded: true,
            responses,
        };
        let leaf = (0_i64, Response::Compact);
        let leaf_bytes = options().serialize(&leaf).unwrap();
        let before = before(&(0_i64, txn(vec![leaf.clone()])), &leaf);
        let outcome = options().serialize(&Outcome {
            revision: 0,
            result: Ok(Response::Compact),
        });
        let head = &outcome.unwrap()[..1];
        let of = |levels| {
            // The response of an outcome has no revision for its header.
            let answer = nested(&before, levels, &leaf_bytes);
            [head, &[0], &answer[1..]].concat()
        };
        assert!(decoded::<Outcome>(of(NESTING_MAX)).is_ok());
        for levels in [NESTING_MAX + 1, 1 << 20] {
            assert!(decoded::<Outcome>(of(levels)).is_err());
        }
    }

    #[test]
    fn what_is_validated_can_be_decoded() {
        let nested = |levels| {
            let txn = (0..levels).fold(Txn::default(), |txn, _| Txn {
                failure: vec![Op::Txn(txn)],
                ..Txn::default()
            });
            Command::Txn(txn)
        };
        let limits = crate::Limits { max_txn_ops: 1_000 };
        let deepest = nested(NESTING_MAX - 1);
        assert_eq!(deepest.validate(&limits), Ok(()));
        let asked = deepest.by(Caller::User {
            name: "alice".into(),
            revision: 1,
        });
        let bytes = options().serialize(&asked).unwrap();
        assert_eq!(decoded(bytes), Ok(asked));
        assert_eq!(
            nested(NESTING_MAX).validate(&limits),
            Err(crate::Error::NestedTooDeep)
        );
    }
}
