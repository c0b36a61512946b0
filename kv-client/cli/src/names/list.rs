//! `names list` and `names export`. Both print each page of names as it arrives, so their memory
//! does not depend on the number of names.

use std::{borrow::Cow, collections::BTreeMap, io::IsTerminal};

use csv::{QuoteStyle, WriterBuilder};
use kv_client::internals::RangePages;
use kv_names::{BLOCKED, Entry, rfc3339};
use kv_process::plain::{escape_controls, escape_json_controls};
use serde_json::{Value, json};

use super::selection::{NameScan, Selection};
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    output::print,
};

pub(super) const EXPORT_HELP: &str = "\
The columns are name, registered_at and host. In CSV, a value that a spreadsheet would run as a formula, such as =1+1, gets an \
apostrophe in front, and so does one that begins with an apostrophe. JSON has the exact names.";

const CURRENT_REVISION: i64 = 0;
const CSV_HEADER: &str = "name,registered_at,host\n";
const BYTE_ORDER_MARK: &str = "\u{FEFF}";
/// What can begin a formula in a spreadsheet, also in the full-width forms of East Asian locales.
const FORMULA_STARTS: [char; 10] = ['=', '+', '-', '@', '＝', '＋', '－', '＠', '\t', '\r'];

// The flags of `names list`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    selection: Selection,
    /// Only the newest COUNT names, newest first; at most 100000
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    newest: Option<u32>,
    /// List the blocked names instead
    #[arg(long, conflicts_with_all = ["selection", "newest"])]
    blocked: bool,
}

// The flags of `names export`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    selection: Selection,
    /// Begin the CSV with a byte order mark, which Excel needs to recognize UTF-8
    #[arg(long)]
    bom: bool,
}

impl Session {
    pub(super) async fn list_names(&self, args: &ListArgs) -> CommandResult {
        let printer = Printer::new(self.write_out, Format::Lines);
        if args.blocked {
            return self.list_blocked_names(printer).await;
        }

        let scan = NameScan::new(&self.client, &args.selection, CURRENT_REVISION)?;
        let scan = scan.without_blocked(&self.client).await?;
        match args.newest {
            Some(count) => print_newest(scan, count as usize, printer).await,
            None => print_all(scan, printer).await,
        }
    }

    pub(super) async fn export_names(&self, args: &ExportArgs) -> CommandResult {
        let scan = NameScan::new(&self.client, &args.selection, CURRENT_REVISION)?;
        let scan = scan.without_blocked(&self.client).await?;
        let format = Format::Csv { has_bom: args.bom };
        print_all(scan, Printer::new(self.write_out, format)).await
    }

    async fn list_blocked_names(&self, mut printer: Printer) -> CommandResult {
        let mut pages = RangePages::new(&self.client, BLOCKED.as_bytes(), CURRENT_REVISION);
        while let Some(page) = pages.next().await? {
            let names = page.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value));
            let records = names.map(|name| match printer.format {
                Format::Json => json_record(&json!({ "name": name })),
                Format::Lines | Format::Csv { .. } => format!("{}\n", escape_controls(name)),
            });
            printer.print_records(records.collect())?;
        }
        printer.finish()
    }
}

async fn print_all(mut scan: NameScan<'_>, mut printer: Printer) -> CommandResult {
    // Names that are printed to the terminal would mix with a progress bar.
    if !std::io::stdout().is_terminal() {
        scan = scan.with_progress("reading");
    }

    while let Some(names) = scan.next().await? {
        printer.print_entries(names.iter().map(|name| &name.stored.entry))?;
        if kv_process::output::is_closed() {
            return Ok(Exit::Ok);
        }
    }
    scan.warn_of_unreadable_keys();
    printer.finish()
}

async fn print_newest(scan: NameScan<'_>, count: usize, mut printer: Printer) -> CommandResult {
    let mut scan = scan.with_progress("reading");
    let mut newest = BTreeMap::new();
    while let Some(names) = scan.next().await? {
        for name in names {
            newest.insert(name.stored.position(), name.stored.entry);
            if newest.len() > count {
                newest.pop_first();
            }
        }
    }

    scan.warn_of_unreadable_keys();
    printer.print_entries(newest.values().rev())?;
    printer.finish()
}

#[derive(Clone, Copy)]
enum Format {
    Lines,
    Csv { has_bom: bool },
    Json,
}

/// Prints records in batches. Nothing is printed before the first batch, so a command that cannot
/// read the store leaves no output that looks like an empty list.
struct Printer {
    format: Format,
    has_begun: bool,
    has_records: bool,
}

impl Printer {
    fn new(write_out: Option<WriteOut>, default: Format) -> Printer {
        Printer {
            format: match write_out {
                Some(WriteOut::Json) => Format::Json,
                _ => default,
            },
            has_begun: false,
            has_records: false,
        }
    }

    fn print_entries<'a>(
        &mut self,
        entries: impl Iterator<Item = &'a Entry>,
    ) -> Result<(), Failure> {
        let records = entries.map(|entry| match self.format {
            Format::Lines => format_line(entry),
            Format::Csv { .. } => csv_record(entry),
            Format::Json => json_record(&json!(entry)),
        });
        self.print_records(records.collect())
    }

    fn print_records(&mut self, records: Vec<String>) -> Result<(), Failure> {
        let mut text = match self.format {
            _ if self.has_begun => String::new(),
            Format::Lines => String::new(),
            Format::Csv { has_bom: true } => format!("{BYTE_ORDER_MARK}{CSV_HEADER}"),
            Format::Csv { has_bom: false } => CSV_HEADER.to_owned(),
            Format::Json => "{\"names\": [".to_owned(),
        };
        self.has_begun = true;

        for record in records {
            if self.has_records && matches!(self.format, Format::Json) {
                text.push(',');
            }
            text += &record;
            self.has_records = true;
        }
        print(text)
    }

    fn finish(self) -> CommandResult {
        if matches!(self.format, Format::Json) {
            print("\n]}\n")?;
        }
        Ok(Exit::Ok)
    }
}

/// The time comes first, because it has a fixed width.
pub(super) fn format_line(entry: &Entry) -> String {
    format!(
        "{}  {}\n",
        rfc3339(entry.registered_at),
        escape_controls(&entry.name)
    )
}

fn json_record(value: &Value) -> String {
    format!("\n  {}", escape_json_controls(&value.to_string()))
}

fn csv_record(entry: &Entry) -> String {
    let registered_at = rfc3339(entry.registered_at);
    let fields =
        [&entry.name, &registered_at, &entry.host].map(|field| escape_controls(as_text(field)));

    // In many locales, spreadsheets split lines at semicolons. Quotes keep a name whole there too.
    let mut record = Vec::new();
    WriterBuilder::new()
        .quote_style(QuoteStyle::Always)
        .buffer_capacity(256)
        .from_writer(&mut record)
        .write_record(&fields)
        .expect("writing to memory cannot fail");
    String::from_utf8(record).expect("the fields are UTF-8")
}

/// Keeps a spreadsheet from running a value as a formula. A value that begins with an apostrophe
/// gets one too, so that removing one always restores the value.
fn as_text(value: &str) -> Cow<'_, str> {
    if value.starts_with(FORMULA_STARTS) || value.starts_with('\'') {
        Cow::Owned(format!("'{value}"))
    } else {
        Cow::Borrowed(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_quotes_every_name_and_keeps_formulas_as_text() {
        for (name, expected) in [
            ("Ada", r#""Ada""#),
            ("=1+1", r#""'=1+1""#),
            ("＠home", r#""'＠home""#),
            ("-2", r#""'-2""#),
            ("'t Hooft", r#""''t Hooft""#),
            ("a;=1+1", r#""a;=1+1""#),
            (
                r#"Grace "Amazing", Hopper"#,
                r#""Grace ""Amazing"", Hopper""#,
            ),
            (r"a\b", r#""a\b""#),
        ] {
            let entry = Entry {
                name: name.to_owned(),
                registered_at: Default::default(),
                host: "web1".to_owned(),
            };
            let expected = format!("{expected},\"1970-01-01T00:00:00.000Z\",\"web1\"\n");
            assert_eq!(csv_record(&entry), expected);
        }
    }
}
