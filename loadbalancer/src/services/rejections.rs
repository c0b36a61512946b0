//! Tracks the announcements that are currently rejected, for the log and the stats page.
//!
//! Whoever rejects something holds a [`Rejection`] for as long as that applies. The log gets one
//! warning for each cause, however many keys, paths and changes it concerns.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use kv_process::plain::{Plain, plain};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A cause that returns within this time of its warning, as with an instance that keeps restarting,
/// gets no new one.
const QUIET: Duration = Duration::from_secs(60 * 60);
/// Number of warnings that are remembered to suppress repetitions.
const WARNED_MAX: usize = 4096;
/// Longer texts are shortened.
const TEXT_CHARS_MAX: usize = 300;
/// Number of causes in a [`Summary`].
const CAUSES_SHOWN: usize = 100;
/// Number of keys or paths that a summary names for each cause.
const SUBJECTS_SHOWN: usize = 5;

/// What has no effect, the most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Part {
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
pub(crate) struct Cause {
    #[serde(rename = "ignored")]
    pub part: Part,
    /// `None` if the key names no service, or if the cause is a limit that all services share.
    pub service: Option<String>,
    pub reason: String,
}

/// The rejections of one listener.
#[derive(Debug, Default)]
pub(crate) struct Rejections(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The keys or paths that each cause concerns, and how many [`Rejection`]s are held for each.
    current: BTreeMap<Arc<Cause>, BTreeMap<String, usize>>,
    warned: HashMap<Arc<Cause>, Instant>,
}

/// Keeps a rejection listed until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Rejection {
    all: Arc<Rejections>,
    cause: Arc<Cause>,
    subject: String,
}

/// The rejections at one point in time.
#[derive(Debug, Default, serde::Serialize)]
pub(crate) struct Summary {
    /// Number of rejected keys, addresses and paths. Fields do not count.
    pub count: usize,
    pub causes: Vec<Listed>,
    /// Number of further causes.
    pub causes_omitted: usize,
}

/// A cause with what it concerns.
#[derive(Debug, serde::Serialize)]
pub(crate) struct Listed {
    #[serde(flatten)]
    pub cause: Cause,
    /// The first keys or paths.
    pub subjects: Vec<String>,
    /// The total number of affected keys or paths.
    pub count: usize,
}

impl Rejections {
    /// Lists a key or a path as rejected, and logs the cause if it is new.
    pub(crate) fn report(
        self: &Arc<Self>,
        part: Part,
        service: Option<&str>,
        subject: impl Display,
        reason: impl Display,
    ) -> Rejection {
        let subject = shortened(subject);
        let cause = Arc::new(Cause {
            part,
            service: service.map(shortened),
            reason: shortened(reason),
        });
        let mut state = self.0.lock();
        let known = state
            .current
            .get_key_value(&cause)
            .map(|(known, _)| Arc::clone(known));
        let is_news = known.is_none() && state.is_due(&cause);
        let cause = known.unwrap_or(cause);
        let subjects = state.current.entry(Arc::clone(&cause)).or_default();
        *subjects.entry(subject.clone()).or_default() += 1;
        drop(state);
        if is_news {
            warn(&cause, &subject);
        }
        Rejection {
            all: Arc::clone(self),
            cause,
            subject,
        }
    }

    #[must_use]
    pub(crate) fn summary(&self) -> Summary {
        let current = &self.0.lock().current;
        let listed = |(cause, subjects): (&Arc<Cause>, &BTreeMap<String, usize>)| Listed {
            cause: Cause::clone(cause),
            subjects: subjects.keys().take(SUBJECTS_SHOWN).cloned().collect(),
            count: subjects.len(),
        };
        let serious = current
            .iter()
            .filter(|(cause, _)| cause.part != Part::Field);
        Summary {
            count: serious.map(|(_, subjects)| subjects.len()).sum(),
            causes: current.iter().take(CAUSES_SHOWN).map(listed).collect(),
            causes_omitted: current.len().saturating_sub(CAUSES_SHOWN),
        }
    }
}

impl State {
    /// Whether a cause that has just appeared gets a warning.
    fn is_due(&mut self, cause: &Arc<Cause>) -> bool {
        if self
            .warned
            .get(cause)
            .is_some_and(|at| at.elapsed() < QUIET)
        {
            return false;
        }
        if self.warned.len() >= WARNED_MAX {
            self.warned.clear();
        }
        self.warned.insert(Arc::clone(cause), Instant::now());
        true
    }
}

impl Drop for Rejection {
    fn drop(&mut self) {
        let current = &mut self.all.0.lock().current;
        let Some(subjects) = current.get_mut(&self.cause) else {
            return;
        };
        match subjects.get_mut(&self.subject) {
            Some(holders) if *holders > 1 => *holders -= 1,
            _ => drop(subjects.remove(&self.subject)),
        }
        if subjects.is_empty() {
            current.remove(&self.cause);
        }
    }
}

fn warn(cause: &Cause, subject: &str) {
    let service = cause.service.as_deref();
    let reason = Plain(&cause.reason);
    match cause.part {
        Part::Key => tracing::warn!(service, key = subject, "key ignored: {reason}"),
        Part::Address => tracing::warn!(service, key = subject, "backend ignored: {reason}"),
        Part::Path => tracing::warn!(service, path = subject, "route ignored: {reason}"),
        Part::Field => tracing::warn!(service, key = subject, "{reason}"),
    }
}

/// Without control characters, and without the middle if it is long: errors quote the input first
/// and explain it then.
fn shortened(text: impl Display) -> String {
    let text = plain(text);
    if text.chars().nth(TEXT_CHARS_MAX).is_none() {
        return text;
    }
    let half = TEXT_CHARS_MAX / 2;
    let head: String = text.chars().take(half).collect();
    let tail = text.char_indices().nth_back(half).map_or(0, |(at, _)| at);
    format!("{head}…{}", &text[tail..])
}

#[cfg(test)]
impl Rejections {
    /// One line for each cause.
    pub(crate) fn lines(&self) -> Vec<String> {
        let line = |it: Listed| format!("{}: {}", it.subjects.join(" "), it.cause.reason);
        self.summary().causes.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_listed_while_anybody_holds_it() {
        let all = Arc::new(Rejections::default());
        let report = |key| all.report(Part::Key, Some("web"), key, "wrong");
        let a = report("a");
        let again = report("a");
        let b = report("b");
        drop(a);
        assert_eq!(all.lines(), ["a b: wrong"]);
        drop(again);
        assert_eq!(all.lines(), ["b: wrong"]);
        drop(b);
        assert!(all.lines().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cause_that_returns_is_logged_again_only_after_a_while() {
        let all = Arc::new(Rejections::default());
        let cause = Arc::clone(&all.report(Part::Key, None, "a", "wrong").cause);
        assert!(!all.0.lock().is_due(&cause));
        tokio::time::advance(QUIET).await;
        assert!(all.0.lock().is_due(&cause));
    }

    #[test]
    fn a_summary_is_small() {
        let all = Arc::new(Rejections::default());
        let reason = |at: usize| {
            format!(
                "{} {}\n{} is wrong",
                at % 150,
                "é".repeat(200),
                "é".repeat(200)
            )
        };
        let _held: Vec<_> = (0..1500)
            .map(|at| all.report(Part::Path, None, at, reason(at)))
            .collect();
        let summary = all.summary();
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
