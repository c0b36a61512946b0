//! Tracks the announcements that are currently rejected, for the log and the stats page.
//!
//! The code that rejects a key or path (the *subject*) holds a [`Rejection`] guard for as long as
//! the cause persists. The log gets one warning for each cause, regardless of the number of
//! subjects.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use kv_process::plain::{EscapeControls, escape_controls};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two warnings about the same cause, which can recur if an instance keeps
/// restarting.
const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Number of warnings that are remembered to suppress repetitions.
const REMEMBERED_WARNINGS_MAX: usize = 4096;
/// Longer texts are shortened.
const TEXT_CHARS_MAX: usize = 300;
/// Number of causes in a [`RejectionSummary`].
const SUMMARY_CAUSES_MAX: usize = 100;
/// Number of keys or paths that a summary names for each cause.
const SUMMARY_SUBJECTS_MAX: usize = 5;

/// The part of an announcement that is rejected, the most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RejectedPart {
    /// The whole announcement.
    Key,
    /// The address was rejected, so the instance gets no requests.
    Address,
    /// One of its paths.
    Path,
    /// One of its fields. The rest applies.
    Field,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub(crate) struct RejectionCause {
    #[serde(rename = "ignored")]
    pub part: RejectedPart,
    /// `None` if the key names no service, or if the cause is a limit that all services share.
    pub service: Option<String>,
    pub reason: String,
}

/// The rejections of one listener.
#[derive(Debug, Default)]
pub(crate) struct Rejections(Mutex<RejectionsState>);

#[derive(Debug, Default)]
struct RejectionsState {
    /// The keys or paths that each cause concerns, and how many [`Rejection`]s are held for each.
    subjects_by_cause: BTreeMap<Arc<RejectionCause>, BTreeMap<String, usize>>,
    warned_at: HashMap<Arc<RejectionCause>, Instant>,
}

/// Keeps a rejection listed until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Rejection {
    rejections: Arc<Rejections>,
    cause: Arc<RejectionCause>,
    subject: String,
}

/// The rejections at one point in time.
#[derive(Debug, Default, serde::Serialize)]
pub(crate) struct RejectionSummary {
    /// Number of rejected keys, addresses and paths. Fields do not count.
    pub count: usize,
    pub causes: Vec<CauseSummary>,
    /// Number of further causes.
    pub causes_omitted: usize,
}

/// A cause with what it concerns.
#[derive(Debug, serde::Serialize)]
pub(crate) struct CauseSummary {
    #[serde(flatten)]
    pub cause: RejectionCause,
    /// The first keys or paths.
    pub subjects: Vec<String>,
    /// The total number of affected keys or paths.
    pub count: usize,
}

impl Rejections {
    /// Lists a key or a path as rejected, and logs the cause if it is new.
    pub(crate) fn report(
        self: &Arc<Self>,
        part: RejectedPart,
        service: Option<&str>,
        subject: impl Display,
        reason: impl Display,
    ) -> Rejection {
        let subject = escape_and_shorten(subject);
        let cause = Arc::new(RejectionCause {
            part,
            service: service.map(escape_and_shorten),
            reason: escape_and_shorten(reason),
        });

        let mut state = self.0.lock();
        // Reuse the `Arc` of a cause that is already listed.
        let existing = state
            .subjects_by_cause
            .get_key_value(&cause)
            .map(|(existing, _)| Arc::clone(existing));
        let should_warn = existing.is_none() && state.try_record_warning(&cause);
        let cause = existing.unwrap_or(cause);
        let subjects = state
            .subjects_by_cause
            .entry(Arc::clone(&cause))
            .or_default();
        *subjects.entry(subject.clone()).or_default() += 1;
        drop(state);

        if should_warn {
            log_rejection(&cause, &subject);
        }
        Rejection {
            rejections: Arc::clone(self),
            cause,
            subject,
        }
    }

    #[must_use]
    pub(crate) fn summary(&self) -> RejectionSummary {
        let subjects_by_cause = &self.0.lock().subjects_by_cause;
        let causes = subjects_by_cause
            .iter()
            .take(SUMMARY_CAUSES_MAX)
            .map(|(cause, subjects)| CauseSummary {
                cause: RejectionCause::clone(cause),
                subjects: subjects
                    .keys()
                    .take(SUMMARY_SUBJECTS_MAX)
                    .cloned()
                    .collect(),
                count: subjects.len(),
            });
        let non_field_causes = subjects_by_cause
            .iter()
            .filter(|(cause, _)| cause.part != RejectedPart::Field);

        RejectionSummary {
            count: non_field_causes.map(|(_, subjects)| subjects.len()).sum(),
            causes: causes.collect(),
            causes_omitted: subjects_by_cause.len().saturating_sub(SUMMARY_CAUSES_MAX),
        }
    }
}

impl RejectionsState {
    /// Records a warning about a cause. Returns false if there has been a recent one.
    fn try_record_warning(&mut self, cause: &Arc<RejectionCause>) -> bool {
        if self
            .warned_at
            .get(cause)
            .is_some_and(|warned_at| warned_at.elapsed() < WARNING_INTERVAL)
        {
            return false;
        }

        if self.warned_at.len() >= REMEMBERED_WARNINGS_MAX {
            self.warned_at.clear();
        }
        self.warned_at.insert(Arc::clone(cause), Instant::now());
        true
    }
}

impl Drop for Rejection {
    fn drop(&mut self) {
        let subjects_by_cause = &mut self.rejections.0.lock().subjects_by_cause;
        let Some(subjects) = subjects_by_cause.get_mut(&self.cause) else {
            return;
        };

        match subjects.get_mut(&self.subject) {
            Some(guard_count) if *guard_count > 1 => *guard_count -= 1,
            _ => drop(subjects.remove(&self.subject)),
        }
        if subjects.is_empty() {
            subjects_by_cause.remove(&self.cause);
        }
    }
}

fn log_rejection(cause: &RejectionCause, subject: &str) {
    let service = cause.service.as_deref();
    let reason = EscapeControls(&cause.reason);
    match cause.part {
        RejectedPart::Key => tracing::warn!(service, key = subject, "key ignored: {reason}"),
        RejectedPart::Address => {
            tracing::warn!(service, key = subject, "backend ignored: {reason}")
        }
        RejectedPart::Path => tracing::warn!(service, path = subject, "route ignored: {reason}"),
        RejectedPart::Field => tracing::warn!(service, key = subject, "{reason}"),
    }
}

/// Escapes control characters, and cuts out the middle of a long text. The end is kept, because
/// errors quote the input first and give the reason last.
fn escape_and_shorten(text: impl Display) -> String {
    let text = escape_controls(text);
    if text.chars().nth(TEXT_CHARS_MAX).is_none() {
        return text;
    }

    let half = TEXT_CHARS_MAX / 2;
    let head: String = text.chars().take(half).collect();
    let tail_start = text
        .char_indices()
        .nth_back(half)
        .map_or(0, |(offset, _)| offset);
    format!("{head}…{}", &text[tail_start..])
}

#[cfg(test)]
impl Rejections {
    /// One line for each cause.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.summary()
            .causes
            .into_iter()
            .map(|entry| format!("{}: {}", entry.subjects.join(" "), entry.cause.reason))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_listed_until_its_last_guard_is_dropped() {
        let rejections = Arc::new(Rejections::default());
        let report = |key| rejections.report(RejectedPart::Key, Some("web"), key, "wrong");
        let a = report("a");
        let duplicate = report("a");
        let b = report("b");

        drop(a);
        assert_eq!(rejections.lines(), ["a b: wrong"]);

        drop(duplicate);
        assert_eq!(rejections.lines(), ["b: wrong"]);

        drop(b);
        assert!(rejections.lines().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn recurring_cause_is_logged_once_per_interval() {
        let rejections = Arc::new(Rejections::default());
        let cause = Arc::clone(
            &rejections
                .report(RejectedPart::Key, None, "a", "wrong")
                .cause,
        );
        assert!(!rejections.0.lock().try_record_warning(&cause));

        tokio::time::advance(WARNING_INTERVAL).await;
        assert!(rejections.0.lock().try_record_warning(&cause));
    }

    #[test]
    fn summary_limits_causes_subjects_and_text_length() {
        let rejections = Arc::new(Rejections::default());
        let padding = "é".repeat(200);
        let _guards: Vec<_> = (0..1500usize)
            .map(|index| {
                let reason = format!("{} {padding}\n{padding} is wrong", index % 150);
                rejections.report(RejectedPart::Path, None, index, reason)
            })
            .collect();

        let summary = rejections.summary();
        assert_eq!(
            (summary.count, summary.causes.len(), summary.causes_omitted),
            (1500, 100, 50)
        );

        let first = &summary.causes[0];
        assert_eq!((first.subjects.len(), first.count), (5, 10));
        let reason = &first.cause.reason;
        assert!(
            reason.chars().count() < 310 && reason.ends_with("é is wrong"),
            "{reason}"
        );
    }
}
