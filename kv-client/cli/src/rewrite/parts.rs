//! Runs a job that is too large for one revision, a part at a time.
//!
//! A part writes only the keys that still differ. So it can be sent again after any failure, to any
//! node, and running the command again continues the job.

use std::{io::IsTerminal, time::Duration};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_client::{Client, Code, Error, Rewrite};
use kv_process::{errln, plain::Plain, words::count};
use kv_proto::internals::ErrorCode;
use kv_proto::rewrite::Report;
use tokio::time::{Instant, sleep, timeout};

use super::{job::Job, show::Total};
use crate::{
    commands::Session,
    exit::{Exit, Failure, rejection_code},
    interrupts::Interrupts,
    text::size,
    undo_hint::undo_all_parts,
};

/// The size of a part. Other writes wait behind it.
const PART_BYTES: usize = 128 << 10;
/// The size of a part in a preview, which blocks no writes.
const PREVIEW_BYTES: usize = 1 << 20;
/// The longest pause after a part. It is as long as the part has taken, so that others have the
/// cluster half of the time.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a part is repeated while the cluster does not answer, and the pause in between.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// What all parts together would change. This finds missing permissions and conflicts before
/// anything is written.
pub(super) async fn preview(client: &Client, job: &Job) -> Result<Total, Failure> {
    // A link that is fast enough for the parts of an import must do for its preview, too.
    let bytes = if matches!(job, Job::Import { .. }) {
        PART_BYTES
    } else {
        PREVIEW_BYTES
    };
    let progress = progress("{spinner} comparing: {human_pos} keys differ", 0);
    let mut total = Total::default();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        // A preview leaves no mark, so any revision will do.
        let part = job.part(1, &from, bytes)?;
        let request = part
            .request
            .with_parameter("keys", total.unlisted_room().to_string());
        let (report, _) = patiently(&progress, async || client.preview(&request).await)
            .await
            .map_err(|(error, _)| error)?;
        next = report.next.clone().map(|next| next.0).or(part.end);
        total.add(report);
        progress.set_position(total.report.changed() as u64);
    }
    Ok(total)
}

/// Beyond its quota, the cluster would refuse the writes of all clients, with the job half done.
pub(super) async fn check_space(
    client: &Client,
    endpoints: &[String],
    bytes: usize,
) -> Result<(), Failure> {
    let asked = endpoints
        .iter()
        .map(|endpoint| Box::pin(client.status(endpoint)));
    let (status, _) = futures::future::select_ok(asked).await?;
    let free = status
        .db_size_quota
        .saturating_sub(status.db_size_in_use)
        .max(0)
        .unsigned_abs();
    if status.db_size_quota == 0 || bytes as u64 <= free {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Other,
        format!(
            "this would write {}, but only {} of the quota are free",
            size(bytes as u64),
            size(free)
        ),
        "nothing was changed. Deleted values count until they are compacted: raise --quota-backend-bytes, or save a backup, compact, and use `revert --from FILE --to REVISION`",
    ))
}

/// Writes all parts. With `is_previewed`, it stops rather than overwrite what was written after the
/// preview.
pub(super) async fn write(
    session: &Session,
    job: &Job,
    preview: &Total,
    is_previewed: bool,
) -> Result<Total, Failure> {
    let began = preview.report.revision;
    let progress = progress(
        "{wide_bar} {human_pos} of {human_len} keys, {eta} left",
        preview.report.changed(),
    );
    let mut interrupts = Interrupts::listen()?;
    let mut total = Total::default();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let part = job
            .part(began, &from, PART_BYTES)
            .map_err(|failure| stopped(session, failure, &total, false))?;
        let request = part.request.with_parameter("keys", "0");
        let sent = Instant::now();
        let report = send(
            session,
            &request,
            is_previewed.then_some(began),
            (&progress, &mut interrupts),
            &mut total,
        )
        .await?;
        next = report.next.clone().map(|next| next.0).or(part.end);
        let pause = if report.applied {
            sent.elapsed().min(PAUSE_MAX)
        } else {
            Duration::ZERO
        };
        total.add(report);
        progress.set_position(total.report.changed() as u64);
        if next.is_some() && timeout(pause, interrupts.next()).await.is_ok() {
            return Err(stopped(session, interrupted(), &total, false));
        }
    }
    total.report.changes.clone_from(&preview.report.changes);
    Ok(total)
}

/// Sends one part until it is answered. After a signal, it waits a moment for the answer, so that
/// the user learns how far the job has got.
async fn send(
    session: &Session,
    request: &Rewrite,
    previewed: Option<i64>,
    (progress, interrupts): (&ProgressBar, &mut Interrupts),
    total: &mut Total,
) -> Result<Report, Failure> {
    let mut sending = Box::pin(patiently(progress, async || {
        session.client.rewrite(request, previewed).await
    }));
    let (answer, is_interrupted) = tokio::select! {
        answer = &mut sending => (Some(answer), false),
        () = interrupts.next() => (timeout(PAUSE_MAX, sending).await.ok(), true),
    };
    match answer {
        Some(Ok((report, _))) if is_interrupted => {
            total.add(report);
            Err(stopped(session, interrupted(), total, false))
        }
        Some(Ok((report, was_unknown))) => {
            total.unanswered += usize::from(was_unknown);
            Ok(report)
        }
        Some(Err((error, was_unknown))) => Err(stopped(session, error.into(), total, was_unknown)),
        None => Err(stopped(session, interrupted(), total, true)),
    }
}

/// Repeats a call during an outage, such as an election. Also returns whether the outcome of an
/// attempt was unknown.
async fn patiently(
    progress: &ProgressBar,
    call: impl AsyncFn() -> Result<Report, Error>,
) -> Result<(Report, bool), (Error, bool)> {
    let deadline = Instant::now() + OUTAGE_MAX;
    let mut was_unknown = false;
    let mut has_warned = false;
    loop {
        let error = match call().await {
            Ok(report) => return Ok((report, was_unknown)),
            Err(error) => error,
        };
        was_unknown |= matches!(error, Error::OutcomeUnknown { .. });
        if !will_pass(&error) || Instant::now() >= deadline {
            return Err((error, was_unknown));
        }
        if !std::mem::replace(&mut has_warned, true) {
            progress.suspend(|| {
                errln!(
                    "warning: {}; trying again for up to {} s",
                    Plain(&error),
                    OUTAGE_MAX.as_secs()
                )
            });
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn will_pass(error: &Error) -> bool {
    match error {
        Error::NoQuorum { .. } | Error::Timeout { .. } | Error::OutcomeUnknown { .. } => true,
        Error::Rejected {
            code: Code::ResourceExhausted,
            ..
        } => rejection_code(error) == Some(ErrorCode::TooManyRequests),
        Error::Rejected { code, .. } => *code == Code::Unavailable,
        _ => false,
    }
}

fn interrupted() -> Failure {
    Failure::new(Exit::Other, "interrupted", "")
}

/// The failure of a job that may be half done. The usual exit codes and hints would say that
/// nothing was changed.
fn stopped(session: &Session, cause: Failure, total: &Total, is_unknown: bool) -> Failure {
    let done = match (&total.revisions, is_unknown || total.unanswered > 0) {
        (None, false) if !cause.hint.is_empty() => return cause,
        (None, false) => "nothing was changed".to_owned(),
        (None, true) => "the first part may have been written".to_owned(),
        (Some(written), _) => format!(
            "at least {} changed, up to revision {}",
            count(total.report.changed(), "key"),
            written.last
        ),
    };
    let also = match cause.hint.strip_prefix("nothing was changed; ") {
        Some(cure) if cause.exit == Exit::Other => format!("{cure}. "),
        _ if cause.message.contains("rejected") => format!("{}. ", cause.hint),
        _ => String::new(),
    };
    let back = total.revisions.as_ref().map(|written| {
        format!(
            ". To undo the parts already written: {}",
            undo_all_parts(&session.command_formatter(), written.first)
        )
    });
    Failure::new(
        if is_unknown {
            Exit::OutcomeUnknown
        } else {
            Exit::Other
        },
        format!("stopped halfway, {done}: {}", cause.message),
        format!(
            "{also}To continue, run the command again with --in-parts, and the same revision or fixed time{}",
            back.unwrap_or_default()
        ),
    )
}

/// A bar that is shown if somebody can see it.
pub(super) fn progress(template: &str, keys: usize) -> ProgressBar {
    match ProgressStyle::with_template(template)
        .ok()
        .filter(|_| std::io::stderr().is_terminal())
    {
        Some(style) => ProgressBar::new(keys as u64)
            .with_style(style)
            .with_finish(ProgressFinish::AndClear),
        None => ProgressBar::hidden(),
    }
}
