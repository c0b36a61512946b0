//! Compares the log with those of the other members before Raft starts, see
//! [`crate::consensus::raft::forks`].
//!
//! A member's *promise* is the highest term and log index that its peers have seen it acknowledge.
//! A `LogSurvey` asks the peers about their logs.

use std::{collections::BTreeSet, io};

use kv_store::Store;
use kv_wal::Wal;
use openraft::EntryPayload;
use tokio::time::timeout;

use super::{Running, error::RunError};
use crate::{
    cluster::{control::ControlClient, log_survey::LogSurvey},
    consensus::{peer::network::Network, raft::forks::PeerLogs},
    data_dir::storage::StorageError,
    format::{
        FormatError,
        entry::{from_wal, position},
        types::RaftPoint,
    },
    node::env::Env,
    runtime::blocking::block_in_place,
};

/// How much of the log is in memory at a time while its last membership is searched.
const READ_BYTES_MAX: usize = 4 << 20;

impl Running {
    /// Loads the list of the terms in the log. From then on, other members can query it, even if
    /// opening the store takes long.
    pub(super) fn load_term_history(&self, wal: &Wal) -> Result<(), FormatError> {
        let identity = self.local_node.lock().identity().clone();
        block_in_place(|| {
            self.term_history
                .recover(identity.node_id, wal, identity.terms)
        })
    }

    /// Asks the other members what this one has promised them, and what their logs contain. Returns
    /// the survey, which continues until the node has caught up.
    pub(super) async fn compare_with_peers(
        &self,
        client: &ControlClient,
        network: &Network,
        wal: &Wal,
        store: &Store,
    ) -> Result<LogSurvey, RunError> {
        // The store's last applied entry, and the membership at that entry.
        let applied_state = RaftPoint::from_store(store).map_err(StorageError::from)?;
        if let Some(applied) = &applied_state.last_applied {
            self.term_history.record_applied(position(applied));
        }

        let survey = self.new_log_survey(client, network).await;
        let (promise_check, ()) =
            tokio::join!(self.check_promises(client, wal, store), survey.query_all());
        promise_check?;

        // If this node was outvoted in an earlier run, these are the voters of the winning side.
        let outvoted_by = self.local_node.lock().identity().outvoted_by.clone();
        let is_outvoted = !outvoted_by.is_empty();
        survey.peers.restore_outvoted_by(outvoted_by);
        // Finding the voters reads the log, so it is skipped unless there is a sign of a fork.
        if is_outvoted || !survey.peers.conflicting_reports().is_empty() {
            let voters = block_in_place(|| latest_voters(wal, &applied_state))
                .map_err(StorageError::LogDisk)?;
            let has_leader = false;
            survey.peers.update_outvoted(&voters, has_leader);
        }
        Ok(survey)
    }

    /// Whether a leader with a quorum is known to have all committed entries of this member. `None`
    /// if there is a rival, so that this member's data may be the only copy of some writes.
    pub(super) async fn leader_has_all_commits(&self, env: &Env) -> Option<bool> {
        let identity = self.local_node.lock().identity().clone();
        let client = ControlClient::new(env.dial.clone(), self.tls.dial.clone());
        let cluster_id = identity.cluster_id.unwrap_or_default();
        let network = Network::new(
            cluster_id,
            identity.node_id,
            env.dial.clone(),
            self.tls.dial.clone(),
        );

        let survey = self.new_log_survey(&client, &network).await;
        survey.query_all().await;
        if survey.peers.has_rival() {
            return None;
        }

        // Without a summary of the local log, nothing shows that a leader has its entries.
        let Some(local_log) = self.term_history.summary() else {
            return Some(false);
        };
        let leader_reports = survey
            .peers
            .reports()
            .into_iter()
            .filter(|report| report.has_quorum);
        Some(
            leader_reports
                .filter_map(|report| report.log)
                .any(|log| log.covers_commits_of(&local_log)),
        )
    }

    async fn new_log_survey(&self, client: &ControlClient, network: &Network) -> LogSurvey {
        let (_, election_timeout) = self.settings.raft_timing();
        // Startup must not depend on name servers, nor on members that do not respond.
        let discovery_urls = timeout(
            election_timeout / 2,
            self.settings.bootstrap.discovery_urls(),
        )
        .await;
        LogSurvey {
            peers: PeerLogs::new(self.term_history.clone(), election_timeout),
            client: client.clone(),
            network: network.clone(),
            local: self.local_node.clone(),
            configured_urls: discovery_urls.unwrap_or_default(),
            timeout: election_timeout / 2,
        }
    }
}

/// The voters with which Raft will start. After a crash, the log can have a later membership than
/// the store.
fn latest_voters(wal: &Wal, applied_state: &RaftPoint) -> io::Result<BTreeSet<u64>> {
    let mut voters = applied_state.membership.membership().voter_ids().collect();
    let mut next_index = applied_state
        .last_applied
        .map_or(0, |applied| applied.index + 1);
    let end_index = wal.last().map_or(0, |last| last.index + 1);

    while next_index < end_index {
        let entries = wal.read(next_index..end_index, READ_BYTES_MAX)?;
        next_index = entries
            .last()
            .map_or(end_index, |last| last.position.index + 1);
        for entry in entries {
            if let EntryPayload::Membership(membership) = from_wal(entry)?.payload {
                voters = membership.voter_ids().collect();
            }
        }
    }

    Ok(voters)
}
