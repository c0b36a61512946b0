//! Brings the two indexes of the list back in line with the primary keys.
//!
//! Deleting a primary key alone leaves stale rows, which take space and slow the list down. Undoing
//! such a deletion after a cleanup leaves a name without rows. Three passes repair both cases:
//!
//! 1. A row of the newest-first index is deleted, with its counterpart, unless its name's primary
//!    key holds the same registration.
//! 2. A name gets the rows that it lacks.
//! 3. A row of the oldest-first index, which does not contain its name, is deleted unless it has a
//!    counterpart.

use kv_client::{Client, internals::RangePages, prefix_end};
use kv_names::{BY_NAME, BY_TIME, BY_TIME_ASC, Position, StoredEntry, name_key};
use kv_process::words::count;
use kv_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnRequest},
    etcdserverpb::{request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use super::changes::{ABSENT, Change, ChangeWriter};
use crate::{commands::Session, exit::Failure, rewrite::key_progress_bar};

const CURRENT_REVISION: i64 = 0;
/// The reads in one transaction. By default, a store allows 128 operations.
const READS_PER_REQUEST: usize = 100;

/// The number of names whose rows a cleanup has changed.
#[derive(Default)]
pub(super) struct Cleanup {
    pub(super) rows_removed: usize,
    pub(super) rows_restored: usize,
}

impl Cleanup {
    /// A line for each kind of change that was made.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        if self.rows_removed > 0 {
            let names = count(self.rows_removed, "name");
            text += &format!("cleaned up the rows of {names} deleted earlier\n");
        }
        if self.rows_restored > 0 {
            let names = count(self.rows_restored, "name");
            text += &format!("restored the missing rows of {names}\n");
        }
        text
    }
}

#[derive(Clone, Copy)]
enum Pass {
    StaleRows,
    MissingRows,
    RowsWithoutCounterpart,
}

/// Repairs the indexes. Unless `checks_all` is set, indexes with one row per name count as correct,
/// which saves reading them.
pub(super) async fn clean_up(session: &Session, checks_all: bool) -> Result<Cleanup, Failure> {
    let mut cleanup = Cleanup::default();
    let mut writer = ChangeWriter::new(session)?;

    for pass in [
        Pass::StaleRows,
        Pass::MissingRows,
        Pass::RowsWithoutCounterpart,
    ] {
        if !checks_all && has_one_row_per_name(&session.client).await? {
            break;
        }

        let applied_before = writer.applied;
        run_pass(&session.client, pass, &mut writer).await?;
        let applied = writer.applied - applied_before;
        match pass {
            Pass::StaleRows | Pass::RowsWithoutCounterpart => cleanup.rows_removed += applied,
            Pass::MissingRows => cleanup.rows_restored += applied,
        }
    }
    Ok(cleanup)
}

async fn has_one_row_per_name(client: &Client) -> Result<bool, Failure> {
    let requests = [BY_NAME, BY_TIME, BY_TIME_ASC].map(|prefix| RangeRequest {
        key: prefix.into(),
        range_end: prefix_end(prefix.as_bytes()),
        count_only: true,
        ..RangeRequest::default()
    });

    let counts = read_together(client, &requests).await?;
    Ok(counts.windows(2).all(|pair| pair[0].count == pair[1].count))
}

async fn run_pass(
    client: &Client,
    pass: Pass,
    writer: &mut ChangeWriter<'_>,
) -> Result<(), Failure> {
    let prefix = match pass {
        Pass::StaleRows => BY_TIME,
        Pass::MissingRows => BY_NAME,
        Pass::RowsWithoutCounterpart => BY_TIME_ASC,
    };
    let key_count = 0; // A spinner does not need it.
    let progress = key_progress_bar(
        "{spinner} checking the indexes: {human_pos} keys",
        key_count,
    );

    let mut pages = RangePages::new(client, prefix.as_bytes(), CURRENT_REVISION);
    while let Some(page) = pages.next().await? {
        writer.check_interrupts()?;
        let changes = match pass {
            Pass::StaleRows => find_stale_rows(client, &page.kvs).await?,
            Pass::MissingRows => find_missing_rows(client, &page.kvs).await?,
            Pass::RowsWithoutCounterpart => {
                find_rows_without_counterpart(client, &page.kvs).await?
            }
        };
        for change in changes {
            writer.push(change).await?;
        }
        progress.inc(page.kvs.len() as u64);
    }
    writer.flush().await
}

/// Keys that the web app has not written are left alone, here and in the other passes.
async fn find_stale_rows(client: &Client, rows: &[KeyValue]) -> Result<Vec<Change>, Failure> {
    let parse = |row: &KeyValue| {
        let stored = StoredEntry::decode(&row.value).ok()?;
        Some((Position::from_key(&row.key)?, name_key(&stored.entry.name)))
    };
    let (positions, keys): (Vec<Position>, Vec<String>) = rows.iter().filter_map(parse).unzip();
    let primaries = read_keys(client, &keys).await?;

    let mut changes = Vec::new();
    for ((position, key), primary) in positions.into_iter().zip(keys).zip(primaries) {
        let current = primary.as_ref().and_then(StoredEntry::from_primary_kv);
        if current.is_none_or(|stored| stored.position() != position) {
            let mod_revision = primary.map_or(ABSENT, |primary| primary.mod_revision);
            let row_keys = [position.newest_first_key(), position.oldest_first_key()];
            changes.push(Change::if_unchanged(key, mod_revision).delete(row_keys));
        }
    }
    Ok(changes)
}

async fn find_missing_rows(
    client: &Client,
    primaries: &[KeyValue],
) -> Result<Vec<Change>, Failure> {
    let names: Vec<(&KeyValue, StoredEntry)> = primaries
        .iter()
        .filter_map(|primary| Some((primary, StoredEntry::from_primary_kv(primary)?)))
        .collect();
    let keys: Vec<String> = names
        .iter()
        .flat_map(|(_, stored)| stored.row_keys())
        .collect();
    let rows = read_keys(client, &keys).await?;

    let mut changes = Vec::new();
    for ((primary, stored), rows) in names.iter().zip(rows.chunks(2)) {
        if rows.contains(&None) {
            let [newest_first, oldest_first] = stored.row_keys();
            let change = Change::if_unchanged(name_key(&stored.entry.name), primary.mod_revision)
                .put(newest_first, primary.value.to_vec())
                .put(oldest_first, Vec::new());
            changes.push(change);
        }
    }
    Ok(changes)
}

async fn find_rows_without_counterpart(
    client: &Client,
    rows: &[KeyValue],
) -> Result<Vec<Change>, Failure> {
    let positions: Vec<Position> = rows
        .iter()
        .filter_map(|row| Position::from_key(&row.key))
        .collect();
    let keys: Vec<String> = positions.iter().map(|row| row.newest_first_key()).collect();
    let counterparts = read_keys(client, &keys).await?;

    let mut changes = Vec::new();
    for ((position, key), counterpart) in positions.into_iter().zip(keys).zip(counterparts) {
        if counterpart.is_none() {
            changes.push(Change::if_unchanged(key, ABSENT).delete([position.oldest_first_key()]));
        }
    }
    Ok(changes)
}

/// The result has one item for each key.
pub(super) async fn read_keys(
    client: &Client,
    keys: &[String],
) -> Result<Vec<Option<KeyValue>>, Failure> {
    let requests: Vec<RangeRequest> = keys
        .iter()
        .map(|key| RangeRequest {
            key: key.clone().into(),
            ..RangeRequest::default()
        })
        .collect();

    let mut values = Vec::new();
    for requests in requests.chunks(READS_PER_REQUEST) {
        let responses = read_together(client, requests).await?;
        values.extend(responses.into_iter().map(|mut range| range.kvs.pop()));
    }
    assert_eq!(values.len(), keys.len(), "each read has a response");
    Ok(values)
}

/// Runs reads at one revision.
async fn read_together(
    client: &Client,
    requests: &[RangeRequest],
) -> Result<Vec<RangeResponse>, Failure> {
    let reads = requests.iter().map(|request| RequestOp {
        request: Some(Request::RequestRange(request.clone())),
    });
    let request = TxnRequest {
        success: reads.collect(),
        ..TxnRequest::default()
    };

    let responses = client.txn(request).await?.responses.into_iter();
    let ranges = responses.filter_map(|op| match op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    });
    Ok(ranges.collect())
}
