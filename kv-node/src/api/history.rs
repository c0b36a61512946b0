//! Reads the change history of keys with its authors, and resolves times to revisions.
//!
//! The index knows the revisions of every key, so a page of history visits the keys and reads only
//! the values that it shows.
//!
//! A rewrite identifies its revisions with a *mark*, which is stored with the address of the
//! author. A `Problem` is an HTTP error response.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use kv_core::{Author, Authorship, KeyRange, KeyWrite};
use kv_process::time::{self, When};
use kv_proto::{
    history::{self, History},
    internals::messages::{FUTURE_TIME, TIME_UNKNOWN},
    rewrite::Change,
};
use kv_store::{AmbiguousTime, Around, Store, StoreFault};

use super::{
    errors::ApiError,
    request::{calls::Consistency, session::Session},
    rewrite::{describe_values, excerpt, mark},
    web::problem::Problem,
};
use crate::node::Node;

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// A page lists at most this many keys, which lowers its limit on revisions if the client asks for
/// many keys per revision.
pub(super) const LISTED_KEYS_MAX: usize = 20_000;
/// How much of a key is shown, and of a value.
const KEY_BYTES_MAX: usize = 2 << 10;
const VALUE_BYTES_MAX: usize = 64 << 10;
/// A page ends with the revision at which its values reach this size. Further values of that
/// revision are left out.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// How far a requested time may be ahead of this node's clock. A later time probably has the wrong
/// time zone.
const AHEAD_MS_MAX: u64 = 60_000;

/// What to show.
pub(super) struct HistoryRequest {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    /// Keys with this prefix are neither listed nor counted.
    pub(super) exclude: Option<Bytes>,
    pub(super) revisions: RangeInclusive<i64>,
    /// Maximum number of revisions.
    pub(super) limit: usize,
    /// Maximum number of keys that are listed for each revision.
    pub(super) keys_per_revision: usize,
    pub(super) with_values: bool,
    /// Whether to show the network addresses of authors.
    pub(super) with_addresses: bool,
}

/// The writes of one revision.
#[derive(Default)]
struct RevisionWrites {
    /// The revision's entry in the page, so far with only its numbers of changed keys.
    counts: history::Revision,
    /// The first `keys_per_revision` writes, each with the change that describes it.
    listed_writes: Vec<(Change, KeyWrite)>,
}

/// Reads a page. The caller must be allowed to read the keys.
pub(super) fn read_page(node: &Node, request: &HistoryRequest) -> Result<History, StoreFault> {
    let store = node.store();
    let display_time = monotonic_time_fn(node)?;
    // The time of the newer revision that was listed last.
    let mut newer_revision_ms = u64::MAX;

    let mut page = History::default();
    page.revision = store.revision();
    // The store reports -1 before the first compaction, and the page reports 0.
    page.compacted = store.compacted().max(0);

    let limit = request
        .limit
        .min(LISTED_KEYS_MAX / request.keys_per_revision.max(1));
    let mut page_bytes = 0;
    // Fetch one extra revision to find out whether there is another page.
    for (revision, writes) in newest_revisions(store, request, page.revision, limit + 1)
        .into_iter()
        .rev()
    {
        if page.revisions.len() == limit || page_bytes >= PAGE_BYTES_MAX {
            page.next = Some(revision);
            break;
        }

        let mut entry = writes.counts;
        entry.revision = revision;
        let authors_max = 1;
        let authorship = store.authors(revision..=revision, authors_max)?.pop();
        // Concurrent requests can get their revisions in another order than their times. So that
        // the page is consistent, no revision shows a later time than a newer one.
        entry.unix_ms = authorship
            .as_ref()
            .map(|authorship| display_time(authorship).min(newer_revision_ms));
        newer_revision_ms = entry.unix_ms.unwrap_or(newer_revision_ms);
        entry.time = entry.unix_ms.map(time::utc);
        (entry.author, entry.rewrite) = describe_author(authorship, request.with_addresses);

        for (mut change, write) in writes.listed_writes {
            if request.with_values {
                add_values(store, write, &mut change, &mut page_bytes)?;
            }
            entry.changes.push(change);
        }
        page.revisions.push(entry);
    }
    Ok(page)
}

/// Returns a function that gives the displayed time of a revision. These times are monotonic even
/// if a clock was set back.
pub(super) fn monotonic_time_fn(node: &Node) -> Result<impl Fn(&Authorship) -> u64, StoreFault> {
    let now_ms = node.unix_ms();
    let clock_steps = node
        .inner
        .revision_times
        .lock()
        .clock_steps(node.store(), now_ms)?;
    Ok(move |authorship: &Authorship| {
        clock_steps.monotonic_time_ms((authorship.revision, authorship.unix_ms), now_ms)
    })
}

/// The newest revisions that have written any of the keys.
fn newest_revisions(
    store: &Store,
    request: &HistoryRequest,
    current_revision: i64,
    limit: usize,
) -> BTreeMap<i64, RevisionWrites> {
    let mut writes_by_revision: BTreeMap<i64, RevisionWrites> = BTreeMap::new();
    let mut oldest_needed = *request.revisions.start();
    // Called with the writes of each key, newest first. Returning `false` skips to the next key.
    let mut visit = |key: &[u8], write: KeyWrite| {
        let is_excluded = request
            .exclude
            .as_ref()
            .is_some_and(|prefix| key.starts_with(prefix));
        if is_excluded || write.at.main < oldest_needed {
            return false;
        }

        writes_by_revision.entry(write.at.main).or_default().add(
            key,
            write,
            request.keys_per_revision,
        );
        // Keep only the newest revisions. Once one is dropped, no write that old is needed.
        if writes_by_revision.len() > limit
            && let Some((dropped, _)) = writes_by_revision.pop_first()
        {
            oldest_needed = dropped + 1;
        }
        true
    };

    let last_revision = current_revision.min(*request.revisions.end());
    let mut next_key = Some(request.key.clone());
    while let Some(start_key) = next_key {
        let keys = KeyRange::new(&start_key, &request.range_end);
        next_key = store.with_state(|state| {
            state.visit_writes(keys, KEYS_PER_SLICE, last_revision, &mut visit)
        });
    }
    writes_by_revision
}

impl RevisionWrites {
    fn add(&mut self, key: &[u8], write: KeyWrite, keys_max: usize) {
        let (action, count) = match write.version {
            0 => ("delete", &mut self.counts.deleted),
            1 => ("create", &mut self.counts.created),
            _ => ("update", &mut self.counts.updated),
        };
        *count += 1;

        if self.listed_writes.len() < keys_max {
            let mut change = Change::default();
            change.action = action.to_owned();
            change.key = excerpt(key, KEY_BYTES_MAX);
            // `cut` tells the client that the key or a value is shortened.
            change.cut = key.len() > KEY_BYTES_MAX;
            self.listed_writes.push((change, write));
        }
    }
}

/// Reads the values before and after a write into `change`, and adds their size to `page_bytes`.
/// If the page is full, it only marks the change as shortened.
fn add_values(
    store: &Store,
    write: KeyWrite,
    change: &mut Change,
    page_bytes: &mut usize,
) -> Result<(), StoreFault> {
    if *page_bytes >= PAGE_BYTES_MAX {
        change.cut = true;
        return Ok(());
    }

    // Version 0 is a deletion, which has no value.
    let put_revision = (write.version > 0).then_some(write.at);
    let read_value = |revision: Option<kv_core::Revision>| match revision {
        Some(revision) => store.put_at(revision),
        None => Ok(None),
    };
    let before = read_value(write.previous)?;
    let after = read_value(put_revision)?;
    let with_diff = true;
    describe_values(
        change,
        [&before, &after].map(|kv| kv.as_ref().map(|kv| &kv.value[..])),
        VALUE_BYTES_MAX,
        with_diff,
    );

    let excerpt_sizes = [&change.before, &change.after]
        .into_iter()
        .flatten()
        .map(|value| value.0.len());
    *page_bytes += excerpt_sizes
        .chain(change.diff.as_ref().map(String::len))
        .sum::<usize>();
    Ok(())
}

/// The author of a revision, and the mark of the undo, revert or import that wrote it, if any.
fn describe_author(
    authorship: Option<Authorship>,
    with_addresses: bool,
) -> (history::Author, Option<history::Mark>) {
    let mut author = history::Author::default();
    let mut rewrite = None;
    let kind = match authorship.map(|authorship| authorship.author) {
        Some(Author::Client { user, address }) => {
            author.user = Some(user.into_string()).filter(|user| !user.is_empty());
            let (address, mark) = mark::split_address(&address);
            rewrite = mark;
            let mut addresses = address
                .split_whitespace()
                .filter(|_| with_addresses)
                .map(str::to_owned);
            author.address = addresses.next();
            // A second address is that of the proxy through which the client came.
            author.through = addresses.next();
            "client"
        }
        Some(Author::Expiry { lease }) => {
            author.lease = Some(format!("{lease:016x}"));
            "lease"
        }
        Some(Author::Node) => "node",
        _ => "unknown",
    };

    author.kind = kind.to_owned();
    (author, rewrite)
}

/// Finds the revision that was `current` at a time, and the `next` one. Any authenticated user may
/// ask.
async fn revisions_around(session: &Session, when: When) -> Result<Around, Problem> {
    session
        .authorize_action("revision", kv_core::AccessRequest::User)
        .await?;

    let now_ms = session.node().unix_ms();
    let unix_ms = when.unix_ms(now_ms).unwrap_or(now_ms);
    if unix_ms > now_ms + AHEAD_MS_MAX {
        let message = format!(
            "{} {FUTURE_TIME}: it is {} now",
            time::utc(unix_ms),
            time::utc(now_ms)
        );
        return Err(Problem::future_time(message));
    }

    // A node that is behind would mistake its last revision for the current one.
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;

    let node = session.node();
    let neighbors = session
        .run_scan(|| {
            node.inner
                .revision_times
                .lock()
                .resolve(node.store(), unix_ms, now_ms)
        })
        .await;

    neighbors.map_err(ApiError::from)?.map_err(|AmbiguousTime { step, revisions }| {
        let message = format!(
            "{} is ambiguous, because the cluster's clock went back from {} to {}: it may mean any revision from {} to {}. Give a revision instead",
            time::utc(unix_ms),
            time::utc(step.from_ms),
            time::utc(step.to_ms),
            revisions.start(),
            revisions.end()
        );
        Problem::time_ambiguous(message)
    })
}

/// The revision that was the current one at a time, or `when` itself if it is a revision.
pub(super) async fn revision_at(session: &Session, when: When) -> Result<i64, Problem> {
    if let When::Revision(revision) = when {
        return reject_timestamp_as_revision(session, revision).await;
    }

    let neighbors = revisions_around(session, when).await?;
    neighbors.current.ok_or_else(|| {
        let hint = match neighbors.next {
            Some(next) => format!(
                "the oldest known time is {}, of revision {}",
                time::utc(next.unix_ms),
                next.revision
            ),
            None => "no later revision has a known time".to_owned(),
        };
        let message =
            format!("{TIME_UNKNOWN} compacted, or was written before times were recorded: {hint}");
        Problem::time_unknown(message)
    })
}

/// The first revision that is known to be later than a time, if there is one, or `when` itself if
/// it is a revision.
pub(super) async fn first_revision_since(
    session: &Session,
    when: When,
) -> Result<Option<i64>, Problem> {
    match when {
        When::Revision(revision) => reject_timestamp_as_revision(session, revision)
            .await
            .map(Some),
        _ => Ok(revisions_around(session, when)
            .await?
            .next
            .map(|next| next.revision)),
    }
}

/// Rejects a revision that looks like a Unix timestamp without its `@`. Used as a bound, it would
/// silently include everything or nothing.
async fn reject_timestamp_as_revision(session: &Session, revision: i64) -> Result<i64, Problem> {
    let Some(reason) = time::unix_timestamp_hint(revision) else {
        return Ok(revision);
    };
    // A number that looks like a timestamp is valid if the cluster has reached that revision. This
    // node may be behind, so it catches up before it rejects one.
    if revision <= session.node().store().revision() {
        return Ok(revision);
    }

    session
        .authorize_action("revision", kv_core::AccessRequest::User)
        .await?;
    session.read_barrier().await?;
    // A watch may begin with the next revision.
    if revision > session.node().store().revision() + 1 {
        Err(Problem::bad_query(reason))
    } else {
        Ok(revision)
    }
}
