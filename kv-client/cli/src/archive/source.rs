//! Opens an archive according to the flags, and restores a point from it.
//!
//! A `Point` is a revision or time to restore.

use std::{
    io::IsTerminal,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_archive::{Archive, ArchiveError, Identities, Point, Restored, Timeline};
use kv_client::When;
use kv_process::{errln, plain::EscapeControls, time};

use super::{
    default_timeline,
    missing_writes::{MissingWrites, last_revision},
};
use crate::exit::{Exit, Failure};

/// A requested time may be this far ahead of this machine's clock. A later one probably has the
/// wrong zone.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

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
                "specify the key file from age-keygen with --identity, or in QUORATE_IDENTITY",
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

/// Shows the progress of the current step, if standard error is a terminal.
pub(crate) struct StepProgress(ProgressBar);

impl StepProgress {
    pub(crate) fn new() -> StepProgress {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes} of {total_bytes}");
        let progress_bar = match style {
            Ok(style) if std::io::stderr().is_terminal() => ProgressBar::new(0)
                .with_style(style)
                .with_finish(ProgressFinish::AndClear),
            _ => ProgressBar::hidden(),
        };
        StepProgress(progress_bar)
    }

    pub(crate) fn show(&self, step: &'static str, done_bytes: u64, total_bytes: u64) {
        self.0.set_message(step);
        self.0.set_length(total_bytes);
        self.0.set_position(done_bytes);
    }
}

impl ReadFlags {
    pub(crate) fn load_identities(&self) -> Result<Identities, Failure> {
        match self.identity.as_deref() {
            Some(path) => Ok(Identities::load(path)?),
            None => Ok(Identities::default()),
        }
    }

    pub(crate) fn open(&self, url: &str) -> Result<Archive, Failure> {
        let archive = Archive::open(url)?
            .with_extended_retries(|reason| errln!("warning: {}", EscapeControls(reason)))?;
        Ok(archive.decrypting(self.load_identities()?))
    }

    /// The archive's timelines, or only the one that `--timeline` names. Fails if there is none.
    pub(crate) async fn timelines(&self, archive: &Archive) -> Result<Vec<Timeline>, Failure> {
        let mut timelines = archive.timelines().await?;
        timelines.retain(|timeline| self.timeline.is_none_or(|number| number == timeline.number));
        if !timelines.is_empty() {
            return Ok(timelines);
        }

        let message = match self.timeline {
            Some(number) => format!("{archive} has no timeline {number}"),
            None => format!("there is no archive at {archive}"),
        };
        Err(Failure::new(
            Exit::Other,
            message,
            "use the URL from the nodes' --archive flag",
        ))
    }

    /// Restores the state at `when`, or the newest if it is `None`. Its files are written to `dir`.
    pub(crate) async fn restore(
        &self,
        archive: &Archive,
        when: Option<When>,
        dir: &Path,
    ) -> Result<Restored, Failure> {
        let point = resolve_point(when)?;
        let timelines = self.timelines(archive).await?;
        // Fails if it is unclear from which timeline the point should be restored.
        default_timeline::check_unambiguous(&timelines, point)?;
        restore_point(archive, &timelines, point, dir).await
    }
}

/// Restores the state at `point` from one of `timelines`, and prints progress and warnings.
pub(super) async fn restore_point(
    archive: &Archive,
    timelines: &[Timeline],
    point: Point,
    dir: &Path,
) -> Result<Restored, Failure> {
    let progress = StepProgress::new();
    let restored = archive
        .restore(timelines, point, dir, &|step, bytes, total| {
            progress.show(step, bytes, total)
        })
        .await?;
    drop(progress);

    for damaged_backup in &restored.skipped {
        errln!(
            "warning: {}, so an earlier full backup was used",
            EscapeControls(damaged_backup)
        );
    }
    if timelines.len() > 1 {
        errln!(
            "note: this is timeline {}; `archive list` shows the others",
            restored.timeline
        );
    }
    warn_of_missing_writes(timelines, point, &restored);

    Ok(restored)
}

/// Warns if the archive ends before the requested point, or is known to lack writes
/// after its end.
fn warn_of_missing_writes(timelines: &[Timeline], point: Point, restored: &Restored) {
    // Warn only if the restore has reached the end of the default timeline, which is the last one.
    let Some(timeline) = timelines.last() else {
        return;
    };
    if timeline.number != restored.timeline || last_revision(timeline) > restored.reached.revision {
        return;
    }

    match point {
        Point::Newest => {}
        Point::Time(unix_ms) if unix_ms > restored.reached.unix_ms => errln!(
            "warning: timeline {} ends with {}, before the requested time; any writes in between are missing",
            timeline.number,
            restored.reached
        ),
        // The archive covers the requested point, so later writes do not matter.
        _ => return,
    }

    for missing in MissingWrites::detect(timeline, timelines) {
        errln!("warning: {missing}");
    }
}

/// Converts the requested revision or time to a `Point`, using this machine's clock. `None` selects
/// the newest point.
pub(super) fn resolve_point(when: Option<When>) -> Result<Point, Failure> {
    let to_unix_ms = |time: SystemTime| {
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
        Some(When::Ago(ago)) => Ok(Point::Time(now.checked_sub(ago).map_or(0, to_unix_ms))),
        Some(When::At(time)) if to_unix_ms(time) <= to_unix_ms(now) + CLOCK_SKEW_MS_MAX => {
            Ok(Point::Time(to_unix_ms(time)))
        }
        Some(When::At(time)) => Err(Failure::usage(
            format!(
                "{} is in the future: it is {} now",
                time::local(to_unix_ms(time)),
                time::local(to_unix_ms(now))
            ),
            "check the time zone",
        )),
        _ => Ok(Point::Newest),
    }
}
