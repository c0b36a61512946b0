//! Builds the report of a rewrite, and the value diffs for reports and the history.

use bytes::Bytes;
use kv_core::Revision;
use kv_proto::rewrite::{Change, Data, Report};
use kv_store::{Store, StoreFault};
use kv_values::internals::{diff, title};

/// Maximum number of keys that a report lists.
pub(in crate::api) const REPORTED_KEYS_MAX: usize = 100;
/// Maximum number of bytes that a report shows of each key and value.
const REPORTED_BYTES_MAX: usize = 2 << 10;
/// Maximum total size of the diffs in a report.
const DIFFS_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Update,
    Delete,
    LeaveOut,
    Keep,
}

/// What happens to a key.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) action: Action,
    pub(super) key: Bytes,
    /// The revision of the current value, which is read only if the report lists the key.
    pub(super) before: Option<Revision>,
    pub(super) after: Option<Bytes>,
    /// The revision of a change since the revision to undo.
    pub(super) later: Option<i64>,
}

/// Counts all keys, and lists the first.
#[derive(Debug)]
pub(super) struct Reporter {
    report: Report,
    /// Keys with a later change. The report lists them first, because the user has to decide on
    /// them.
    contested: Vec<Listed>,
    others: Vec<Listed>,
    others_max: usize,
}

impl Reporter {
    pub(super) fn new(revision: i64, others_max: usize) -> Reporter {
        let mut report = Report::default();
        report.revision = revision;
        Reporter {
            report,
            contested: Vec::new(),
            others: Vec::new(),
            others_max,
        }
    }

    pub(super) fn add(&mut self, listed: Listed) {
        let report = &mut self.report;
        *match listed.action {
            Action::Create => &mut report.created,
            Action::Update => &mut report.updated,
            Action::Delete => &mut report.deleted,
            Action::LeaveOut => &mut report.left_out,
            Action::Keep => &mut report.kept,
        } += 1;
        if !matches!(listed.action, Action::LeaveOut | Action::Keep) {
            report.overwritten += usize::from(listed.later.is_some());
            report.bytes += listed.key.len() + listed.after.as_ref().map_or(0, Bytes::len);
        }
        match listed.later {
            Some(_) if self.contested.len() < REPORTED_KEYS_MAX => self.contested.push(listed),
            None if self.others.len() < self.others_max => self.others.push(listed),
            _ => {}
        }
    }

    pub(super) fn finish(mut self, store: &Store) -> Result<Report, StoreFault> {
        let mut diff_bytes = 0;
        for listed in self
            .contested
            .into_iter()
            .chain(self.others)
            .take(REPORTED_KEYS_MAX)
        {
            let before = listed
                .before
                .map(|at| store.put_at(at))
                .transpose()?
                .flatten();
            let mut change = Change::default();
            change.action = listed.action.name().to_owned();
            change.key = excerpt(&listed.key, REPORTED_BYTES_MAX);
            change.later = listed.later;
            change.cut = listed.key.len() > REPORTED_BYTES_MAX;
            let values = [
                before.as_ref().map(|kv| &kv.value[..]),
                listed.after.as_deref(),
            ];
            // A new or deleted value differs in every line, and its beginning says enough.
            let is_object = || {
                values
                    .into_iter()
                    .flatten()
                    .any(|value| title(value).is_some())
            };
            let is_wanted =
                listed.action == Action::Update || (listed.action != Action::Keep && is_object());
            let with_diff = is_wanted && diff_bytes < DIFFS_BYTES_MAX;
            describe(&mut change, values, REPORTED_BYTES_MAX, with_diff);
            diff_bytes += change.diff.as_ref().map_or(0, String::len);
            self.report.changes.push(change);
        }
        Ok(self.report)
    }
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Update => "update",
            Action::Delete => "delete",
            Action::LeaveOut => "leave_out",
            Action::Keep => "keep",
        }
    }
}

/// Adds the values before and after a change: up to `bytes_max` of each, and the difference of all
/// of them.
pub(in crate::api) fn describe(
    change: &mut Change,
    values @ [before, after]: [Option<&[u8]>; 2],
    bytes_max: usize,
    with_diff: bool,
) {
    let existing = || values.into_iter().flatten();
    [change.before, change.after] =
        values.map(|value| value.map(|value| excerpt(value, bytes_max)));
    change.cut |= existing().any(|value| value.len() > bytes_max);
    change.object = after.or(before).and_then(title);
    let is_plain =
        |value: &[u8]| value.len() <= REPORTED_BYTES_MAX && str::from_utf8(value).is_ok();
    if with_diff && (change.object.is_some() || !existing().all(is_plain)) {
        change.diff = Some(diff(before, after));
    }
}

/// A copy of the beginning of some bytes. Text is not cut within a character.
pub(in crate::api) fn excerpt(bytes: &[u8], bytes_max: usize) -> Data {
    let mut end = bytes.len().min(bytes_max);
    if let Err(error) = str::from_utf8(&bytes[..end])
        && end < bytes.len()
        && error.error_len().is_none()
    {
        end = error.valid_up_to();
    }
    Data(Bytes::copy_from_slice(&bytes[..end]))
}
