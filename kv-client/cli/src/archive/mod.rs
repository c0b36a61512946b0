//! `archive list|verify`, and what other commands read from an archive.

mod choice;
mod lag;
mod own;
mod shortfall;
mod source;
mod verify;

use std::{path::PathBuf, time::Duration};

use kv_archive::{Reached, Span, Timeline};
use kv_process::{errln, plain::Plain, time};
use serde_json::json;

use self::{lag::Due, shortfall::Shortfall, verify::Drill};
pub(crate) use self::{
    own::read_own,
    source::{ReadFlags, Steps},
};
use crate::{
    commands::Outcome,
    exit::Exit,
    global::{Global, WriteOut},
    output::{print, table},
    text::size,
    values::parse_duration,
};

const VERIFY_HELP: &str = "\
Replays the changes between the two newest full backups, compares the result with the newer one, and then restores the newest point. Every \
object that is read is checked. The exit code is 0 only if all of that succeeds, and meets no gap.";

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
        /// Also compare the newest point with the running cluster at --endpoints
        #[arg(long)]
        against_cluster: bool,
        /// With --against-cluster: fail if the archive lacks a write that is older than this
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        #[arg(default_value = "60s", requires = "against_cluster")]
        max_lag: Duration,
        /// Directory for temporary files [default: $TMPDIR]
        #[arg(long, value_name = "DIR")]
        scratch: Option<PathBuf>,
        #[command(flatten)]
        read: ReadFlags,
    },
}

pub(crate) async fn run(global: &Global, command: &ArchiveCommand) -> Outcome {
    let (url, all, allow_gaps, max_lag, scratch, read) = match command {
        ArchiveCommand::List { url } => return list(global, url).await,
        ArchiveCommand::Verify {
            url,
            all,
            allow_gaps,
            against_cluster,
            max_lag,
            scratch,
            read,
        } => (
            url,
            *all,
            *allow_gaps,
            against_cluster.then_some(*max_lag),
            scratch,
            read,
        ),
    };
    let archive = &read.open(url)?;
    let mut timeline = verify::choose_timeline(archive, read).await?;
    let mut cluster = None;
    if let Some(max_lag) = max_lag {
        let client = global.connect(global.config())?;
        let due = Due::of(&client, max_lag).await?;
        timeline = due.wait(archive, read, timeline).await?;
        cluster = Some((client, due));
    }
    let first = verify::first_backup(&mut timeline, all)?;
    let timeline = &timeline;
    let dir = &scratch.clone().unwrap_or_else(std::env::temp_dir);
    let (reached, contents) = Drill {
        archive,
        timeline,
        dir,
    }
    .run(&timeline.backups[first..])
    .await?;
    if let Some((client, due)) = &cluster {
        let header = verify::header_of(client).await?;
        let explain = |failure| verify::explain_other_cluster(failure, timeline, header.cluster_id);
        due.check(reached.revision).map_err(explain)?;
        verify::compare_with_cluster(client, header.revision, reached.revision, contents)
            .await
            .map_err(explain)?;
        due.warn_of_reported_lag(client).await;
    }
    let spans = archive.spans(timeline).await?;
    verify::check_gaps(
        &spans,
        timeline.backups[first].position.revision,
        allow_gaps,
    )?;
    print(format!("Timeline {} can be restored.\n", timeline.number))?;
    Ok(Exit::Ok)
}

async fn list(global: &Global, url: &str) -> Outcome {
    let read = ReadFlags::default();
    let mut listed = Vec::new();
    let archive = read.open(url)?;
    let timelines = read.timelines(&archive).await?;
    let default = choice::default_of(&timelines);
    for timeline in timelines {
        listed.push((archive.spans(&timeline).await?, timeline));
    }
    listed.sort_by_key(|(_, timeline)| timeline.number);
    print(match global.write_out {
        Some(WriteOut::Json) => as_json(&listed, default),
        _ => as_table(&listed, default),
    })?;
    for problem in listed
        .iter()
        .flat_map(|(_, timeline)| problems_of(timeline))
    {
        errln!("warning: {}", Plain(problem));
    }
    Ok(Exit::Ok)
}

fn problems_of(timeline: &Timeline) -> Vec<String> {
    let lost_end = timeline
        .has_lost_newest_segments()
        .then_some(Shortfall::LostEnd {
            timeline: timeline.number,
        });
    let damage = timeline.problems.iter().map(ToString::to_string);
    damage
        .chain(lost_end.map(|lost| lost.to_string()))
        .collect()
}

fn as_json(listed: &[(Vec<Span>, Timeline)], default: Option<u32>) -> String {
    let point =
        |point: Reached| json!({"revision": point.revision, "time": time::utc(point.unix_ms)});
    let timelines = listed.iter().map(|(spans, timeline)| {
        let spans = spans.iter().map(
            |span| json!({"first": point(span.first), "last": point(span.last), "backups": span.backups}),
        );
        json!({
            "timeline": timeline.number,
            "cluster_id": timeline.cluster_id().map(|id| format!("{id:x}")),
            "history": timeline.lineage().map(|lineage| format!("{:x}", lineage.id)),
            "rivals": timeline.conflicts(),
            "is_default": Some(timeline.number) == default,
            "replaced_by": timeline.replaced_by.map(|id| format!("{id:x}")),
            "bytes": timeline.bytes(),
            "spans": spans.collect::<Vec<_>>(),
            "problems": problems_of(timeline),
        })
    });
    format!("{}\n", json!({"timelines": timelines.collect::<Vec<_>>()}))
}

fn as_table(listed: &[(Vec<Span>, Timeline)], default: Option<u32>) -> String {
    let mut rows = table(["TIMELINE", "FROM", "TO", "REVISIONS", "FULL BACKUPS"]);
    let mut notes = String::new();
    for (spans, timeline) in listed {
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
        let rivals: Vec<String> = timeline
            .conflicts()
            .iter()
            .map(ToString::to_string)
            .collect();
        let beside = format!(
            ", diverged from {}, so a restore needs --timeline",
            rivals.join(" and ")
        );
        let remarks = [
            (
                Some(timeline.number) == default,
                ", the default for a restore",
            ),
            (!rivals.is_empty(), &beside[..]),
            (
                default.is_none() && rivals.is_empty(),
                ", a restore needs --timeline",
            ),
            (timeline.replaced_by.is_some(), ", replaced by force"),
            (spans.is_empty(), ", without a full backup yet"),
            (spans.len() > 1, ", with gaps"),
        ];
        let remarks: String = remarks
            .iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, remark)| *remark)
            .collect();
        let number = timeline.number;
        let cluster_id = timeline.cluster_id().unwrap_or(0);
        notes += &format!(
            "Timeline {number}: cluster {cluster_id:x}, {}{}{remarks}\n",
            origin(timeline, listed),
            size(timeline.bytes())
        );
    }
    format!("{rows}\n{notes}")
}

/// Describes where a timeline's history forked from another, with a trailing comma.
fn origin(timeline: &Timeline, listed: &[(Vec<Span>, Timeline)]) -> String {
    let fork = timeline
        .lineage()
        .and_then(|lineage| lineage.ancestors.first());
    let found = fork.and_then(|fork| {
        let (_, parent) = listed
            .iter()
            .find(|(_, other)| other.lineage().is_some_and(|other| other.id == fork.id))?;
        let how = if fork.is_forced {
            "promoted by force"
        } else {
            "restored"
        };
        Some(format!(
            "{how} from revision {} of timeline {}, ",
            fork.revision, parent.number
        ))
    });
    found.unwrap_or_default()
}
