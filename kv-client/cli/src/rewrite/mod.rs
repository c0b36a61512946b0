//! `undo`, `revert`, `export` and `import`, and the preview of `del`.

mod args;
mod file;
mod show;

use std::{io::IsTerminal, path::Path};

use bytes::Bytes;
use kv_client::Rewrite;
use kv_process::{errln, words::count};
use kv_proto::{
    etcdserverpb::RangeRequest,
    rewrite::{Change, DUMP_BYTES_MAX, Data, Dump, Report},
};
use rustyline::{Behavior, Config, DefaultEditor};

use self::args::Consent;
pub(crate) use self::args::RewriteCommand;
use crate::{
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    key_args::DelArgs,
    lines::SharedStdin,
    output::print,
    text::quoted,
};

/// Keys that `del --dry-run` lists, as many as the preview of a rewrite.
const LISTED_KEYS: i64 = 100;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

impl Session {
    pub(crate) async fn rewrite_command(&self, command: &RewriteCommand) -> Outcome {
        self.check_report_form()?;
        if let RewriteCommand::Revert {
            key, prefix: false, ..
        } = command
            && key.ends_with(b"/")
        {
            errln!("note: without --prefix, this concerns only one key");
        }
        let (rewrite, consent) = match command {
            RewriteCommand::Export { prefix, rev } => {
                return self.export(prefix, self.revision_at(*rev).await?).await;
            }
            RewriteCommand::Undo {
                revision,
                force,
                consent,
            } => (Rewrite::undo(self.revision_at(*revision).await?, *force), consent),
            RewriteCommand::Revert {
                key,
                prefix,
                to,
                from: Some(url),
                read,
                consent,
            } => (
                crate::archive::revert(&self.client, url, read, (key, *prefix), *to).await?,
                consent,
            ),
            RewriteCommand::Revert { read, .. } if read.timeline.is_some() => {
                return Err(Failure::usage(
                    "--timeline needs an archive",
                    "name it with --from",
                ));
            }
            RewriteCommand::Revert {
                key,
                prefix,
                to,
                consent,
                ..
            } => match prefix {
                true => (Rewrite::revert_prefix(key, self.revision_at(*to).await?), consent),
                false => (Rewrite::revert(key, self.revision_at(*to).await?), consent),
            },
            RewriteCommand::Import {
                file,
                prune,
                prefix,
                consent,
            } => (
                Rewrite::import(&read_dump(file, *prune, prefix.as_ref())?, *prune),
                consent,
            ),
        };
        self.rewrite(&rewrite, *consent).await
    }

    async fn rewrite(&self, rewrite: &Rewrite, consent: Consent) -> Outcome {
        if consent.yes && !consent.dry_run {
            return self.show_report(&self.client.rewrite(rewrite, None).await?, true);
        }
        let preview = self.client.preview(rewrite).await?;
        if consent.dry_run || preview.changed() == 0 {
            return self.show_report(&preview, true);
        }
        ask(&preview)?;
        self.show_report(
            &self.client.rewrite(rewrite, Some(preview.revision)).await?,
            false,
        )
    }

    async fn export(&self, prefix: &[u8], revision: i64) -> Outcome {
        let export = self.client.export(prefix, revision).await?;
        let text = file::write(&export.dump);
        warn_of_leased(export.leased);
        if text.len() > DUMP_BYTES_MAX || !export.dump.fits_one_revision() {
            errln!("warning: this is too much for one import; export longer prefixes, or save a backup");
        }
        print(text)?;
        Ok(Exit::Ok)
    }

    /// Shows what `del` would delete.
    pub(crate) async fn preview_del(&self, args: &DelArgs) -> Outcome {
        self.check_report_form()?;
        let delete = args.request();
        let range = RangeRequest {
            key: delete.key,
            range_end: delete.range_end,
            limit: LISTED_KEYS,
            keys_only: true,
            ..RangeRequest::default()
        };
        let found = self.client.range(range).await?;
        let mut report = Report::default();
        report.revision = found.header.map_or(0, |header| header.revision);
        report.deleted = usize::try_from(found.count).unwrap_or(0);
        for kv in found.kvs {
            let mut change = Change::default();
            (change.action, change.key) = ("delete".to_owned(), Data(kv.key));
            report.changes.push(change);
        }
        self.show_report(&report, true)
    }

    pub(crate) fn check_report_form(&self) -> Result<(), Failure> {
        match self.write_out {
            Some(WriteOut::Fields | WriteOut::Protobuf) => Err(Failure::usage(
                "this output format is not supported",
                "nothing was sent; this command supports -w simple and -w json",
            )),
            _ => Ok(()),
        }
    }

    fn show_report(&self, report: &Report, with_changes: bool) -> Outcome {
        print(match self.write_out {
            Some(WriteOut::Json) => format!("{}\n", serde_json::json!(report)),
            _ if with_changes => show::changes(report) + &show::summary(report),
            _ => show::summary(report),
        })?;
        Ok(Exit::Ok)
    }
}

/// Shows a preview, and fails unless the user agrees. Standard output is reserved for the result.
fn ask(preview: &Report) -> Result<(), Failure> {
    errln!("{}{}", show::changes(preview), show::summary(preview).trim_end());
    confirm("Apply? [y/N] ", "nothing was changed; pass --yes, or --dry-run")
}

/// Fails unless the user agrees. `hint` says what to do without a terminal.
pub(crate) fn confirm(question: &str, hint: &str) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(
            "cannot ask, because standard input is not a terminal",
            hint,
        ));
    }
    // Unlike a plain read, this ends at Ctrl-C also within `repl`.
    let editor = DefaultEditor::with_config(Config::builder().behavior(Behavior::PreferTerm).build());
    let answer = tokio::task::block_in_place(|| editor?.readline(question));
    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Other, "cancelled", "nothing was changed")),
    }
}

fn read_dump(path: &Path, prune: bool, prefix: Option<&Bytes>) -> Result<Dump, Failure> {
    let bad = |why: String, hint: &str| {
        Failure::usage(
            format!("{}: {why}", path.display()),
            format!("nothing was changed; {hint}"),
        )
    };
    let bytes = match path == Path::new("-") {
        true if SharedStdin::has_commands() => {
            return Err(bad("standard input has the commands".to_owned(), "name a file"));
        }
        true => kv_input::read_from(std::io::stdin().lock(), DUMP_BYTES_MAX),
        false => kv_input::read(path, DUMP_BYTES_MAX),
    };
    let hint = "import reads the JSON of `export`, `etcdctl get -w json` and `consul kv export`";
    let text = match bytes {
        Ok(bytes) if bytes.starts_with(GZIP_MAGIC) => {
            return Err(bad("it is compressed".to_owned(), "unpack it with gunzip"));
        }
        bytes => bytes.and_then(|bytes| kv_input::decode(&bytes)),
    };
    let text = text.map_err(|error| bad(error.to_string(), hint))?;
    let mut contents = file::read(&text).map_err(|why| bad(why, hint))?;
    contents.dump.prefix = prefix.cloned().map(Data).or(contents.dump.prefix);
    if prune && contents.dump.prefix.is_none() {
        return Err(bad("it names no prefix to prune".to_owned(), "pass --prefix"));
    }
    if prune && contents.is_partial {
        return Err(bad(
            "it has only the first keys of its range".to_owned(),
            "read them without --limit, or do not prune",
        ));
    }
    if prune && let Some(why) = key_outside_prefix(&contents.dump, &text) {
        return Err(bad(why, "correct the key, or do not prune"));
    }
    warn_of_leased(contents.leased);
    Ok(contents.dump)
}

/// The node refuses such a key as well, but cannot name its line.
fn key_outside_prefix(dump: &Dump, text: &str) -> Option<String> {
    let prefix = &dump.prefix.as_ref()?.0;
    let key = &dump
        .keys
        .iter()
        .find(|entry| !entry.key.0.starts_with(prefix))?
        .key;
    let line = file::line_of(text, key).map(|line| format!(" at line {line}"));
    Some(format!(
        "key {}{} does not begin with the prefix that is pruned, {}",
        quoted(&key.0),
        line.unwrap_or_default(),
        quoted(prefix)
    ))
}

fn warn_of_leased(keys: usize) {
    if keys > 0 {
        errln!("note: {} with a lease left out", count(keys, "key"));
    }
}
