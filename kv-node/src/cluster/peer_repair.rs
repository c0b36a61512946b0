//! Peer repair: a member with damaged blocks fetches the records in them from the other members.
//!
//! The record of a revision is the same throughout a history and never changes, so this needs
//! neither a leader nor a quorum. A node answers as soon as its store is open, even if the store is
//! too damaged for the node to start. Otherwise, damaged members would wait for each other.
//!
//! This module only transports records. `node::maintenance::repair` drives the repair in a running
//! node, and `startup::running::store` at startup. A peer refuses callers from another cluster, or
//! whose log has a different history.

use std::{fmt::Display, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{Stream, stream::FuturesUnordered};
use kv_core::Revision;
use kv_store::{
    Store,
    repair::{self, RepairRecords, RevisionSpan},
};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tonic::Status;

use super::control::{self, CallRegistry, ControlClient, ControlError, RequestWithLogSummary};
use crate::{
    consensus::raft::term_history::TermHistory, data_dir::identity::Identity,
    format::types::Member, runtime::blocking::spawn_blocking, telemetry,
};

const CALL_NAME: &str = "records";
/// Timeout for one page of records. Long, because a store without a loaded state is opened for each
/// call.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize, Deserialize)]
struct RecordsRequest {
    cluster_id: u64,
    /// The requested ranges of revisions, in ascending order.
    spans: Vec<RevisionSpan>,
    /// False if the caller only needs to build its key index.
    with_values: bool,
}

#[derive(Serialize, Deserialize)]
struct RecordsResponse {
    /// The applied index, unless the store is known to be damaged.
    #[serde(rename = "whole_through")]
    intact_applied_index: Option<u64>,
    /// The records in base64; empty if none were requested.
    page: String,
    /// The revision at which the next page starts; `None` on the last page.
    next: Option<Revision>,
}

/// Serves records to other members, one call at a time. Holds the cluster ID and the store, or
/// `None` while it is not serving. Clones share the store.
#[derive(Clone, Default)]
pub(crate) struct RepairServer(Arc<Mutex<Option<(u64, Store)>>>);

impl RepairServer {
    pub(crate) fn register_calls(
        &self,
        calls: CallRegistry,
        history: &TermHistory,
    ) -> CallRegistry {
        calls.with_history_check(CALL_NAME, history, self, RepairServer::handle_request)
    }

    /// Starts serving the records of `store`.
    pub(crate) async fn start_serving(&self, cluster_id: u64, store: &Store) {
        *self.0.lock().await = Some((cluster_id, store.clone()));
    }

    /// Returns once no call uses the store any longer.
    pub(crate) async fn stop_serving(&self) {
        self.0.lock().await.take();
    }

    /// Makes calls wait until the result is dropped.
    pub(crate) async fn pause(&self) -> impl Send + use<> {
        self.0.clone().lock_owned().await
    }

    async fn handle_request(self, request: RecordsRequest) -> Result<RecordsResponse, Status> {
        let served_store = self.0.lock_owned().await;
        let task = spawn_blocking(move || match &*served_store {
            Some((cluster_id, store)) if *cluster_id == request.cluster_id => {
                read_records(store, &request)
            }
            Some(_) => Err(Status::permission_denied(
                "this node belongs to another cluster",
            )),
            None => Err(control::node_starting_error()),
        });
        task.await.map_err(internal_error)?
    }
}

fn read_records(store: &Store, request: &RecordsRequest) -> Result<RecordsResponse, Status> {
    let applied = store.applied().map(|point| point.index);
    let mut response = RecordsResponse {
        intact_applied_index: applied.filter(|_| store.damage().is_none()),
        page: String::new(),
        next: None,
    };

    if !request.spans.is_empty() {
        let page = repair::read_for_peer(store, &request.spans, request.with_values)
            .map_err(internal_error)?;
        response.page = STANDARD.encode(page.bytes);
        response.next = page.next;
    }
    Ok(response)
}

fn internal_error(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

/// The parts of the ascending `spans` from the revision `next` on. `None` if those are all of them,
/// so that the fetch would never end.
fn spans_of_next_page(spans: &[RevisionSpan], next: Revision) -> Option<Vec<RevisionSpan>> {
    let remaining: Vec<_> = spans
        .iter()
        .filter(|span| span.end > next)
        .map(|span| span.start.max(next)..span.end)
        .collect();
    (remaining != spans).then_some(remaining)
}

/// What a peer can provide for a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairOffer {
    /// The peer does not answer, or refuses the call.
    Nothing,
    /// Only records, because the peer is damaged itself or has applied nothing.
    Records,
    /// Only a snapshot, because the peer runs a release before 0.1.3.
    Snapshot,
    /// Records, and a snapshot up to this log index.
    RecordsAndSnapshot { applied_index: u64 },
}

impl RepairOffer {
    pub(crate) fn has_records(self) -> bool {
        matches!(
            self,
            RepairOffer::Records | RepairOffer::RecordsAndSnapshot { .. }
        )
    }

    /// Whether the peer may have a snapshot that reaches `index`.
    pub(crate) fn has_snapshot(self, index: u64) -> bool {
        match self {
            RepairOffer::Nothing | RepairOffer::Records => false,
            // A peer before release 0.1.3 does not report its applied index, so its snapshot has to
            // be tried.
            RepairOffer::Snapshot => true,
            RepairOffer::RecordsAndSnapshot { applied_index } => applied_index >= index,
        }
    }
}

/// The other members, as a source of records.
pub(crate) struct RepairPeers {
    client: ControlClient,
    history: TermHistory,
    cluster_id: u64,
    members: Vec<(u64, Member)>,
}

impl RepairPeers {
    pub(crate) fn new(
        identity: &Identity,
        client: &ControlClient,
        history: &TermHistory,
    ) -> RepairPeers {
        let members = identity.members.clone().into_iter();
        RepairPeers {
            client: client.clone(),
            history: history.clone(),
            cluster_id: identity.cluster_id.unwrap_or_default(),
            members: members.filter(|(id, _)| *id != identity.node_id).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Asks all peers concurrently what they can provide, so that an unresponsive peer delays no
    /// other.
    pub(crate) fn request_offers(&self) -> impl Stream<Item = (u64, Member, RepairOffer)> + Unpin {
        let pending = FuturesUnordered::new();
        for (id, member) in self.members.clone() {
            pending.push(async move {
                // A request without spans only asks for the state of the peer's store.
                let with_values = false;
                let offer = match self.call(&member, Vec::new(), with_values).await {
                    Ok(response) => match response.intact_applied_index {
                        Some(applied_index) => RepairOffer::RecordsAndSnapshot { applied_index },
                        None => RepairOffer::Records,
                    },
                    Err(ControlError::Unsupported { .. }) => RepairOffer::Snapshot,
                    Err(_) => RepairOffer::Nothing,
                };
                (id, member, offer)
            });
        }
        pending
    }

    /// Adds a member's records in the ascending `spans` to `fetched`. Returns false, and logs why,
    /// if not all pages have arrived.
    pub(crate) async fn fetch(
        &self,
        member: &Member,
        spans: &[RevisionSpan],
        with_values: bool,
        fetched: &mut RepairRecords,
    ) -> bool {
        let mut spans = spans.to_vec();
        let fetch_pages = async {
            while !spans.is_empty() {
                let response = self
                    .call(member, spans.clone(), with_values)
                    .await
                    .map_err(internal_error)?;
                telemetry::damage::record_fetched_bytes(response.page.len());
                let page = STANDARD.decode(response.page).map_err(internal_error)?;
                fetched.add(&page.into()).map_err(internal_error)?;

                let Some(next) = response.next else {
                    break;
                };
                spans = spans_of_next_page(&spans, next)
                    .ok_or_else(|| internal_error("its next page repeats the previous one"))?;
            }
            Ok::<(), Status>(())
        };

        let result = fetch_pages.await;
        if let Err(error) = &result {
            tracing::warn!(
                peer = member.name,
                error = error.message(),
                "no records from this peer"
            );
        }
        result.is_ok()
    }

    async fn call(
        &self,
        member: &Member,
        spans: Vec<RevisionSpan>,
        with_values: bool,
    ) -> Result<RecordsResponse, ControlError> {
        let request = RecordsRequest {
            cluster_id: self.cluster_id,
            spans,
            with_values,
        };
        // For a member without an address, the call fails on the empty URL.
        let url = member.address().map_or("", String::as_str);
        let request = RequestWithLogSummary::new(&self.history, request);
        self.client
            .call(url, CALL_NAME, &request, RECORDS_TIMEOUT)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_next_page_must_make_progress() {
        let at = |main| Revision { main, sub: 0 };
        let spans = [at(2)..at(4), at(6)..at(9), at(12)..at(13)];

        assert_eq!(spans_of_next_page(&spans, at(1)), None);
        assert_eq!(spans_of_next_page(&spans, at(2)), None);
        assert_eq!(
            spans_of_next_page(&spans, at(7)),
            Some(vec![at(7)..at(9), at(12)..at(13)])
        );
        assert_eq!(spans_of_next_page(&spans, at(13)), Some(Vec::new()));
    }
}
