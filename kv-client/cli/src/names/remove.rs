//! `names remove`: deletes all keys of each name together, and then cleans up the indexes.

use kv_names::{Entry, StoredEntry, name_key};
use kv_process::plain::{escape_controls, escape_json_controls};
use kv_process::{errln, words::count};
use kv_proto::mvccpb::KeyValue;
use serde_json::json;

use super::{
    changes::{Change, ChangeWriter},
    describe_similar_name,
    leftovers::{self, Cleanup},
    list::format_line,
    read_key,
    selection::{NameScan, Selection},
    typed_name,
};
use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::{Exit, Failure},
    global::WriteOut,
    output::print,
};

pub(super) const HELP: &str = "\
With --since, --until or --match, shows the names and asks for confirmation. Names that are registered after the preview are kept. \
The command prints how to undo the removal, which works until the history is compacted. Exit code 3 if NAME is not registered.

Deleting only the key names/by-name/NAME leaves rows in the indexes of the list. Every removal also cleans those up.";

const CURRENT_REVISION: i64 = 0;
/// A preview shows this many of the oldest selected names, and as many of the newest.
const PREVIEW_NAMES_PER_END: usize = 10;

// The arguments of `names remove`.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("target").required(true).multiple(true)
    .args(["name", "since", "until", "pattern", "leftovers"]))]
pub(crate) struct RemoveArgs {
    /// The name, in any case; after -- if it begins with a dash
    #[arg(conflicts_with_all = ["selection", "leftovers"])]
    name: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Remove no name, but check every row of the indexes and clean up
    #[arg(long, conflicts_with_all = ["selection", "dry_run"])]
    leftovers: bool,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// The names that a removal affects.
#[derive(Default)]
struct Preview {
    count: usize,
    /// The oldest and the newest of them, in order of time. A wrong time range shows at its ends.
    examples: Vec<Entry>,
}

impl Preview {
    fn add(&mut self, entry: Entry) {
        self.count += 1;
        let examples = &mut self.examples;
        let index = examples.partition_point(|other| other.registered_at <= entry.registered_at);
        examples.insert(index, entry);
        if examples.len() > 2 * PREVIEW_NAMES_PER_END {
            examples.remove(PREVIEW_NAMES_PER_END);
        }
    }

    fn format_examples(&self) -> String {
        let mut lines: Vec<String> = self.examples.iter().map(format_line).collect();
        let omitted = self.count - lines.len();
        if omitted > 0 {
            lines.insert(PREVIEW_NAMES_PER_END, format!("… and {omitted} more\n"));
        }
        lines.concat()
    }
}

/// What a removal has done, or would do.
#[derive(Default)]
struct Report {
    preview: Preview,
    /// Whether the user has already seen the preview.
    is_preview_shown: bool,
    removed: usize,
    revisions: Vec<i64>,
    cleanup: Cleanup,
}

impl Session {
    pub(super) async fn remove_names(&self, args: &RemoveArgs) -> CommandResult {
        let name = match args.name.as_slice() {
            [] => None,
            words => Some(typed_name(words)?),
        };
        let mut report = match &name {
            Some(name) => self.remove_one(name, args.dry_run).await?,
            None if args.leftovers => Report::default(),
            None => self.remove_selected(args).await?,
        };

        // A failed cleanup is reported after the removal, which has happened all the same.
        let cleanup = if args.dry_run {
            Ok(Cleanup::default())
        } else {
            leftovers::clean_up(self, args.leftovers).await
        };
        let cleanup = cleanup.map(|cleanup| report.cleanup = cleanup);

        self.print_removal(&report, args.dry_run)?;
        cleanup.map_err(|failure| {
            let message = format!("cannot clean up the indexes: {}", failure.message);
            Failure::new(Exit::Other, message, "run `names remove --leftovers`")
        })?;
        match name {
            Some(name) if report.preview.count == 0 => Err(Failure::new(
                Exit::NotFound,
                format!("the name “{name}” is not registered"),
                "`names list --match '*PART*'` finds a name by a part of it",
            )),
            _ => Ok(Exit::Ok),
        }
    }

    async fn remove_one(&self, name: &str, is_dry_run: bool) -> Result<Report, Failure> {
        let mut report = Report::default();
        let Some(primary) = read_key(&self.client, &name_key(name)).await? else {
            if let Some(similar) = describe_similar_name(&self.client, name).await? {
                errln!("note: {}", escape_controls(similar));
            }
            return Ok(report);
        };
        let entry = StoredEntry::decode(&primary.value).map(|stored| stored.entry);
        report.preview.add(entry.unwrap_or_else(|_| Entry {
            name: name.to_owned(),
            registered_at: Default::default(),
            host: String::new(),
        }));
        if is_dry_run {
            return Ok(report);
        }

        let mut writer = ChangeWriter::new(self)?;
        writer.push(removal_of(&primary)).await?;
        writer.flush().await?;
        Ok(report.with_result_of(writer))
    }

    async fn remove_selected(&self, args: &RemoveArgs) -> Result<Report, Failure> {
        args.selection.print_times();
        let mut report = Report::default();
        let scan = NameScan::new(&self.client, &args.selection, CURRENT_REVISION)?;
        let mut scan = scan.with_progress("searching");
        while let Some(names) = scan.next().await? {
            for name in names {
                report.preview.add(name.stored.entry);
            }
        }
        scan.warn_of_unreadable_keys();
        if args.dry_run || report.preview.count == 0 {
            return Ok(report);
        }

        if !args.yes {
            errln!("{}", report.preview.format_examples().trim_end());
            report.is_preview_shown = true;
            confirm(
                &format!(
                    "Remove {} of {}? [y/N] ",
                    report.preview.count,
                    count(scan.total as usize, "name")
                ),
                "nothing was changed; pass --yes, or --dry-run",
            )?;
        }

        let mut writer = ChangeWriter::new(self)?;
        let result = self.write_removals(&args.selection, scan.revision, &mut writer);
        if let Err(failure) = result.await {
            writer.print_undo_hint(&format!("to restore {}", count(writer.applied, "name")));
            return Err(writer.explain(failure));
        }
        Ok(report.with_result_of(writer))
    }

    /// Removes the selected names that were already registered at the revision of the preview. The
    /// names are read again, so that memory does not depend on their number.
    async fn write_removals(
        &self,
        selection: &Selection,
        preview_revision: i64,
        writer: &mut ChangeWriter<'_>,
    ) -> Result<(), Failure> {
        // The revision of the preview may have been compacted while the user was thinking.
        let scan = NameScan::new(&self.client, selection, CURRENT_REVISION)?;
        let mut scan = scan.with_progress("removing");
        while let Some(names) = scan.next().await? {
            writer.check_interrupts()?;
            for name in names
                .iter()
                .filter(|name| name.mod_revision <= preview_revision)
            {
                let key = name_key(&name.stored.entry.name);
                let change = Change::if_unchanged(&key, name.mod_revision).delete([key]);
                writer.push(change.delete(name.stored.row_keys())).await?;
            }
        }
        writer.flush().await
    }

    fn print_removal(&self, report: &Report, is_dry_run: bool) -> Result<(), Failure> {
        if self.write_out == Some(WriteOut::Json) {
            let fields = json!({
                "selected": report.preview.count,
                "removed": report.removed,
                "revisions": report.revisions,
                "examples": report.preview.examples,
                "rows_removed": report.cleanup.rows_removed,
                "rows_restored": report.cleanup.rows_restored,
            });
            return print(escape_json_controls(&fields.to_string()) + "\n");
        }

        let mut text = String::new();
        if !report.is_preview_shown {
            text += &report.preview.format_examples();
        }
        if is_dry_run {
            text += &format!("{} would be removed\n", count(report.preview.count, "name"));
        } else {
            text += &format!("{} removed\n", count(report.removed, "name"));
        }
        print(text + &report.cleanup.describe())
    }
}

impl Report {
    /// Records what has been written, and tells the user how to undo it.
    fn with_result_of(self, writer: ChangeWriter<'_>) -> Report {
        if writer.applied < self.preview.count {
            errln!(
                "note: skipped {} that changed in the meantime",
                count(self.preview.count - writer.applied, "name")
            );
        }
        writer.print_undo_hint("to undo this");

        Report {
            removed: writer.applied,
            revisions: writer.revisions,
            ..self
        }
    }
}

/// Deletes a primary key with its rows. If the value is not an entry, the rows cannot be found, and
/// are left to the cleanup.
pub(super) fn removal_of(primary: &KeyValue) -> Change {
    let key = String::from_utf8_lossy(&primary.key).into_owned();
    let rows = StoredEntry::from_primary_kv(primary).map(|stored| stored.row_keys());
    Change::if_unchanged(&key, primary.mod_revision)
        .delete([key])
        .delete(rows.into_iter().flatten())
}
