//! Describes what `lease prune` would revoke and delete, and what it keeps.

use std::{cmp::Reverse, collections::BTreeMap};

use kv_process::plain::EscapeControls;
use kv_proto::internals::lease_prune::PruneReport;

use crate::json::{self, Json};

/// The text lists at most this many clients, TTLs and prefixes. The JSON has all.
const GROUPS_SHOWN_MAX: usize = 10;

/// The sum of all [`PruneReport`]s of a preview.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) lease_count: u64,
    key_count: u64,
    leases_by_client: BTreeMap<String, u64>,
    leases_by_ttl_s: BTreeMap<i64, u64>,
    keys_by_prefix: BTreeMap<String, u64>,
    /// The number of selected leases that a healthy client may hold.
    not_overdue_count: u64,
    /// The number of leases that are kept because they were granted or renewed recently.
    recent_count: u64,
    recent_by_ttl_s: BTreeMap<i64, u64>,
    /// The number of leases that are kept because the member does not know who granted them.
    unattributed_count: u64,
}

impl Summary {
    pub(super) fn add(&mut self, report: &PruneReport) {
        let lease_count = report.ids.len() as u64;
        self.lease_count += lease_count;
        self.key_count += report.keys;
        // Release 0.1.5 does not report this, so any of the leases may be in use.
        self.not_overdue_count += report.not_overdue.unwrap_or(lease_count);
        self.recent_count += report.recent;
        self.unattributed_count += report.unattributed;

        add_counts(&mut self.leases_by_client, &report.granted_by);
        add_counts(&mut self.leases_by_ttl_s, &report.by_ttl);
        add_counts(&mut self.keys_by_prefix, &report.keys_by_prefix);
        add_counts(&mut self.recent_by_ttl_s, &report.recent_by_ttl);
    }

    /// `wider_preview` returns the command that previews all leases with a TTL.
    pub(super) fn to_text(&self, wider_preview: impl Fn(&str) -> String) -> String {
        self.describe_selected() + &self.describe_kept(wider_preview)
    }

    fn describe_selected(&self) -> String {
        let mut text = format!(
            "found {} leases with {} keys\n",
            self.lease_count, self.key_count
        );
        text += &list_groups(&self.leases_by_client, self.lease_count, |client| {
            format!("granted by {}", EscapeControls(client))
        });
        text += &list_ttls(&self.leases_by_ttl_s, self.lease_count);

        if self.key_count > 0 {
            text +=
                "revoking them deletes these keys before they expire, which cannot be undone:\n";
            text += &list_groups(&self.keys_by_prefix, self.key_count, |prefix| {
                format!("with the prefix {prefix:?}")
            });
        }
        if self.not_overdue_count > 0 {
            text += &format!(
                "warning: {} of these leases may be in use. A program that holds one loses its session or lock, \
                 and does not notice until its next renewal\n",
                self.not_overdue_count
            );
        }
        text
    }

    fn describe_kept(&self, wider_preview: impl Fn(&str) -> String) -> String {
        let mut text = String::new();
        if self.unattributed_count > 0 {
            text += &format!(
                "keeping {} of unknown clients; omit --granted-by to include them\n",
                self.unattributed_count
            );
        }
        if self.recent_count > 0 {
            text += &format!("keeping {} that may be in use\n", self.recent_count);
            text += &list_ttls(&self.recent_by_ttl_s, self.recent_count);
        }

        // A leak is usually the largest group, and its TTL often sets it apart from the leases of
        // other programs with the same user or address.
        if let Some(&(&ttl_s, _)) = largest_first(&self.recent_by_ttl_s).first() {
            let ttl = format_ttl(ttl_s);
            text += &format!(
                "if no healthy program uses a TTL of {ttl}, preview revoking those with:\n  {}\n",
                wider_preview(&ttl)
            );
        }
        text
    }

    pub(super) fn to_json(&self, revoked: u64) -> Json {
        let clients = self.leases_by_client.iter().map(|(client, &count)| {
            json::object([("client", client.as_str().into()), ("leases", count.into())])
        });
        let prefixes = self.keys_by_prefix.iter().map(|(prefix, &count)| {
            json::object([("prefix", prefix.as_str().into()), ("keys", count.into())])
        });
        json::object([
            ("leases", self.lease_count.into()),
            ("keys", self.key_count.into()),
            ("granted_by", clients.collect()),
            ("by_ttl", ttls_to_json(&self.leases_by_ttl_s)),
            ("keys_by_prefix", prefixes.collect()),
            ("not_overdue", self.not_overdue_count.into()),
            ("recent", self.recent_count.into()),
            ("recent_by_ttl", ttls_to_json(&self.recent_by_ttl_s)),
            ("unattributed", self.unattributed_count.into()),
            ("revoked", revoked.into()),
        ])
    }
}

fn add_counts<K: Clone + Ord>(sums: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
    for (group, count) in counts {
        *sums.entry(group.clone()).or_default() += count;
    }
}

fn largest_first<K>(counts: &BTreeMap<K, u64>) -> Vec<(&K, u64)> {
    let mut groups: Vec<_> = counts.iter().map(|(key, &count)| (key, count)).collect();
    groups.sort_by_key(|&(_, count)| Reverse(count));
    groups
}

/// One line for each of the largest groups, and one for what they lack of `total`.
fn list_groups<K>(
    counts: &BTreeMap<K, u64>,
    total: u64,
    describe: impl Fn(&K) -> String,
) -> String {
    let mut text = String::new();
    let mut remaining = total;
    for (group, count) in largest_first(counts).into_iter().take(GROUPS_SHOWN_MAX) {
        text += &format!("  {count} {}\n", describe(group));
        remaining = remaining.saturating_sub(count);
    }

    if remaining > 0 && !counts.is_empty() {
        text += &format!("  and {remaining} more\n");
    }
    text
}

fn list_ttls(counts: &BTreeMap<i64, u64>, total: u64) -> String {
    list_groups(counts, total, |&ttl_s| {
        format!("with a TTL of {}", format_ttl(ttl_s))
    })
}

fn ttls_to_json(counts: &BTreeMap<i64, u64>) -> Json {
    let groups = counts
        .iter()
        .map(|(&ttl_s, &count)| json::object([("ttl_s", ttl_s.into()), ("leases", count.into())]));
    groups.collect()
}

/// The exact TTL, in a form that `--ttl` accepts.
fn format_ttl(ttl_s: i64) -> String {
    if ttl_s % 3600 == 0 {
        format!("{}h", ttl_s / 3600)
    } else if ttl_s % 60 == 0 {
        format!("{}m", ttl_s / 60)
    } else {
        format!("{ttl_s}s")
    }
}
