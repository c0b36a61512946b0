//! Shows what a job would change, gets the user's consent, and runs it: in one revision if that is
//! enough.

use std::io::IsTerminal;

use kv_client::{Error, Rewrite};
use kv_process::{errln, words::count};
use kv_proto::internals::{ErrorCode, messages::TOO_MANY_CHANGES};
use kv_proto::rewrite::Report;

use super::{
    args::Consent,
    job::{Job, Later},
    parts,
    show::{self, Total},
};
use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::{Exit, Failure, rejection_code},
    global::WriteOut,
    output::print,
    pasteable::Pasteable,
    text::size,
    undo_hint::undo_all_parts,
};

/// How release 0.1.2 rejects an import that restores leases.
const NO_RESTORE: &str = "unknown query parameter \"restore\"";

/// What a job would change, and the request for it, if one revision is enough.
struct Preview {
    total: Total,
    whole: Option<Rewrite>,
}

impl Session {
    pub(super) async fn with_consent(&self, mut job: Job, consent: Consent) -> CommandResult {
        let is_asked = !consent.yes || consent.dry_run;
        let may_ask = !consent.yes && !consent.dry_run && std::io::stdin().is_terminal();
        let preview = loop {
            match (
                self.preview_or_write(&job, consent, is_asked).await,
                &mut job,
            ) {
                (
                    Err(failure),
                    Job::Undo {
                        later: later @ Later::Refuse,
                        ..
                    },
                ) if may_ask && failure.error_code() == Some(ErrorCode::ChangedSinceUndone) => {
                    let why = failure.message.trim_start_matches("rejected: ");
                    errln!(
                        "note: {why}. This preview keeps such changes, like --keep-later; --force would overwrite them"
                    );
                    *later = Later::Keep;
                }
                // Release 0.1.2 cannot restore leases.
                (
                    Err(failure),
                    Job::Import {
                        spool,
                        is_restore: is_restore @ true,
                        ..
                    },
                ) if failure.message.contains(NO_RESTORE) => {
                    show::warn_of_leased(spool.remove_leased());
                    *is_restore = false;
                }
                (preview, _) => break preview?,
            }
        };
        let total = self.complete(&job, preview, consent).await?;
        verdict(&job, &total, consent, &self.command_formatter())
    }

    /// Without a question, what fits into one revision needs no preview, and is written at once.
    async fn preview_or_write(
        &self,
        job: &Job,
        consent: Consent,
        is_asked: bool,
    ) -> Result<Preview, Failure> {
        if let Some(whole) = job.whole(consent.in_parts)? {
            let answer = if is_asked {
                self.client.preview(&whole).await
            } else {
                self.client.rewrite(&whole, None).await
            };
            if let Some(report) = unless_too_large(answer)? {
                return Ok(Preview {
                    total: report.into(),
                    whole: Some(whole),
                });
            }
        }
        Ok(Preview {
            total: parts::preview(&self.client, job).await?,
            whole: None,
        })
    }

    async fn complete(
        &self,
        job: &Job,
        Preview { total, whole }: Preview,
        consent: Consent,
    ) -> Result<Total, Failure> {
        let is_over = total.report.applied || total.report.changed() == 0;
        let needs_consent = whole.is_none()
            && !consent.in_parts
            && !matches!(
                job,
                Job::Undo {
                    all_parts: true,
                    ..
                }
            );
        if whole.is_none() && !is_over {
            parts::check_space(&self.client, &self.endpoints, total.report.bytes).await?;
        }
        if is_over || consent.dry_run {
            self.show_total(&total, true)?;
            if needs_consent && !is_over {
                errln!("note: that is {TOO_MANY_CHANGES}; --in-parts uses several");
            }
            return Ok(total);
        }
        if !consent.yes {
            ask(&total, whole.is_none())?;
        } else if needs_consent {
            let what = format!(
                "{TOO_MANY_CHANGES}: {} with {}",
                count(total.report.changed(), "key"),
                size(total.report.bytes as u64)
            );
            return Err(Failure::new(
                Exit::Other,
                what,
                "nothing was changed; --in-parts uses several revisions, so readers may see a partial result",
            ));
        }
        let written = match whole {
            Some(whole) => self
                .client
                .rewrite(&whole, Some(total.report.revision))
                .await?
                .into(),
            None => parts::write(self, job, &total, !consent.yes).await?,
        };
        self.show_total(&written, consent.yes)?;
        Ok(written)
    }

    pub(super) fn show_total(&self, total: &Total, with_changes: bool) -> Result<(), Failure> {
        print(match self.write_out {
            Some(WriteOut::Json) => format!("{}\n", serde_json::json!(total)),
            _ if with_changes => show::changes(&total.report) + &show::summary(total),
            _ => show::summary(total),
        })
    }
}

fn unless_too_large(answer: Result<Report, Error>) -> Result<Option<Report>, Error> {
    match answer {
        Err(error) if rejection_code(&error) == Some(ErrorCode::TooManyChanges) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Says what is left of the mistake. Success must mean that it is gone.
fn verdict(job: &Job, total: &Total, consent: Consent, pasteable: &Pasteable) -> CommandResult {
    let report = &total.report;
    if let (Job::Undo { revision, .. }, true) = (job, report.leaves_other_parts) {
        errln!("note: revision {revision} is one of several parts; --all-parts undoes all of them");
    }
    if total.unanswered > 0 {
        errln!(
            "note: the response to {} was lost, so the numbers may be too low",
            count(total.unanswered, "part")
        );
    }
    if let Some(written) = total.revisions.as_ref().filter(|written| written.count > 1) {
        errln!("to undo this: {}", undo_all_parts(pasteable, written.first));
    }
    if report.found_no_keys {
        match job {
            Job::Revert { keys, .. }
            | Job::Import {
                pruned: Some(keys), ..
            } if keys.is_glob => {
                return Err(Failure::new(
                    Exit::Other,
                    "no key matches, then or now",
                    "check the pattern: only * is special, and --prefix allows any suffix",
                ));
            }
            Job::Revert { .. }
            | Job::Import {
                is_restore: true, ..
            } => {
                errln!("note: no key matches, then or now")
            }
            _ => {}
        }
    }
    // After an interruption, an earlier run may have done the rest.
    let is_fruitless = report.changed() == 0 && !consent.in_parts;
    if is_fruitless && report.kept > 0 {
        return Err(Failure::new(
            Exit::Other,
            "nothing was undone: the keys have changed since",
            "--force overwrites the later changes",
        ));
    }
    if is_fruitless && report.left_out > 0 {
        return Err(Failure::new(
            Exit::Other,
            format!(
                "nothing was restored: the lease of {} has ended",
                count(report.left_out, "key")
            ),
            "the program that held the lease must write its keys again; `history KEY --diff` shows their values",
        ));
    }
    Ok(Exit::Ok)
}

/// Shows a preview, and fails unless the user agrees. Standard output is reserved for the result.
fn ask(preview: &Total, is_in_parts: bool) -> Result<(), Failure> {
    errln!(
        "{}{}",
        show::changes(&preview.report),
        show::summary(preview).trim_end()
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
