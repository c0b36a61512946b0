//! Builds the report of a rewrite, and the value diffs for reports and the history.

use bytes::Bytes;
use kv_core::Revision;
use kv_proto::rewrite::{Change, Data, Report};
use kv_store::{Store, StoreFault};
use kv_values::{diff, title as kubernetes_title};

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
    /// The key is not restored, because its lease has ended.
    SkipExpired,
    /// The key keeps a change that was made after the revision to undo.
    KeepLaterChange,
}

/// What happens to a key.
#[derive(Debug)]
pub(super) struct KeyChange {
    pub(super) action: Action,
    pub(super) key: Bytes,
    /// The revision of the current value, which is read only if the report lists the key.
    pub(super) old_value_at: Option<Revision>,
    /// The new value; `None` if the key is deleted or not written.
    pub(super) new_value: Option<Bytes>,
    /// The revision of the key's last write, if that conflicts with the revision to undo.
    pub(super) conflict_revision: Option<i64>,
}

/// Counts all affected keys, and lists a limited number of them.
#[derive(Debug)]
pub(super) struct ReportBuilder {
    report: Report,
    /// Keys with a later change. The report lists them first, because the user has to decide on
    /// them.
    conflicting: Vec<KeyChange>,
    non_conflicting: Vec<KeyChange>,
    non_conflicting_max: usize,
}

impl ReportBuilder {
    pub(super) fn new(revision: i64, non_conflicting_max: usize) -> ReportBuilder {
        let mut report = Report::default();
        report.revision = revision;
        ReportBuilder {
            report,
            conflicting: Vec::new(),
            non_conflicting: Vec::new(),
            non_conflicting_max,
        }
    }

    pub(super) fn add(&mut self, entry: KeyChange) {
        let report = &mut self.report;
        match entry.action {
            Action::Create => report.created += 1,
            Action::Update => report.updated += 1,
            Action::Delete => report.deleted += 1,
            Action::SkipExpired => report.left_out += 1,
            Action::KeepLaterChange => report.kept += 1,
        }
        let is_written = !matches!(entry.action, Action::SkipExpired | Action::KeepLaterChange);
        if is_written {
            if entry.conflict_revision.is_some() {
                report.overwritten += 1;
            }
            report.bytes += entry.key.len() + entry.new_value.as_ref().map_or(0, Bytes::len);
        }

        match entry.conflict_revision {
            Some(_) if self.conflicting.len() < REPORTED_KEYS_MAX => self.conflicting.push(entry),
            Some(_) => {}
            None => self.non_conflicting.push(entry),
        }

        let capacity = REPORTED_KEYS_MAX - self.conflicting.len();
        if self.non_conflicting.len() > self.non_conflicting_max.min(capacity) {
            self.unlist_one_key();
        }
    }

    /// Such keys are not listed, because locks and sessions would displace the actual changes.
    pub(super) fn count_kept_leased_key(&mut self) {
        self.report.kept_leased += 1;
    }

    /// Prefers a new key, so that a preview does not hide the values that would be lost.
    fn unlist_one_key(&mut self) {
        let listed = &mut self.non_conflicting;
        let last_created = listed
            .iter()
            .rposition(|entry| entry.action == Action::Create);
        listed.remove(last_created.unwrap_or(listed.len() - 1));
    }

    pub(super) fn finish(mut self, store: &Store) -> Result<Report, StoreFault> {
        let mut diff_bytes = 0;
        for entry in self.conflicting.into_iter().chain(self.non_conflicting) {
            // `put_at` reads the put that was made at a revision.
            let before = entry
                .old_value_at
                .map(|at| store.put_at(at))
                .transpose()?
                .flatten();
            let mut change = Change::default();
            change.action = entry.action.name().to_owned();
            change.key = excerpt(&entry.key, REPORTED_BYTES_MAX);
            // `later` is the revision of a change after the one to undo.
            change.later = entry.conflict_revision;
            // `cut` tells the client that the key or a value is truncated.
            change.cut = entry.key.len() > REPORTED_BYTES_MAX;

            let values = [
                before.as_ref().map(|kv| &kv.value[..]),
                entry.new_value.as_deref(),
            ];

            // A diff of a new or deleted value would only repeat all of its lines, so the report
            // shows just the beginning of the value, unless it is a Kubernetes object.
            let needs_diff = match entry.action {
                Action::Update => true,
                Action::KeepLaterChange => false,
                // A title, such as `Deployment shop/web`, shows that it is a Kubernetes object.
                _ => values
                    .into_iter()
                    .flatten()
                    .any(|value| kubernetes_title(value).is_some()),
            };
            let with_diff = needs_diff && diff_bytes < DIFFS_BYTES_MAX;
            describe_values(&mut change, values, REPORTED_BYTES_MAX, with_diff);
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
            Action::SkipExpired => "leave_out",
            Action::KeepLaterChange => "keep",
        }
    }
}

/// Adds the values before and after a change, cut to `bytes_max` each. With `with_diff`, it also
/// adds a diff of the complete values. A value is `None` if the key does not exist.
pub(in crate::api) fn describe_values(
    change: &mut Change,
    values: [Option<&[u8]>; 2],
    bytes_max: usize,
    with_diff: bool,
) {
    let [before, after] = values;
    let existing_values = || values.into_iter().flatten();
    change.before = before.map(|value| excerpt(value, bytes_max));
    change.after = after.map(|value| excerpt(value, bytes_max));
    change.cut |= existing_values().any(|value| value.len() > bytes_max);
    change.object = after.or(before).and_then(kubernetes_title);

    let is_kubernetes_object = change.object.is_some();
    // A reader can compare short text without a diff.
    if with_diff && (is_kubernetes_object || !existing_values().all(is_short_text)) {
        change.diff = Some(diff(before, after));
    }
}

fn is_short_text(value: &[u8]) -> bool {
    value.len() <= REPORTED_BYTES_MAX && str::from_utf8(value).is_ok()
}

/// A copy of the beginning of some bytes. Text is not cut within a character.
pub(in crate::api) fn excerpt(bytes: &[u8], bytes_max: usize) -> Data {
    let mut end = bytes.len().min(bytes_max);
    // A UTF-8 error without a length means that the input ends within a character.
    if let Err(error) = str::from_utf8(&bytes[..end])
        && end < bytes.len()
        && error.error_len().is_none()
    {
        end = error.valid_up_to();
    }
    Data(Bytes::copy_from_slice(&bytes[..end]))
}

#[cfg(test)]
mod tests {
    use kv_store::Options;

    use super::*;

    /// The positions of the actions that a report lists.
    fn listed(actions: &[Action], listed_max: usize) -> Vec<u8> {
        let mut builder = ReportBuilder::new(1, listed_max);
        for (position, &action) in (0..=u8::MAX).zip(actions) {
            builder.add(KeyChange {
                action,
                key: vec![position].into(),
                old_value_at: None,
                new_value: None,
                conflict_revision: (action == Action::KeepLaterChange).then_some(1),
            });
        }

        let store = Store::in_memory(Options::default()).unwrap();
        let changes = builder.finish(&store).unwrap().changes;
        changes.iter().map(|change| change.key.0[0]).collect()
    }

    #[test]
    fn a_full_list_omits_new_keys_first() {
        use Action::{Create, Delete, Update};
        let actions = [Create, Create, Update, Create, Delete, Update];

        assert_eq!(listed(&actions, 6), [0, 1, 2, 3, 4, 5]);
        assert_eq!(listed(&actions, 4), [0, 2, 4, 5]);
        assert_eq!(listed(&actions, 2), [2, 4]);
        assert!(listed(&actions, 0).is_empty());
    }

    #[test]
    fn a_later_change_takes_the_place_of_a_new_key() {
        let mut actions = vec![Action::Create; 99];
        actions.extend([Action::Update, Action::KeepLaterChange]);

        let expected: Vec<u8> = [100].into_iter().chain(0..98).chain([99]).collect();
        assert_eq!(listed(&actions, REPORTED_KEYS_MAX), expected);
    }
}
