//! Runs a job that is too large for one revision, a part at a time.
//!
//! A part writes only the keys that still differ. So it can be sent again after any failure, to any
//! node, and running the command again continues the job.
//!
//! A job is a rewrite. Its preview is a dry run.

use std::{io::IsTerminal, time::Duration};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_client::{Client, Code, Error, Rewrite};
use kv_process::{errln, plain::EscapeControls, words::count};
use kv_proto::internals::ErrorCode;
use kv_proto::rewrite::Report;
use tokio::time::{Instant, sleep, timeout};

use super::{job::RewriteJob, report::JobReport};
use crate::{
    commands::Session,
    exit::{Exit, Failure, rejection_code},
    interrupts::Interrupts,
    text::format_size,
    undo_hint::undo_all_parts_command,
};

/// The size of a part. Other writes wait behind it.
const PART_BYTES: usize = 128 << 10;
/// The size of a part in a preview, which blocks no writes.
const PREVIEW_PART_BYTES: usize = 1 << 20;
/// The longest pause after a part. The pause lasts as long as the part has taken, which leaves the
/// cluster to other clients half of the time.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a part is retried while the cluster does not answer.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// What all parts together would change. This finds missing permissions and conflicts before
/// anything is written.
pub(super) async fn preview(client: &Client, job: &RewriteJob) -> Result<JobReport, Failure> {
    // An import also sends its data for a preview. With larger parts, the preview could time out on
    // a network that is fast enough for the import itself.
    let part_bytes = if matches!(job, RewriteJob::Import { .. }) {
        PART_BYTES
    } else {
        PREVIEW_PART_BYTES
    };
    let key_count = 0; // Unknown, and a spinner does not need it.
    let progress = key_progress_bar("{spinner} comparing: {human_pos} keys differ", key_count);

    let mut total = JobReport::default();
    let mut next_key = Some(Bytes::new());
    while let Some(start_key) = next_key {
        // The base revision only labels written parts in the history, so any will do for a preview.
        let base_revision = 1;
        let part = job.part_request(base_revision, &start_key, part_bytes)?;
        let listed_keys_max = total.remaining_list_capacity();
        let request = part
            .request
            .with_parameter("keys", listed_keys_max.to_string());
        let retried = retry_during_outage(&progress, async || client.preview(&request).await).await;
        let report = retried.result?;

        next_key = next_start_key(&report, part.end_key);
        total.add(report);
        progress.set_position(total.report.changed() as u64);
    }
    Ok(total)
}

/// The key at which the next part begins: where the node has stopped, or else where the data of
/// the request has ended. `None` after the last part.
fn next_start_key(report: &Report, request_end_key: Option<Bytes>) -> Option<Bytes> {
    report.next.clone().map(|key| key.0).or(request_end_key)
}

/// Fails unless `bytes` fit into the quota. Beyond it, the cluster would refuse the writes of all
/// clients, with the job half done.
pub(super) async fn check_space(
    client: &Client,
    endpoints: &[String],
    bytes: usize,
) -> Result<(), Failure> {
    let requests = endpoints
        .iter()
        .map(|endpoint| Box::pin(client.status(endpoint)));
    let (status, _) = futures::future::select_ok(requests).await?;

    let free_bytes = status
        .db_size_quota
        .saturating_sub(status.db_size_in_use)
        .max(0)
        .unsigned_abs();
    // A quota of 0 means that the server reports none.
    if status.db_size_quota == 0 || bytes as u64 <= free_bytes {
        return Ok(());
    }

    Err(Failure::new(
        Exit::Other,
        format!(
            "this would write {}, but only {} of the quota are free",
            format_size(bytes as u64),
            format_size(free_bytes)
        ),
        "nothing was changed. Raise --quota-backend-bytes on all members, which keeps all data. Deleted values count until a compaction, which permanently discards the history of all keys: save a backup before you compact, and then use `revert --from FILE --to REVISION`",
    ))
}

/// Writes all parts. With `is_preview_confirmed`, it stops rather than overwrite a key that has
/// changed since the preview.
pub(super) async fn write(
    session: &Session,
    job: &RewriteJob,
    preview: &JobReport,
    is_preview_confirmed: bool,
) -> Result<JobReport, Failure> {
    let base_revision = preview.report.revision;
    let progress = key_progress_bar(
        "{wide_bar} {human_pos} of {human_len} keys, {eta} left",
        preview.report.changed(),
    );
    let mut interrupts = Interrupts::listen()?;

    let mut total = JobReport::default();
    let mut next_key = Some(Bytes::new());
    while let Some(start_key) = next_key {
        let part = job
            .part_request(base_revision, &start_key, PART_BYTES)
            .map_err(|failure| partial_failure(session, failure, &total, PartOutcome::Known))?;
        // The report of a part need not list keys, because the preview has them.
        let request = part.request.with_parameter("keys", "0");
        let sent_at = Instant::now();
        let report = send_part(
            session,
            &request,
            is_preview_confirmed.then_some(base_revision),
            &progress,
            &mut interrupts,
            &mut total,
        )
        .await?;

        next_key = next_start_key(&report, part.end_key);
        let pause = if report.applied {
            sent_at.elapsed().min(PAUSE_MAX)
        } else {
            Duration::ZERO
        };
        total.add(report);
        progress.set_position(total.report.changed() as u64);

        // Pause before the next part. The timeout gives `Ok` only if a signal arrives meanwhile.
        if next_key.is_some() && timeout(pause, interrupts.next()).await.is_ok() {
            return Err(partial_failure(
                session,
                interruption_failure(),
                &total,
                PartOutcome::Known,
            ));
        }
    }

    total.report.changes.clone_from(&preview.report.changes);
    Ok(total)
}

/// Sends one part until it is answered. After a signal, it waits a moment for the answer, so that
/// the user learns how far the job has got.
async fn send_part(
    session: &Session,
    request: &Rewrite,
    previewed_revision: Option<i64>,
    progress: &ProgressBar,
    interrupts: &mut Interrupts,
    total: &mut JobReport,
) -> Result<Report, Failure> {
    let mut sending = Box::pin(retry_during_outage(progress, async || {
        session.client.rewrite(request, previewed_revision).await
    }));
    let (result, is_interrupted) = tokio::select! {
        result = &mut sending => (Some(result), false),
        () = interrupts.next() => (timeout(PAUSE_MAX, sending).await.ok(), true),
    };

    // There is no result if the answer has not arrived in time after a signal.
    let Some(RetryOutcome {
        result,
        had_unknown_outcome,
    }) = result
    else {
        return Err(partial_failure(
            session,
            interruption_failure(),
            total,
            PartOutcome::Unknown,
        ));
    };
    if had_unknown_outcome && result.is_ok() {
        total.parts_with_lost_response += 1;
    }

    match result {
        Ok(report) if is_interrupted => {
            total.add(report);
            Err(partial_failure(
                session,
                interruption_failure(),
                total,
                PartOutcome::Known,
            ))
        }
        Ok(report) => Ok(report),
        Err(error) => {
            let outcome = if had_unknown_outcome {
                PartOutcome::Unknown
            } else {
                PartOutcome::Known
            };
            Err(partial_failure(session, error.into(), total, outcome))
        }
    }
}

struct RetryOutcome {
    /// The result of the last attempt.
    result: Result<Report, Error>,
    /// Whether the outcome of any attempt was unknown.
    had_unknown_outcome: bool,
}

/// Repeats a call during an outage, such as an election.
async fn retry_during_outage(
    progress: &ProgressBar,
    call: impl AsyncFn() -> Result<Report, Error>,
) -> RetryOutcome {
    let deadline = Instant::now() + OUTAGE_MAX;
    let mut had_unknown_outcome = false;
    let mut has_warned = false;

    loop {
        let error = match call().await {
            Ok(report) => {
                return RetryOutcome {
                    result: Ok(report),
                    had_unknown_outcome,
                };
            }
            Err(error) => error,
        };

        had_unknown_outcome |= matches!(error, Error::OutcomeUnknown { .. });
        if !is_transient(&error) || Instant::now() >= deadline {
            return RetryOutcome {
                result: Err(error),
                had_unknown_outcome,
            };
        }

        if !has_warned {
            has_warned = true;
            progress.suspend(|| {
                errln!(
                    "warning: {}; trying again for up to {} s",
                    EscapeControls(&error),
                    OUTAGE_MAX.as_secs()
                )
            });
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn is_transient(error: &Error) -> bool {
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

fn interruption_failure() -> Failure {
    Failure::new(Exit::Other, "interrupted", "")
}

/// Whether the client knows if a part was written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartOutcome {
    Known,
    Unknown,
}

/// The failure of a job that may be half done. The usual exit codes and hints would say that
/// nothing was changed.
fn partial_failure(
    session: &Session,
    cause: Failure,
    total: &JobReport,
    last_part: PartOutcome,
) -> Failure {
    let is_unknown = last_part == PartOutcome::Unknown;
    let may_have_unreported_writes = is_unknown || total.parts_with_lost_response > 0;
    let progress_note = match (&total.revisions, may_have_unreported_writes) {
        // Nothing was written, so the cause is accurate as it is. Only an interruption has no hint.
        (None, false) if !cause.hint.is_empty() => return cause,
        (None, false) => "nothing was changed".to_owned(),
        (None, true) => "the first part may have been written".to_owned(),
        (Some(written), _) => format!(
            "at least {} changed, up to revision {}",
            count(total.report.changed(), "key"),
            written.last
        ),
    };

    // Keep the advice about a rejection, but not its claim that nothing was changed.
    let cause_hint = match cause.hint.strip_prefix("nothing was changed; ") {
        Some(remedy) if cause.exit == Exit::Other => format!("{remedy}. "),
        _ if cause.message.contains("rejected") => format!("{}. ", cause.hint),
        _ => String::new(),
    };
    let undo_hint = total.revisions.as_ref().map(|written| {
        format!(
            ". To undo the parts already written: {}",
            undo_all_parts_command(&session.hint_builder(), written.first)
        )
    });

    Failure::new(
        if is_unknown {
            Exit::OutcomeUnknown
        } else {
            Exit::Other
        },
        format!("stopped halfway, {progress_note}: {}", cause.message),
        format!(
            "{cause_hint}To continue, run the command again with --in-parts, and the same revision or fixed time{}",
            undo_hint.unwrap_or_default()
        ),
    )
}

/// A progress bar that is hidden unless standard error is a terminal.
pub(crate) fn key_progress_bar(template: &str, key_count: usize) -> ProgressBar {
    match ProgressStyle::with_template(template) {
        Ok(style) if std::io::stderr().is_terminal() => ProgressBar::new(key_count as u64)
            .with_style(style)
            .with_finish(ProgressFinish::AndClear),
        _ => ProgressBar::hidden(),
    }
}
