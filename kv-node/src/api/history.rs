//! Reads the change history of keys with its authors, and resolves times to revisions.
//!
//! The index knows the revisions of every key, so a page of history visits the keys and reads only
//! the values that it shows.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use http::StatusCode;
use kv_core::{Author, Authorship, KeyRange, KeyWrite};
use kv_process::time::{self, When};
use kv_proto::{
    history::{self, History},
    internals::messages::{FUTURE_TIME, TIME_UNKNOWN},
    rewrite::Change,
};
use kv_store::internals::AmbiguousTime;
use kv_store::{Around, Store, StoreFault};

use super::{
    errors::ApiError,
    request::{calls::Consistency, session::Session},
    rewrite::{describe, excerpt, mark},
    web::problem::Problem,
};
use crate::node::Node;

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// A page lists at most this many keys. It has fewer revisions if each may list many.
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
pub(super) struct Request {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    /// Keys with this prefix are neither listed nor counted.
    pub(super) exclude: Option<Bytes>,
    pub(super) revisions: RangeInclusive<i64>,
    /// Number of revisions, and of keys for each.
    pub(super) limit: usize,
    pub(super) keys: usize,
    pub(super) with_values: bool,
    pub(super) with_addresses: bool,
}

/// The writes of one revision.
#[derive(Default)]
struct Writes {
    counts: history::Revision,
    listed: Vec<(Change, KeyWrite)>,
}

/// Reads a page. The caller must be allowed to read the keys.
pub(super) fn page(node: &Node, request: &Request) -> Result<History, StoreFault> {
    let store = node.store();
    let settle = settled_times(node)?;
    let mut later_ms = u64::MAX;
    let mut page = History::default();
    page.revision = store.revision();
    page.compacted = store.compacted().max(0);
    let limit = request.limit.min(LISTED_KEYS_MAX / request.keys.max(1));
    let mut bytes = 0;
    // Fetch one extra revision to find out whether there is another page.
    for (revision, writes) in newest(store, request, page.revision, limit + 1)
        .into_iter()
        .rev()
    {
        if page.revisions.len() == limit || bytes >= PAGE_BYTES_MAX {
            page.next = Some(revision);
            break;
        }
        let mut shown = writes.counts;
        shown.revision = revision;
        let authorship = store.authors(revision..=revision, 1)?.pop();
        // Concurrent requests can get their revisions in another order than their times.
        shown.unix_ms = authorship.as_ref().map(|known| settle(known).min(later_ms));
        later_ms = shown.unix_ms.unwrap_or(later_ms);
        shown.time = shown.unix_ms.map(time::utc);
        (shown.author, shown.rewrite) = author(authorship, request.with_addresses);
        for (mut change, write) in writes.listed {
            if request.with_values {
                add_values(store, write, &mut change, &mut bytes)?;
            }
            shown.changes.push(change);
        }
        page.revisions.push(shown);
    }
    Ok(page)
}

/// Returns a function that gives the displayed time of a revision. These times are monotonic even
/// if a clock was set back.
pub(super) fn settled_times(node: &Node) -> Result<impl Fn(&Authorship) -> u64, StoreFault> {
    let now_ms = node.unix_ms();
    let clock = node.inner.times.lock().clock_steps(node.store(), now_ms)?;
    Ok(move |one: &Authorship| clock.monotonic_time_ms((one.revision, one.unix_ms), now_ms))
}

/// The newest revisions that have written any of the keys.
fn newest(store: &Store, request: &Request, current: i64, limit: usize) -> BTreeMap<i64, Writes> {
    let mut found: BTreeMap<i64, Writes> = BTreeMap::new();
    let mut oldest = *request.revisions.start();
    let mut visit = |key: &[u8], write: KeyWrite| {
        let is_excluded = request
            .exclude
            .as_ref()
            .is_some_and(|prefix| key.starts_with(prefix));
        if is_excluded || write.at.main < oldest {
            return false;
        }
        found
            .entry(write.at.main)
            .or_default()
            .add(key, write, request.keys);
        if found.len() > limit
            && let Some((dropped, _)) = found.pop_first()
        {
            oldest = dropped + 1;
        }
        true
    };
    let through = current.min(*request.revisions.end());
    let mut next = Some(request.key.clone());
    while let Some(from) = next {
        let keys = KeyRange::new(&from, &request.range_end);
        next =
            store.with_state(|state| state.visit_writes(keys, KEYS_PER_SLICE, through, &mut visit));
    }
    found
}

impl Writes {
    fn add(&mut self, key: &[u8], write: KeyWrite, keys_max: usize) {
        let (action, count) = match write.version {
            0 => ("delete", &mut self.counts.deleted),
            1 => ("create", &mut self.counts.created),
            _ => ("update", &mut self.counts.updated),
        };
        *count += 1;
        if self.listed.len() < keys_max {
            let mut change = Change::default();
            change.action = action.to_owned();
            change.key = excerpt(key, KEY_BYTES_MAX);
            change.cut = key.len() > KEY_BYTES_MAX;
            self.listed.push((change, write));
        }
    }
}

fn add_values(
    store: &Store,
    write: KeyWrite,
    change: &mut Change,
    bytes: &mut usize,
) -> Result<(), StoreFault> {
    if *bytes >= PAGE_BYTES_MAX {
        change.cut = true;
        return Ok(());
    }
    let own = Some(write.at).filter(|_| write.version > 0);
    let read = |at: Option<kv_core::Revision>| {
        at.map(|at| store.put_at(at))
            .transpose()
            .map(Option::flatten)
    };
    let before = read(write.previous)?;
    let after = read(own)?;
    describe(
        change,
        [&before, &after].map(|kv| kv.as_ref().map(|kv| &kv.value[..])),
        VALUE_BYTES_MAX,
        true,
    );
    let excerpts = [&change.before, &change.after]
        .into_iter()
        .flatten()
        .map(|value| value.0.len());
    *bytes += excerpts
        .chain(change.diff.as_ref().map(String::len))
        .sum::<usize>();
    Ok(())
}

fn author(
    authorship: Option<Authorship>,
    with_addresses: bool,
) -> (history::Author, Option<history::Mark>) {
    let mut shown = history::Author::default();
    let mut rewrite = None;
    let kind = match authorship.map(|known| known.author) {
        Some(Author::Client { user, address }) => {
            shown.user = Some(user.into_string()).filter(|user| !user.is_empty());
            let (address, mark) = mark::split(&address);
            rewrite = mark;
            let mut addresses = address
                .split_whitespace()
                .filter(|_| with_addresses)
                .map(str::to_owned);
            shown.address = addresses.next();
            shown.through = addresses.next();
            "client"
        }
        Some(Author::Expiry { lease }) => {
            shown.lease = Some(format!("{lease:016x}"));
            "lease"
        }
        Some(Author::Node) => "node",
        _ => "unknown",
    };
    shown.kind = kind.to_owned();
    (shown, rewrite)
}

/// Finds the revisions just before and after a time.
async fn around(session: &Session, when: When) -> Result<Around, Problem> {
    session.allow_as("revision", kv_core::Request::User).await?;
    let now_ms = session.node().unix_ms();
    let unix_ms = when.unix_ms(now_ms).unwrap_or(now_ms);
    if unix_ms > now_ms + AHEAD_MS_MAX {
        let message = format!(
            "{} {FUTURE_TIME}: it is {} now",
            time::utc(unix_ms),
            time::utc(now_ms)
        );
        return Err(Problem::bad_request("future_time", message));
    }
    // A node that is behind would take its last revision for the current one.
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    let node = session.node();
    let around = session
        .scan(|| {
            node.inner
                .times
                .lock()
                .resolve(node.store(), unix_ms, now_ms)
        })
        .await;
    around.map_err(ApiError::from)?.map_err(|AmbiguousTime { step, revisions }| {
        let message = format!(
            "{} is ambiguous, because the cluster's clock went back from {} to {}: it may mean any revision from {} to {}. Give a revision instead",
            time::utc(unix_ms),
            time::utc(step.from_ms),
            time::utc(step.to_ms),
            revisions.start(),
            revisions.end()
        );
        Problem::bad_request("time_ambiguous", message)
    })
}

/// The revision that was the current one at a time. A revision stands for itself.
pub(super) async fn revision_at(session: &Session, when: When) -> Result<i64, Problem> {
    if let When::Revision(revision) = when {
        return unmistaken(session, revision).await;
    }
    let around = around(session, when).await?;
    around.current.ok_or_else(|| {
        let known = match around.next {
            Some(next) => format!(
                "the oldest known time is {}, of revision {}",
                time::utc(next.unix_ms),
                next.revision
            ),
            None => "no later revision has a known time".to_owned(),
        };
        let message =
            format!("{TIME_UNKNOWN} compacted, or was written before times were recorded: {known}");
        Problem::new(StatusCode::GONE, "time_unknown", message)
    })
}

/// The first revision that is known to be later than a time, if there is one. A revision stands for
/// itself.
pub(super) async fn first_since(session: &Session, when: When) -> Result<Option<i64>, Problem> {
    match when {
        When::Revision(revision) => unmistaken(session, revision).await.map(Some),
        _ => Ok(around(session, when).await?.next.map(|next| next.revision)),
    }
}

/// Rejects a revision that looks like a Unix timestamp without its `@`. Used as a bound, it would
/// silently include everything or nothing.
async fn unmistaken(session: &Session, revision: i64) -> Result<i64, Problem> {
    let is_future = || revision > session.node().store().revision();
    let Some(why) = time::mistaken_for_revision(revision).filter(|_| is_future()) else {
        return Ok(revision);
    };
    session.allow_as("revision", kv_core::Request::User).await?;
    session.barrier().await?;
    // A watch may begin with the next revision.
    if revision > session.node().store().revision() + 1 {
        Err(Problem::bad_request("bad_query", why))
    } else {
        Ok(revision)
    }
}
