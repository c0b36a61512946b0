//! The arguments of `undo`, `revert`, `export` and `import`.

use std::path::PathBuf;

use bytes::Bytes;
use kv_client::When;

use crate::{archive::ReadFlags, values::bytes_parser, when_text};

const UNDO_HELP: &str = "\
Shows what would change, and asks for confirmation. The result is one new revision, which can be undone in turn. Nothing happens if one of the keys \
has changed since, unless --keep-later or --force is given. A value whose lease has ended is not restored, except that a value \
written with --ttl can be restored for the length of its TTL. `history KEY` lists the revisions of a key.";

const REVERT_HELP: &str = "\
Shows what would change, and asks for confirmation. The result is one new revision, which can be undone. Keys that did not exist at that revision are \
deleted, and so are keys whose lease has since ended. A key that has a lease now, such as a lock, is never deleted. A value written with --ttl can be restored for the length of its TTL after it was \
overwritten or deleted.";

const EXPORT_HELP: &str = "\
Each key has a line of its own. Text is written as text, anything else as {\"base64\": \"…\"}. Keys with a lease are left out.";

const IMPORT_HELP: &str = "\
Reads the JSON of `export`, of `etcdctl get -w json` and of `consul kv export`. Shows what would change, and asks for confirmation. The result is one \
new revision, which can be undone.";

// No doc comment: clap would make it the description of the whole program.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum RewriteCommand {
    /// Reverse one revision
    #[command(after_help = UNDO_HELP)]
    Undo {
        /// The revision; or a time, for the last revision up to then
        #[arg(value_parser = when_text::parse, allow_negative_numbers = true)]
        #[arg(required_unless_present = "last")]
        revision: Option<When>,
        /// Undo the last revision that changed or deleted this key
        #[arg(long, value_name = "KEY", value_parser = bytes_parser(), conflicts_with = "revision")]
        last: Option<Bytes>,
        /// Also overwrite keys that have changed since
        #[arg(long)]
        force: bool,
        /// Leave keys that have changed since as they are, and undo the rest
        #[arg(long, conflicts_with = "force")]
        keep_later: bool,
        /// If the revision was written with --in-parts: undo all of its parts
        #[arg(long)]
        all_parts: bool,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Restore a key, or all keys with a prefix, to an earlier revision or time
    #[command(after_help = REVERT_HELP)]
    Revert(RevertArgs),
    /// Print all keys with a prefix as JSON that can be edited and imported
    #[command(after_help = EXPORT_HELP)]
    Export {
        /// The prefix; '' for all keys
        #[arg(value_parser = bytes_parser())]
        prefix: Bytes,
        /// Read the state at this revision; 0 for the current one; or a time, such as 10m (ago)
        #[arg(long, visible_alias = "at", default_value = "0", value_parser = when_text::parse_allowing_zero, allow_negative_numbers = true)]
        rev: When,
    },
    /// Write the keys of a file, in one revision
    #[command(after_help = IMPORT_HELP)]
    Import {
        /// The file; - for standard input
        file: PathBuf,
        /// Also delete keys with the file's prefix that are not in it, unless they have a lease
        #[arg(long)]
        prune: bool,
        /// The prefix to prune, instead of the one in the file
        #[arg(long, requires = "prune", value_parser = bytes_parser())]
        prefix: Option<Bytes>,
        /// With --yes: confirm that an empty prefix prunes all keys
        #[arg(long, requires = "prune")]
        all_keys: bool,
        #[command(flatten)]
        consent: ConsentFlags,
    },
}

impl RewriteCommand {
    /// The revision or time of an `undo` or `revert`. `None` for other commands, and if `--yes`
    /// skips the preview.
    pub(super) fn previewed_target(&self) -> Option<When> {
        let (target, consent) = match self {
            RewriteCommand::Undo {
                revision, consent, ..
            } => (*revision, *consent),
            RewriteCommand::Revert(args) => (args.to, args.consent),
            RewriteCommand::Export { .. } | RewriteCommand::Import { .. } => return None,
        };

        let shows_preview = consent.dry_run || !consent.yes;
        if shows_preview { target } else { None }
    }
}

// The arguments of `revert`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RevertArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    pub(super) key: Bytes,
    /// All keys that begin with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// With --yes: confirm that an empty KEY with --prefix selects all keys
    #[arg(long, requires = "prefix")]
    pub(super) all_keys: bool,
    /// In KEY, * stands for any bytes, including slashes
    #[arg(long)]
    pub(super) glob: bool,
    /// The revision to go back to; or a time, such as 10m (ago) or 2026-03-01T14:30:00Z. Optional
    /// for a backup
    #[arg(long, value_name = "REVISION|TIME", value_parser = when_text::parse, allow_negative_numbers = true)]
    #[arg(required_unless_present = "from")]
    pub(super) to: Option<When>,
    /// Read the keys from this archive, or from this Quorate or etcd backup
    #[arg(long, value_name = "URL|FILE")]
    pub(super) from: Option<String>,
    #[command(flatten)]
    pub(super) read: ReadFlags,
    #[command(flatten)]
    pub(super) consent: ConsentFlags,
}

// The flags that control confirmation, and whether the change may take several revisions.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ConsentFlags {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    /// Only show what would change
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Use several revisions if one is not enough; also continues a run that was interrupted
    #[arg(long)]
    pub(super) in_parts: bool,
}
