//! Guards against arguments that select more keys than intended. In `del "$UNSET" --prefix`, the
//! empty key selects all keys, and in `del alan turing`, missing quotes turn one key into a range.

use std::io::IsTerminal;

use bytes::Bytes;
use kv_client::internals::ZERO_KEY;
use kv_process::errln;

use crate::{exit::Failure, text::quoted};

/// The flags that confirm a selection of keys that could be a mistake.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ScopeFlags {
    /// Confirm that KEY and RANGE_END are a range
    #[arg(long)]
    pub range: bool,
    /// Confirm that an empty KEY selects all keys; implies --range
    #[arg(long, short)]
    pub yes: bool,
}

impl ScopeFlags {
    /// Fails unless the flags confirm all keys, or the range that a `second_argument` ends. `key`
    /// and `range_end` are those of the request, and `action` is a verb such as "delete".
    pub(crate) fn check(
        self,
        action: &str,
        (key, range_end): (&[u8], &[u8]),
        second_argument: Option<&Bytes>,
    ) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if is_all_keys(key, range_end) {
            return Err(all_keys_failure(action, "--yes"));
        }
        if second_argument.is_some_and(|end| !end.is_empty()) && !self.range {
            return Err(Failure::usage(
                format!(
                    "two arguments would {action} all keys from {} up to {}",
                    quoted(key),
                    quoted(range_end)
                ),
                "nothing was changed; quote a key that contains spaces, or confirm the range with --range",
            ));
        }
        Ok(())
    }
}

/// The refusal of an empty prefix that `flag` has not confirmed.
pub(crate) fn all_keys_failure(action: &str, flag: &str) -> Failure {
    Failure::usage(
        format!("an empty prefix would {action} all keys in the store"),
        format!("nothing was changed; check for an unset variable, or confirm it with {flag}"),
    )
}

/// Whether a range is the whole keyspace. `ZERO_KEY` is the smallest key, and as `range_end` it
/// means that there is no upper end.
pub(crate) fn is_all_keys(key: &[u8], range_end: &[u8]) -> bool {
    key == ZERO_KEY && range_end == ZERO_KEY
}

/// Points out the range of a command that is not refused. Scripts get no such note, because their
/// ranges are rarely typing errors.
pub(crate) fn print_range_note(key: &[u8], range_end: Option<&Bytes>) {
    if let Some(end) = range_end.filter(|end| !end.is_empty() && std::io::stderr().is_terminal()) {
        errln!(
            "note: two arguments select all keys from {} up to {}. Quote a key that contains spaces",
            quoted(key),
            quoted(end)
        );
    }
}
