//! Shows what a job would change, gets the user's consent, and runs it: in one revision if that is
//! enough.
//!
//! A job is what the API calls a rewrite.

use std::io::IsTerminal;

use kv_client::{Error, Rewrite};
use kv_core::KeySelector;
use kv_process::{errln, words::count};
use kv_proto::internals::{ErrorCode, messages::TOO_MANY_CHANGES};
use kv_proto::rewrite::Report;

use super::{
    args::ConsentFlags,
    job::{ConflictPolicy, RewriteJob},
    parts,
    report::{self, JobReport},
};
use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::{Exit, Failure, rejection_code},
    global::WriteOut,
    hint_command::HintCommandBuilder,
    output::print,
    text::format_size,
    undo_hint::undo_all_parts_command,
};

/// How release 0.1.2 rejects an import that restores leases.
const RESTORE_UNSUPPORTED_MESSAGE: &str = "unknown query parameter \"restore\"";

/// What a job would change, or has changed if it needed no preview.
struct Preview {
    /// The changes of all parts together.
    total: JobReport,
    /// The request for the whole job. `None` if the job must be written in parts.
    single_request: Option<Rewrite>,
}

impl Session {
    pub(super) async fn run_with_consent(
        &self,
        mut job: RewriteJob,
        consent: ConsentFlags,
    ) -> CommandResult {
        let needs_preview = !consent.yes || consent.dry_run;
        let can_prompt = !consent.yes && !consent.dry_run && std::io::stdin().is_terminal();

        let preview = loop {
            // After either of the two failures below, the job is adjusted and tried again.
            let result = self.preview_or_write(&job, consent, needs_preview).await;
            match (result, &mut job) {
                // Keys have changed since the revision to undo. The user will be asked for
                // confirmation anyway, so offer an undo that keeps those changes.
                (
                    Err(failure),
                    RewriteJob::Undo {
                        conflict_policy: conflict_policy @ ConflictPolicy::Reject,
                        ..
                    },
                ) if can_prompt
                    && failure.error_code() == Some(ErrorCode::ChangedSinceRevisionToUndo) =>
                {
                    let reason = failure.message.trim_start_matches("rejected: ");
                    errln!(
                        "note: {reason}. This preview keeps such changes, like --keep-later; --force would overwrite them"
                    );
                    *conflict_policy = ConflictPolicy::Keep;
                }
                // Release 0.1.2 cannot restore leases, so import only the keys without one.
                (
                    Err(failure),
                    RewriteJob::Import {
                        spool,
                        restores_leases: restores_leases @ true,
                        ..
                    },
                ) if failure.message.contains(RESTORE_UNSUPPORTED_MESSAGE) => {
                    report::warn_of_leased_keys(spool.remove_leased());
                    *restores_leases = false;
                }
                (preview, _) => break preview?,
            }
        };

        let total = self.confirm_and_apply(&job, preview, consent).await?;
        check_job_result(&job, &total, consent, &self.hint_builder())
    }

    /// Unless `needs_preview` is set, a job that fits into one revision is written at once.
    async fn preview_or_write(
        &self,
        job: &RewriteJob,
        consent: ConsentFlags,
        needs_preview: bool,
    ) -> Result<Preview, Failure> {
        if let Some(single_request) = job.single_request(consent.in_parts)? {
            let result = if needs_preview {
                self.client.preview(&single_request).await
            } else {
                let previewed_revision = None;
                self.client
                    .rewrite(&single_request, previewed_revision)
                    .await
            };
            if let Some(report) = none_if_too_large(result)? {
                return Ok(Preview {
                    total: report.into(),
                    single_request: Some(single_request),
                });
            }
        }

        Ok(Preview {
            total: parts::preview(&self.client, job).await?,
            single_request: None,
        })
    }

    async fn confirm_and_apply(
        &self,
        job: &RewriteJob,
        Preview {
            total,
            single_request,
        }: Preview,
        consent: ConsentFlags,
    ) -> Result<JobReport, Failure> {
        // With `--yes`, `preview_or_write` may already have written the job.
        let is_finished = total.report.applied || total.report.changed() == 0;
        // With `--all-parts`, the user has already agreed to several revisions.
        let needs_in_parts_flag = single_request.is_none()
            && !consent.in_parts
            && !matches!(
                job,
                RewriteJob::Undo {
                    all_parts: true,
                    ..
                }
            );

        if single_request.is_none() && !is_finished {
            parts::check_space(&self.client, &self.endpoints, total.report.bytes).await?;
        }

        if is_finished || consent.dry_run {
            let with_changes = true;
            self.print_job_report(&total, with_changes)?;
            if needs_in_parts_flag && !is_finished {
                errln!("note: that is {TOO_MANY_CHANGES}; --in-parts uses several");
            }
            return Ok(total);
        }

        if !consent.yes {
            let is_in_parts = single_request.is_none();
            confirm_preview(&total, is_in_parts)?;
        } else if needs_in_parts_flag {
            let message = format!(
                "{TOO_MANY_CHANGES}: {} with {}",
                count(total.report.changed(), "key"),
                format_size(total.report.bytes as u64)
            );
            return Err(Failure::new(
                Exit::Other,
                message,
                "nothing was changed; --in-parts uses several revisions, so readers may see a partial result",
            ));
        }

        let is_preview_confirmed = !consent.yes;
        // Given this revision, the server rejects the job if one of its keys has changed since.
        let previewed_revision = Some(total.report.revision);
        let written = match single_request {
            Some(single_request) => self
                .client
                .rewrite(&single_request, previewed_revision)
                .await?
                .into(),
            None => parts::write(self, job, &total, is_preview_confirmed).await?,
        };
        // A user who has confirmed the preview has already seen the keys.
        let with_changes = !is_preview_confirmed;
        self.print_job_report(&written, with_changes)?;
        Ok(written)
    }

    /// Prints the summary and, if `with_changes` is set, the keys before it. JSON always has both.
    pub(super) fn print_job_report(
        &self,
        total: &JobReport,
        with_changes: bool,
    ) -> Result<(), Failure> {
        print(match self.write_out {
            Some(WriteOut::Json) => format!("{}\n", serde_json::json!(total)),
            _ if with_changes => {
                report::format_changes(&total.report) + &report::format_summary(total)
            }
            _ => report::format_summary(total),
        })
    }
}

fn none_if_too_large(result: Result<Report, Error>) -> Result<Option<Report>, Error> {
    match result {
        Err(error) if rejection_code(&error) == Some(ErrorCode::TooManyChanges) => Ok(None),
        result => result.map(Some),
    }
}

/// Prints notes about the result, and fails if the job has restored nothing although it should
/// have.
fn check_job_result(
    job: &RewriteJob,
    total: &JobReport,
    consent: ConsentFlags,
    hint_builder: &HintCommandBuilder,
) -> CommandResult {
    let report = &total.report;
    if let RewriteJob::Undo { revision, .. } = job
        && report.leaves_other_parts
    {
        errln!("note: revision {revision} is one of several parts; --all-parts undoes all of them");
    }
    if total.parts_with_lost_response > 0 {
        errln!(
            "note: the response to {} was lost, so the numbers may be too low",
            count(total.parts_with_lost_response, "part")
        );
    }
    if let Some(written) = total.revisions.as_ref().filter(|written| written.count > 1) {
        errln!(
            "to undo this: {}",
            undo_all_parts_command(hint_builder, written.first)
        );
    }

    // A pattern that matches nothing is an error. A key or prefix only gets a note, because an
    // earlier run may have deleted its keys. The imports that match below come from
    // `revert --from`.
    if report.found_no_keys {
        match job {
            RewriteJob::Revert { keys, .. }
            | RewriteJob::Import {
                prune_selector: Some(keys),
                ..
            } if looks_like_pattern(keys) => {
                return Err(Failure::new(
                    Exit::Other,
                    "no key matches, then or now",
                    "check the key: --prefix allows any suffix, and with --glob, * stands for any bytes",
                ));
            }
            RewriteJob::Revert { .. }
            | RewriteJob::Import {
                restores_leases: true,
                ..
            } => {
                errln!("note: no key matches, then or now")
            }
            _ => {}
        }
    }

    // With `--in-parts`, changing nothing is not an error: an earlier run that was interrupted may
    // already have made all possible changes.
    let has_no_effect = report.changed() == 0 && !consent.in_parts;
    let keys_changed_since = report.kept;
    if has_no_effect && keys_changed_since > 0 {
        return Err(Failure::new(
            Exit::Other,
            "nothing was undone: the keys have changed since",
            "--force overwrites the later changes",
        ));
    }
    let keys_with_ended_lease = report.left_out;
    if has_no_effect && keys_with_ended_lease > 0 {
        return Err(Failure::new(
            Exit::Other,
            format!(
                "nothing was restored: the lease of {} has ended",
                count(keys_with_ended_lease, "key")
            ),
            "the program that held the lease must write its keys again; `history KEY --diff` shows their values",
        ));
    }

    Ok(Exit::Ok)
}

/// Whether the keys are a pattern, or a text for which `--glob` or `--prefix` was evidently meant.
fn looks_like_pattern(keys: &KeySelector) -> bool {
    keys.is_glob || keys.text.contains(&b'*') || (!keys.is_prefix && keys.text.ends_with(b"/"))
}

/// Shows a preview, and fails unless the user agrees. Standard output is reserved for the result.
fn confirm_preview(preview: &JobReport, is_in_parts: bool) -> Result<(), Failure> {
    errln!(
        "{}{}",
        report::format_changes(&preview.report),
        report::format_summary(preview).trim_end()
    );

    if !is_in_parts {
        return confirm(
            "Apply? [y/N] ",
            "nothing was changed; pass --yes, or --dry-run",
        );
    }

    errln!("This takes several revisions. Until the last one, readers see a partial result.");
    confirm(
        "Apply in parts? [y/N] ",
        "nothing was changed; pass --yes --in-parts, or --dry-run",
    )
}
