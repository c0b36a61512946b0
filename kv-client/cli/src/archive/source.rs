//! The arguments that select an archive.

use std::{
    io::IsTerminal,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_archive::{Archive, ArchiveError, Identities, Point, Restored, Timeline};
use kv_client::When;
use kv_process::{errln, plain::Plain, time};

use super::{
    choice,
    shortfall::{Shortfall, end_of},
};
use crate::exit::{Exit, Failure};

/// A requested time may be this far ahead of this machine's clock. A later one probably has the
/// wrong zone.
const AHEAD_MS_MAX: u64 = 60_000;

// How to read an archive.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ReadFlags {
    /// File with the private key, if the archive or backup is encrypted
    #[arg(long, env = "QUORATE_IDENTITY", value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
    /// Read this timeline of the archive [default: the latest one that contains the requested
    /// point]
    #[arg(long, value_name = "N")]
    pub(crate) timeline: Option<u32>,
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        let (exit, hint) = match &error {
            ArchiveError::Url(_) => (
                Exit::Usage,
                "the manual's page on the archive lists the URLs and their variables",
            ),
            ArchiveError::Key(_) => (
                Exit::Other,
                "specify the key file from age-keygen in QUORATE_IDENTITY, or with --identity if the command has that flag",
            ),
            ArchiveError::NoPoint(_) | ArchiveError::Damaged { .. } => {
                (Exit::Other, "`archive list URL` shows what can be restored")
            }
            ArchiveError::Io(_) => (
                Exit::Other,
                "this needs a writable directory with space for twice a full backup and the changes after it; \
                 choose it with TMPDIR, or with --scratch or --data-dir if the command has that flag",
            ),
            _ if error.is_transient() => (
                Exit::Other,
                "check the object store and the network to it, and try again later",
            ),
            _ => (
                Exit::Other,
                "check the URL, and the endpoint and credential variables, such as AWS_ENDPOINT_URL",
            ),
        };
        Failure::new(exit, error.to_string(), hint)
    }
}

/// Shows how far the current step is, if somebody can see it.
pub(crate) struct Steps(ProgressBar);

impl Steps {
    pub(crate) fn new() -> Steps {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes} of {total_bytes}");
        Steps(
            match style.ok().filter(|_| std::io::stderr().is_terminal()) {
                Some(style) => ProgressBar::new(0)
                    .with_style(style)
                    .with_finish(ProgressFinish::AndClear),
                None => ProgressBar::hidden(),
            },
        )
    }

    pub(crate) fn show(&self, step: &'static str, bytes: u64, total: u64) {
        self.0.set_message(step);
        self.0.set_length(total);
        self.0.set_position(bytes);
    }
}

impl ReadFlags {
    pub(crate) fn identities(&self) -> Result<Identities, Failure> {
        Ok(self
            .identity
            .as_deref()
            .map(Identities::load)
            .transpose()?
            .unwrap_or_default())
    }

    pub(crate) fn open(&self, url: &str) -> Result<Archive, Failure> {
        let archive =
            Archive::open(url)?.with_extended_retries(|why| errln!("warning: {}", Plain(why)))?;
        Ok(archive.decrypting(self.identities()?))
    }

    /// The timelines that may be read; at least one.
    pub(crate) async fn timelines(&self, archive: &Archive) -> Result<Vec<Timeline>, Failure> {
        let mut timelines = archive.timelines().await?;
        timelines.retain(|timeline| self.timeline.is_none_or(|number| number == timeline.number));
        let what = match self.timeline {
            _ if !timelines.is_empty() => return Ok(timelines),
            Some(number) => format!("{archive} has no timeline {number}"),
            None => format!("there is no archive at {archive}"),
        };
        Err(Failure::new(
            Exit::Other,
            what,
            "use the URL from the nodes' --archive flag",
        ))
    }

    /// The state at a point, by default the newest, with its files in a directory.
    pub(crate) async fn read(
        &self,
        archive: &Archive,
        when: Option<When>,
        dir: &Path,
    ) -> Result<Restored, Failure> {
        let point = point_of(when)?;
        let timelines = self.timelines(archive).await?;
        choice::check_default(&timelines, point)?;
        read_from(archive, &timelines, point, dir).await
    }
}

/// The state at a point of one of these timelines.
pub(super) async fn read_from(
    archive: &Archive,
    timelines: &[Timeline],
    point: Point,
    dir: &Path,
) -> Result<Restored, Failure> {
    let steps = Steps::new();
    let restored = archive
        .restore(timelines, point, dir, &|step, bytes, total| {
            steps.show(step, bytes, total)
        })
        .await?;
    drop(steps);
    for damage in &restored.skipped {
        errln!(
            "warning: {}, so an earlier full backup was used",
            Plain(damage)
        );
    }
    if timelines.len() > 1 {
        errln!(
            "note: this is timeline {}; `archive list` shows the others",
            restored.timeline
        );
    }
    warn_of_later_writes(timelines, point, &restored);
    Ok(restored)
}

/// Says so if the archive ends before the point that was asked for, or is known to lack writes
/// after its end.
fn warn_of_later_writes(timelines: &[Timeline], point: Point, restored: &Restored) {
    let has_ended = |last: &&Timeline| {
        last.number == restored.timeline && end_of(last) <= restored.reached.revision
    };
    let Some(timeline) = timelines.last().filter(has_ended) else {
        return;
    };
    match point {
        Point::Newest => {}
        Point::Time(unix_ms) if unix_ms > restored.reached.unix_ms => errln!(
            "warning: timeline {} ends with {}, before the requested time; any writes in between are missing",
            timeline.number,
            restored.reached
        ),
        _ => return,
    }
    for shortfall in Shortfall::all_of(timeline, timelines) {
        errln!("warning: {shortfall}");
    }
}

pub(super) fn point_of(when: Option<When>) -> Result<Point, Failure> {
    let ms = |time: SystemTime| {
        u64::try_from(
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_millis(),
        )
        .unwrap_or(u64::MAX)
    };
    let now = SystemTime::now();
    match when {
        Some(When::Revision(revision)) => Ok(Point::Revision(revision)),
        Some(When::Ago(ago)) => Ok(Point::Time(now.checked_sub(ago).map_or(0, ms))),
        Some(When::At(time)) if ms(time) <= ms(now) + AHEAD_MS_MAX => Ok(Point::Time(ms(time))),
        Some(When::At(time)) => Err(Failure::usage(
            format!(
                "{} is in the future: it is {} now",
                time::local(ms(time)),
                time::local(ms(now))
            ),
            "check the time zone",
        )),
        _ => Ok(Point::Newest),
    }
}
