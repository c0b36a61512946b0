//! `archive list|verify`, and what other commands read from an archive.
//!
//! `Reached` is a restorable revision with its time.

mod default_timeline;
mod lag;
mod lineage;
mod missing_writes;
mod source;
mod verify;

use std::{path::PathBuf, time::Duration};

use kv_archive::{Reached, Span, Timeline};
use kv_process::{errln, plain::EscapeControls, time};
use serde_json::json;

use self::{lag::LagCheck, missing_writes::MissingWrites, verify::RestoreCheck};
pub(crate) use self::{
    lineage::restore_from_cluster_lineage,
    source::{ReadFlags, StepProgress},
    verify::fetch_header,
};
use crate::{
    commands::CommandResult,
    exit::Exit,
    global::{Global, WriteOut},
    output::{new_table, print},
    text::format_size,
    values::parse_duration,
};

const VERIFY_HELP: &str = "\
Replays the changes between the two newest full backups, compares the result with the newer one, and then restores the newest point. Every \
object that is read is checked. The result is compared with the running cluster, because an archive whose uploads have stopped looks like \
that of an idle cluster. The exit code is 0 only if all of that succeeds, and meets no gap.";

/// Inspect an archive written by `node --archive`
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "archive")]
pub(crate) enum ArchiveCommand {
    /// Show the times and revisions that can be restored
    List {
        /// The archive
        url: String,
    },
    /// Restore the archive in a temporary directory, and compare hashes
    #[command(after_help = VERIFY_HELP)]
    Verify {
        /// The archive
        url: String,
        /// Begin with the oldest full backup
        #[arg(long)]
        all: bool,
        /// Only warn about revisions that were compacted before they were uploaded
        #[arg(long)]
        allow_gaps: bool,
        /// Compare the newest point with the running cluster at --endpoints; =false checks only the
        /// archive, and cannot tell whether its uploads have stopped
        #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = true)]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        against_cluster: bool,
        /// Fail if the archive lacks a write of the cluster that is older than this
        #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
        max_lag: Duration,
        /// Directory for temporary files [default: $TMPDIR]
        #[arg(long, value_name = "DIR")]
        scratch: Option<PathBuf>,
        #[command(flatten)]
        read: ReadFlags,
    },
}

pub(crate) async fn run(global: &Global, command: &ArchiveCommand) -> CommandResult {
    match command {
        ArchiveCommand::List { url } => list(global, url).await,
        ArchiveCommand::Verify {
            url,
            all,
            allow_gaps,
            against_cluster,
            max_lag,
            scratch,
            read,
        } => {
            let options = VerifyOptions {
                check_all_backups: *all,
                allow_gaps: *allow_gaps,
                max_lag: against_cluster.then_some(*max_lag),
                scratch_dir: scratch.clone(),
            };
            verify_archive(global, url, read, options).await
        }
    }
}

struct VerifyOptions {
    check_all_backups: bool,
    allow_gaps: bool,
    /// How far the archive may lag behind the cluster. `None` skips the comparison with the
    /// cluster.
    max_lag: Option<Duration>,
    scratch_dir: Option<PathBuf>,
}

async fn verify_archive(
    global: &Global,
    url: &str,
    read_flags: &ReadFlags,
    options: VerifyOptions,
) -> CommandResult {
    let archive = &read_flags.open(url)?;
    let mut timeline = verify::choose_timeline(archive, read_flags).await?;

    let mut cluster_check = None;
    if let Some(max_lag) = options.max_lag {
        let client = global.connect(global.config())?;
        let lag_check = LagCheck::start(&client, max_lag)
            .await
            .map_err(|mut failure| {
                failure.hint += "; to check only the archive, pass --against-cluster=false";
                failure
            })?;
        // The archive must have the revision that was current `max_lag` ago.
        timeline = lag_check
            .wait_for_revision(archive, read_flags, timeline)
            .await?;
        cluster_check = Some((client, lag_check));
    }

    let first_backup_index = verify::first_backup_index(&mut timeline, options.check_all_backups)?;
    let timeline = &timeline;
    let dir = &options.scratch_dir.unwrap_or_else(std::env::temp_dir);
    let (reached, restored_contents) = RestoreCheck {
        archive,
        timeline,
        dir,
    }
    .run(&timeline.backups[first_backup_index..])
    .await?;

    if let Some((client, lag_check)) = &cluster_check {
        let header = fetch_header(client).await?;
        let add_hint =
            |failure| verify::add_hint_if_other_cluster(failure, timeline, header.cluster_id);
        lag_check.check(reached.revision).map_err(add_hint)?;
        verify::compare_with_cluster(client, header.revision, reached.revision, restored_contents)
            .await
            .map_err(add_hint)?;
        lag_check.check_reported_lag(client).await?;
    }

    let spans = archive.spans(timeline).await?;
    verify::check_gaps(
        &spans,
        timeline.backups[first_backup_index].position.revision,
        options.allow_gaps,
    )?;

    print(format!("Timeline {} can be restored.\n", timeline.number))?;
    Ok(Exit::Ok)
}

async fn list(global: &Global, url: &str) -> CommandResult {
    let read_flags = ReadFlags::default();
    let mut listing = Vec::new();
    let archive = read_flags.open(url)?;
    let timelines = read_flags.timelines(&archive).await?;
    let default_timeline_number = default_timeline::default_timeline_number(&timelines);

    for timeline in timelines {
        listing.push((archive.spans(&timeline).await?, timeline));
    }
    listing.sort_by_key(|(_, timeline)| timeline.number);

    print(match global.write_out {
        Some(WriteOut::Json) => format_json(&listing, default_timeline_number),
        _ => format_table(&listing, default_timeline_number),
    })?;

    for problem in listing
        .iter()
        .flat_map(|(_, timeline)| describe_problems(timeline))
    {
        errln!("warning: {}", EscapeControls(problem));
    }
    Ok(Exit::Ok)
}

fn describe_problems(timeline: &Timeline) -> Vec<String> {
    let mut problems: Vec<String> = timeline.problems.iter().map(ToString::to_string).collect();
    if timeline.has_lost_newest_segments() {
        let missing = MissingWrites::LostSegments {
            timeline: timeline.number,
        };
        problems.push(missing.to_string());
    }
    problems
}

fn format_json(listing: &[(Vec<Span>, Timeline)], default_timeline_number: Option<u32>) -> String {
    let point_json =
        |point: Reached| json!({"revision": point.revision, "time": time::utc(point.unix_ms)});
    let timelines = listing.iter().map(|(spans, timeline)| {
        let spans = spans.iter().map(
            |span| json!({"first": point_json(span.first), "last": point_json(span.last), "backups": span.backups}),
        );
        json!({
            "timeline": timeline.number,
            "cluster_id": timeline.cluster_id().map(|id| format!("{id:x}")),
            "history": timeline.lineage().map(|lineage| format!("{:x}", lineage.id)),
            // The numbers of the timelines that have diverged from this one.
            "rivals": timeline.conflicts(),
            "is_default": Some(timeline.number) == default_timeline_number,
            // The ID of the cluster that has replaced this timeline's cluster by force.
            "replaced_by": timeline.replaced_by.map(|id| format!("{id:x}")),
            "bytes": timeline.bytes(),
            "spans": spans.collect::<Vec<_>>(),
            "problems": describe_problems(timeline),
        })
    });

    format!("{}\n", json!({"timelines": timelines.collect::<Vec<_>>()}))
}

fn format_table(listing: &[(Vec<Span>, Timeline)], default_timeline_number: Option<u32>) -> String {
    let mut rows = new_table(["TIMELINE", "FROM", "TO", "REVISIONS", "FULL BACKUPS"]);
    let mut notes = String::new();
    for (spans, timeline) in listing {
        for Span {
            first,
            last,
            backups,
            ..
        } in spans
        {
            rows.add_row([
                timeline.number.to_string(),
                time::local(first.unix_ms),
                time::local(last.unix_ms),
                format!("{} to {}", first.revision, last.revision),
                backups.to_string(),
            ]);
        }

        let remarks = format_remarks(timeline, spans, default_timeline_number);
        let number = timeline.number;
        let cluster_id = timeline.cluster_id().unwrap_or(0);
        notes += &format!(
            "Timeline {number}: cluster {cluster_id:x}, {}{}{remarks}\n",
            describe_fork(timeline, listing),
            format_size(timeline.bytes())
        );
    }

    format!("{rows}\n{notes}")
}

/// What to know about a timeline before restoring it. Each remark begins with a comma.
fn format_remarks(
    timeline: &Timeline,
    spans: &[Span],
    default_timeline_number: Option<u32>,
) -> String {
    let mut remarks = String::new();
    if Some(timeline.number) == default_timeline_number {
        remarks += ", the default for a restore";
    }

    let diverged: Vec<String> = timeline
        .conflicts()
        .iter()
        .map(ToString::to_string)
        .collect();
    if !diverged.is_empty() {
        remarks += &format!(
            ", diverged from {}, so a restore needs --timeline",
            diverged.join(" and ")
        );
    } else if default_timeline_number.is_none() {
        remarks += ", a restore needs --timeline";
    }

    if timeline.replaced_by.is_some() {
        remarks += ", replaced by force";
    }

    if spans.is_empty() {
        remarks += ", without a full backup yet";
    } else if spans.len() > 1 {
        remarks += ", with gaps";
    }
    remarks
}

/// Describes where a timeline's lineage forked from its parent, with a trailing comma. Empty if it
/// has no parent in this archive.
fn describe_fork(timeline: &Timeline, listing: &[(Vec<Span>, Timeline)]) -> String {
    let fork = timeline
        .lineage()
        .and_then(|lineage| lineage.ancestors.first());

    let description = fork.and_then(|fork| {
        let (_, parent) = listing
            .iter()
            .find(|(_, other)| other.lineage().is_some_and(|other| other.id == fork.id))?;

        let verb = if fork.is_forced {
            "promoted by force"
        } else {
            "restored"
        };
        Some(format!(
            "{verb} from revision {} of timeline {}, ",
            fork.revision, parent.number
        ))
    });
    description.unwrap_or_default()
}
