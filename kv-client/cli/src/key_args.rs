//! Arguments of the commands that read and write keys. The operations in the text of a
//! transaction take the same arguments.

use std::path::PathBuf;

use bytes::Bytes;
use clap::ValueEnum;

use super::scope::ScopeFlags;
use super::values::{bytes_parser, parse_lease, parse_non_negative, parse_ttl, range_end_parser};

/// The revision that comparisons see for a key that does not exist.
pub(crate) const ABSENT_REVISION: i64 = 0;

/// Arguments of `get`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// The keys to read.
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Print only values, each followed by a newline
    #[arg(long, conflicts_with_all = ["keys_only", "count_only"])]
    pub(crate) print_value_only: bool,
    /// Print the exact bytes of one value, without a final newline
    #[arg(long, conflicts_with_all = ["range_end", "prefix", "from_key"])]
    #[arg(conflicts_with_all = ["keys_only", "count_only", "print_value_only", "decode"])]
    pub(crate) raw: bool,
    /// Decode Kubernetes objects, and show one line per field
    #[arg(long)]
    pub(crate) decode: bool,
    /// Read in chunks to save server memory; only in key order
    #[arg(long)]
    pub(crate) stream: bool,
    #[command(flatten)]
    pub(crate) revisions: RevisionArgs,
}

/// Filters of a read. 0 means none.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct RevisionArgs {
    /// Only keys that were last changed at this revision or later
    #[arg(
        long,
        value_name = "REV",
        default_value_t = 0,
        hide_default_value = true
    )]
    #[arg(value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) min_mod_rev: i64,
    /// Only keys that were last changed at this revision or earlier
    #[arg(
        long,
        value_name = "REV",
        default_value_t = 0,
        hide_default_value = true
    )]
    #[arg(value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) max_mod_rev: i64,
    /// Only keys that were created at this revision or later
    #[arg(
        long,
        value_name = "REV",
        default_value_t = 0,
        hide_default_value = true
    )]
    #[arg(value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) min_create_rev: i64,
    /// Only keys that were created at this revision or earlier
    #[arg(
        long,
        value_name = "REV",
        default_value_t = 0,
        hide_default_value = true
    )]
    #[arg(value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) max_create_rev: i64,
}

/// Arguments of `ls`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LsArgs {
    /// Only keys that begin with this
    #[arg(value_parser = bytes_parser(), default_value = "")]
    pub(crate) prefix: Bytes,
}

impl LsArgs {
    /// The equivalent `get`.
    pub(super) fn to_get_args(&self) -> GetArgs {
        GetArgs {
            range: RangeArgs {
                key: self.prefix.clone(),
                range_end: None,
                prefix: true,
                from_key: false,
                limit: 0,
                rev: 0,
                order: None,
                sort_by: None,
                keys_only: true,
                count_only: false,
                consistency: Consistency::Linearizable,
            },
            print_value_only: false,
            raw: false,
            decode: false,
            stream: false,
            revisions: RevisionArgs::default(),
        }
    }
}

/// The keys to read, and how.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RangeArgs {
    /// The key, or the first key of a range
    #[arg(value_parser = bytes_parser())]
    pub(crate) key: Bytes,
    /// The end of the range (exclusive)
    #[arg(value_parser = range_end_parser(), conflicts_with_all = ["prefix", "from_key"])]
    pub(crate) range_end: Option<Bytes>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "from_key")]
    pub(crate) prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Return at most this many keys; 0 for all
    #[arg(long, default_value_t = 0, value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) limit: i64,
    /// Read the state at this revision; 0 for the current one
    #[arg(long, default_value_t = 0, value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) rev: i64,
    /// Order of the keys [default: ASCEND]
    #[arg(long, ignore_case = true)]
    pub(crate) order: Option<Order>,
    /// Field to sort by
    #[arg(long, ignore_case = true)]
    pub(crate) sort_by: Option<SortBy>,
    /// Return keys without their values
    #[arg(long, conflicts_with = "count_only")]
    pub(crate) keys_only: bool,
    /// Return only the number of keys
    #[arg(long)]
    pub(crate) count_only: bool,
    /// l reads the latest state; s may be stale, but needs no quorum
    #[arg(long, default_value = "l")]
    pub(crate) consistency: Consistency,
}

/// Order of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// Smallest first
    #[value(name = "ASCEND")]
    Ascend,
    /// Largest first
    #[value(name = "DESCEND")]
    Descend,
}

/// The field by which results are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SortBy {
    /// Revision of creation
    #[value(name = "CREATE")]
    Create,
    /// The key
    #[value(name = "KEY")]
    Key,
    /// Revision of the last change
    #[value(name = "MODIFY")]
    Modify,
    /// The value
    #[value(name = "VALUE")]
    Value,
    /// Number of changes since creation
    #[value(name = "VERSION")]
    Version,
}

/// The guarantee of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// Includes every write that was acknowledged before
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    /// The state of one node, which may be slightly out of date
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

/// The key to write, and how. A `put` in a transaction has only these arguments.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    pub(crate) key: Bytes,
    /// The value; if it is missing, it is read from standard input
    #[arg(value_parser = bytes_parser(), conflicts_with = "ignore_value", allow_negative_numbers = true)]
    pub(crate) value: Option<Bytes>,
    /// Also print the previous value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Keep the current value (to change only the lease)
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// Attach the key to this lease (hexadecimal)
    #[arg(long, default_value = "0", value_name = "ID", value_parser = parse_lease)]
    pub(crate) lease: i64,
    /// Keep the current lease
    #[arg(long, conflicts_with = "lease")]
    pub(crate) ignore_lease: bool,
}

/// Arguments of `put`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    /// Delete the key after this time, such as 30s, with a new lease
    #[arg(id = "ttl", long, value_name = "TIME", value_parser = parse_ttl)]
    #[arg(conflicts_with_all = ["lease", "ignore_lease"])]
    pub(crate) ttl_s: Option<i64>,
    /// Store the exact bytes of this file; - for standard input
    #[arg(long, short, conflicts_with_all = ["value", "ignore_value"])]
    pub(crate) file: Option<PathBuf>,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with_all = ["if_revision", "ignore_value", "ignore_lease"])]
    pub(crate) if_absent: bool,
    /// Write only if the key last changed at REV; 0 means absent
    #[arg(long, value_name = "REV", value_parser = parse_non_negative, allow_negative_numbers = true)]
    pub(crate) if_revision: Option<i64>,
    /// Store an empty value if the file or standard input is empty
    #[arg(long, short)]
    pub(crate) yes: bool,
}

impl PutArgs {
    /// The revision that the key must have, if the put is conditional.
    pub(crate) fn expected_revision(&self) -> Option<i64> {
        self.if_revision
            .or(self.if_absent.then_some(ABSENT_REVISION))
    }
}

/// Arguments of `del`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DelArgs {
    /// The key, or the first key of a range
    #[arg(value_parser = bytes_parser())]
    pub(crate) key: Bytes,
    /// The end of the range (exclusive)
    #[arg(value_parser = range_end_parser(), conflicts_with_all = ["prefix", "from_key"])]
    pub(crate) range_end: Option<Bytes>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "from_key")]
    pub(crate) prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Also print the deleted keys and values
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Confirms a range, or all keys.
    #[command(flatten)]
    pub(crate) scope: ScopeFlags,
}

/// Arguments of `txn`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct TxnArgs {
    /// Prompt for each part, even if standard input is not a terminal
    #[arg(short, long)]
    pub(crate) interactive: bool,
}
