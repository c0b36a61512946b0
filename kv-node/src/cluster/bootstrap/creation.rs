//! Carries out the decisions of [`super::agree`], and creates clusters from a static list.
//!
//! A founder is an initial member, and a ballot is a proposal to create a cluster with certain
//! founders. Nodes discover each other with `hello` requests. `CallerTracker` notices whether an
//! existing cluster still calls this node's peer port, in which case the node must not create an
//! empty one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv_process::srv_urls;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    BootstrapError, SRV_SERVICE, StartMode, StaticIds,
    agree::{self, BootstrapStatus, NextAction},
    discover::{self, HelloResponses, ResolvedNames},
    listening::{CallerTracker, PeerCaller},
    unstarted,
};
use crate::{
    cluster::control::{
        ControlClient, ControlError, HelloResponse, LocalNode, MemberRequest, MemberResponse,
        ProtocolRange,
    },
    data_dir::{bootstrap_file::BootstrapFile, identity::Predecessor},
    format::types::{Ballot, Member},
    runtime::blocking::block_in_place,
};

/// Pause between two rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Pause before DNS is asked again for a list of members.
const DNS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Shows in `/readyz` and the log what a starting node is waiting for.
pub(crate) type ProgressSender = watch::Sender<String>;

/// Reports what the node is waiting for, and logs it if it has changed.
fn report_progress(progress: &ProgressSender, message: String) {
    progress.send_if_modified(|current| {
        let is_new = *current != message;
        if is_new {
            tracing::info!("{message}");
            *current = message;
        }
        is_new
    });
}

/// Creates the cluster of a static list, once a majority of the list responds and none of them
/// remembers this node as an active or removed member. With `replaces_cluster`, the members of an
/// older cluster may still run at their addresses: members are often restored one after the other.
///
/// # Errors
/// See [`BootstrapError`].
pub(crate) async fn create_static_cluster(
    local: &Arc<Mutex<LocalNode>>,
    client: &ControlClient,
    ids: StaticIds,
    replaces_cluster: bool,
    callers: &CallerTracker,
    progress: &ProgressSender,
) -> Result<StartMode, BootstrapError> {
    let urls: Vec<String> = ids
        .members
        .values()
        .flat_map(|member| member.peer_urls.clone())
        .collect();
    let majority = ids.members.len() / 2 + 1;

    // A restored node has data, and is meant to replace the cluster that may still call it.
    let starts_empty = local.lock().identity().restored.is_none();
    if starts_empty {
        callers.wait_for_listening_period().await;
    }

    let mut caller = None;
    loop {
        let mut responses = discover::discover_peers(client, &urls, ids.node_id).await?;
        let is_other_cluster =
            |cluster_id: Option<u64>| cluster_id.is_some_and(|id| id != ids.cluster_id);
        let other_cluster_url = responses
            .values()
            .find(|(_, hello)| is_other_cluster(hello.cluster_id()))
            .map(|(url, _)| url.clone());
        if replaces_cluster {
            responses.retain(|_, (_, hello)| !is_other_cluster(hello.cluster_id()));
        }

        let backup_hash = local.lock().identity().restored.clone();
        let other_backup_url = exclude_other_backups(&mut responses, &ids, backup_hash.as_deref());
        check_same_backup(&responses, &ids, backup_hash)?;
        check_id_not_reused(&responses, &ids)?;

        // The majority consists of this node and the responders whose IDs are in the list.
        let listed_responses = || {
            responses
                .iter()
                .filter(|(id, _)| ids.members.contains_key(id))
        };
        let cluster_exists =
            listed_responses().any(|(_, (_, hello))| hello.cluster_id() == Some(ids.cluster_id));
        let found_count = 1 + listed_responses().count();

        // A call from a member that joined later proves that this very cluster exists. That remains
        // true when the calls end because this member is removed.
        let caller_that_joined_later = caller.filter(|caller: &PeerCaller| {
            caller.cluster_id == ids.cluster_id && !ids.members.contains_key(&caller.member_id)
        });
        caller = caller_that_joined_later.or(callers.active_caller());
        // Wait while a cluster calls this node. Calls are expected if a listed member has already
        // created this cluster, and another cluster at a listed URL is reported further down.
        if let Some(caller) = caller
            && starts_empty
            && !cluster_exists
            && other_cluster_url.is_none()
        {
            report_progress(progress, caller.describe_conflict());
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        // If the node at a listed URL belongs to another cluster, the others must not create a
        // second one, unless they have already done so or are meant to replace it. That node's ID
        // need not be in the list: a single node that is to be extended often had the URL of
        // localhost, from which its ID was derived.
        let is_blocked_by_other_cluster =
            other_cluster_url.is_some() && !cluster_exists && !replaces_cluster;
        if found_count >= majority && !is_blocked_by_other_cluster {
            local.lock().update(|identity| {
                identity.cluster_id = Some(ids.cluster_id);
                identity.members = ids.members.clone();
            })?;
            return Ok(StartMode::CreateCluster(ids.members));
        }

        let mut message = describe_wait(other_cluster_url, replaces_cluster, found_count, majority);
        if let Some(url) = other_backup_url {
            message += &format!(
                ". The node at {url} has another backup or none: restore the same backup on every member"
            );
        }
        report_progress(progress, message + &client.describe_failures(&urls));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells the operator why the cluster of a static list cannot be created yet.
fn describe_wait(
    other_cluster_url: Option<String>,
    replaces_cluster: bool,
    found_count: usize,
    majority: usize,
) -> String {
    match other_cluster_url {
        Some(url) if replaces_cluster => format!(
            "waiting for a majority of the restored members: {found_count} of {majority} found. The node at {url} belongs \
             to another cluster: either it or this node has another backup, other members or another token. If most \
             members serve already from the same backup, restore this node again. To repair one member of a running cluster, \
             do not restore it: let it join with an empty data directory"
        ),
        Some(url) => format!(
            "the node at {url} belongs to another cluster: to join it, add this node (member add) and use \
             --initial-cluster-state existing; to create a new cluster without its data, move the data directory of \
             that node aside"
        ),
        None => format!(
            "waiting for a majority of --initial-cluster: {found_count} of {majority} nodes found"
        ),
    }
}

/// Removes the answers of founders that lack this node's backup, if the others can still form a
/// majority. Returns the URL of one such founder; `None` if nothing was removed.
///
/// A node without a backup excludes no founder. Otherwise it could create an empty cluster while
/// the excluded founders have the data.
fn exclude_other_backups(
    responses: &mut HelloResponses,
    ids: &StaticIds,
    local_backup: Option<&str>,
) -> Option<String> {
    let local_backup = local_backup?;
    let has_other_backup = |hello: &HelloResponse| {
        hello.cluster_id().is_none() && hello.restored_backup_hash() != Some(local_backup)
    };
    let with_other_backup = responses
        .values()
        .filter(|(_, hello)| has_other_backup(hello));
    let url = with_other_backup
        .clone()
        .next()
        .map(|(url, _)| url.clone())?;
    let is_minority = with_other_backup.count() * 2 < ids.members.len();
    if !is_minority {
        return None;
    }

    responses.retain(|_, (_, hello)| !has_other_backup(hello));
    Some(url)
}

/// Fails if a responder starts from another backup than this node. Founders with different backups
/// would create different clusters, each with a part of the list.
fn check_same_backup(
    responses: &HelloResponses,
    ids: &StaticIds,
    local_backup: Option<String>,
) -> Result<(), BootstrapError> {
    // A responder with the expected cluster ID is no mismatch, because that ID depends on the hash
    // of the backup. It may report no backup if it joined after the restore.
    let mismatches = responses.values().filter(|(_, hello)| {
        hello.restored_backup_hash() != local_backup.as_deref()
            && hello.cluster_id() != Some(ids.cluster_id)
    });
    let Some((url, hello)) = mismatches.clone().next() else {
        return Ok(());
    };

    // If the cluster runs already, this node may be a member that has lost its data, including the
    // backup. `check_never_started` returns a more specific error for that case. Every responder is
    // checked, because only a majority is certain to know that the member has started. The member
    // is looked up by name, because its ID depends on the backup.
    for (_, hello) in mismatches.filter(|(_, hello)| hello.cluster_id().is_some()) {
        let name = &ids.members[&ids.node_id].name;
        let former_entry = hello
            .members
            .iter()
            .find(|(_, member)| member.name == *name);
        check_never_started(
            name,
            former_entry.map_or(ids.node_id, |(id, _)| *id),
            former_entry.map(|(_, member)| member),
        )?;
    }

    Err(BootstrapError::BackupMismatch {
        url: url.clone(),
        ours: local_backup,
        theirs: hello.restored_backup_hash().map(str::to_owned),
    })
}

/// Fails if a responder knows that a member with this node's ID has run before. That member may
/// have voted and acknowledged entries, so it must not return without its data, even if it was
/// removed.
///
/// Responders from other clusters count too: editing `--initial-cluster` changes the cluster ID,
/// but may leave this node's ID the same.
fn check_id_not_reused(responses: &HelloResponses, ids: &StaticIds) -> Result<(), BootstrapError> {
    let name = &ids.members[&ids.node_id].name;
    let node_id = ids.node_id;

    for (_, hello) in responses.values() {
        let member = hello.members.get(&node_id);
        if hello.cluster_id() == Some(ids.cluster_id) || member.is_some() {
            check_never_started(name, node_id, member)?;
        }
    }
    Ok(())
}

/// Fails if this node has run as a member before. `member` is what a running cluster knows about
/// this node, which was one of its founders; `None` means that the cluster has removed it.
fn check_never_started(
    name: &str,
    node_id: u64,
    member: Option<&Member>,
) -> Result<(), BootstrapError> {
    let name = name.to_owned();
    match member {
        // A member gets its client URLs when it first starts and announces itself.
        Some(member) if member.client_urls.is_empty() => Ok(()),
        Some(_) => Err(BootstrapError::AlreadyBootstrapped { name, node_id }),
        None => Err(BootstrapError::PreviouslyRemoved { name, node_id }),
    }
}

/// Waits until the SRV records of a domain list members, and returns their peer URLs.
pub(crate) async fn wait_for_srv_urls(
    domain: &str,
    suffix: &str,
    progress: &ProgressSender,
) -> Vec<String> {
    loop {
        let cause = match srv_urls(SRV_SERVICE, domain, suffix).await {
            Ok(urls) if !urls.is_empty() => return urls,
            Ok(_) => "there are none".to_owned(),
            Err(error) => error.to_string(),
        };
        report_progress(
            progress,
            format!(
                "waiting for SRV records of {domain} that list the members (--discovery-srv): {cause}"
            ),
        );
        tokio::time::sleep(DNS_RETRY_INTERVAL).await;
    }
}

/// Whether a node that finds no cluster may create one.
pub(crate) enum Creation {
    /// It only joins.
    Never,
    /// Once it has found this many nodes, including itself.
    WithFounders(usize),
    /// Once an operator has written this file.
    OnRequest(BootstrapFile),
}

/// Creates a cluster with the discovered nodes, or joins an existing one.
///
/// # Errors
/// See [`BootstrapError`].
pub(crate) async fn create_or_join(
    local: &Arc<Mutex<LocalNode>>,
    client: &ControlClient,
    join_hosts: &[String],
    creation: Creation,
    callers: &CallerTracker,
    progress: &ProgressSender,
) -> Result<StartMode, BootstrapError> {
    let mut has_waited_for_callers = false;
    loop {
        let local_status = local.lock().bootstrap_status();
        let ResolvedNames { urls, unresolved } = discover::resolve(join_hosts).await;
        let mut responses = discover::discover_peers(client, &urls, local_status.node_id).await?;
        check_single_cluster(&responses)?;
        let other_token_urls = exclude_other_tokens(&mut responses, &local_status);

        let peers: BTreeMap<u64, BootstrapStatus> = responses
            .iter()
            .map(|(id, (_, hello))| (*id, hello.bootstrap_status().clone()))
            .collect();
        let action = match &creation {
            Creation::Never => next_action_for_joiner(&peers, join_hosts),
            Creation::WithFounders(count) => agree::next_action(&local_status, &peers, *count),
            Creation::OnRequest(file) => {
                next_action_on_request(&local_status, &peers, join_hosts, file)
            }
        };

        match action {
            NextAction::Join { cluster_id } => {
                let members = collect_members(&responses, cluster_id);
                // `member add` may have created a member for this node, which has not started yet.
                let reserved_id = unstarted::find_reserved_id(
                    &members,
                    local.lock().identity(),
                    &local_status.member,
                );
                if let Some(id) = reserved_id
                    && !unstarted::claim_id(client, cluster_id, id, &local_status, &members).await?
                {
                    report_progress(
                        progress,
                        format!(
                            "waiting for the cluster to confirm the member ID {id:x} that was reserved for this node"
                        ),
                    );
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                if reserved_id.is_none() {
                    check_admission(client, cluster_id, &local_status, &responses).await?;
                }

                let mut local = local.lock();
                // Start over if this node has agreed to another ballot in the meantime.
                if local.identity().ballot == local_status.ballot {
                    local.update(|identity| {
                        identity.cluster_id = Some(cluster_id);
                        identity.ballot = None;
                        identity.members = members;
                        identity.predecessors = find_predecessors(&responses);
                        if let Some(reserved_id) = reserved_id {
                            unstarted::adopt_id(identity, reserved_id);
                        }
                    })?;
                    return Ok(StartMode::Join);
                }
            }
            // Before the first ballot, give an existing cluster time to call this node. That
            // outdates the responses, so the ballot is written in the next round.
            NextAction::WriteBallot(_) if !has_waited_for_callers => {
                callers.wait_for_listening_period().await;
                has_waited_for_callers = true;
            }
            NextAction::WriteBallot(founders) => match callers.active_caller() {
                None => write_ballot(local, founders)?,
                Some(caller) => {
                    report_progress(progress, caller.describe_conflict());
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            },
            NextAction::RequestAgreement(founder_ids) => {
                request_agreement(client, &local_status.ballot, &responses, &founder_ids).await;
            }
            NextAction::DropBallot => local.lock().update(|identity| identity.ballot = None)?,
            NextAction::CreateCluster => {
                if let Some(start) = create_from_ballot(local, &local_status)? {
                    return Ok(start);
                }
            }
            NextAction::Wait(mut message) => {
                if !unresolved.is_empty() {
                    message += &format!("; cannot resolve {} (--join)", unresolved.join(", "));
                }
                for url in other_token_urls {
                    message += &format!("; the node at {url} has another --initial-cluster-token");
                }
                report_progress(progress, message + &client.describe_failures(&urls));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Removes the answers of nodes that wait for a cluster with another token, so that they do not
/// become founders of this one. Returns their URLs.
fn exclude_other_tokens(responses: &mut HelloResponses, local: &BootstrapStatus) -> Vec<String> {
    let excluded = responses.extract_if(.., |id, (_, hello)| {
        let tokens = (&local.member.cluster_token, &hello.member().cluster_token);
        // A ballot cannot be withdrawn, so its founders count even if their flags have changed.
        let mut ballots = local.ballot.iter().chain(&hello.seen.ballot);
        let shares_ballot = ballots.any(|ballot| {
            ballot.founders.contains_key(id) && ballot.founders.contains_key(&local.node_id)
        });
        matches!(tokens, (Some(ours), Some(theirs)) if ours != theirs)
            && hello.cluster_id().is_none()
            && !shares_ballot
    });
    excluded.map(|(_, (url, _))| url).collect()
}

/// Fails if the leader would refuse this node. The node asks before it records the cluster in its
/// data directory, so that it can be started with corrected flags afterwards. Without an answer,
/// it goes on: the leader checks the actual request in any case.
async fn check_admission(
    client: &ControlClient,
    cluster_id: u64,
    local: &BootstrapStatus,
    responses: &HelloResponses,
) -> Result<(), BootstrapError> {
    let request = MemberRequest {
        speaks: ProtocolRange::CURRENT,
        cluster_id,
        node_id: local.node_id,
        member: local.member.clone(),
        join: true,
        receives_heartbeats: false,
    };
    let members = responses
        .values()
        .filter(|(_, hello)| hello.cluster_id() == Some(cluster_id));
    for (url, _) in members {
        let mut response = client.preview_admission(url, &request).await;
        if let Ok(MemberResponse::Leader(Some(leader))) = &response
            && let Some(leader_url) = leader.address().cloned()
        {
            response = client.preview_admission(&leader_url, &request).await;
        }
        match response {
            Ok(MemberResponse::Refused(reason)) => {
                return Err(BootstrapError::ClaimRefused(reason));
            }
            Err(ControlError::Unsupported { .. }) => {}
            _ => break,
        }
    }
    Ok(())
}

/// A node must not guess which of two clusters it should join.
fn check_single_cluster(responses: &HelloResponses) -> Result<(), BootstrapError> {
    let mut members = responses
        .values()
        .filter_map(|(url, hello)| hello.cluster_id().map(|cluster_id| (cluster_id, url)));
    let Some((first, url)) = members.next() else {
        return Ok(());
    };

    match members.find(|(other, _)| *other != first) {
        Some((second, other_url)) => Err(BootstrapError::TwoClusters {
            first,
            url: url.clone(),
            second,
            other_url: other_url.clone(),
        }),
        None => Ok(()),
    }
}

/// Decides the next step of a node that never creates a cluster.
fn next_action_for_joiner(
    peers: &BTreeMap<u64, BootstrapStatus>,
    join_hosts: &[String],
) -> NextAction {
    match peers.values().find_map(|other| other.cluster_id) {
        Some(cluster_id) => NextAction::Join { cluster_id },
        None => NextAction::Wait(format!(
            "no member of a cluster answers at {} (--join)",
            join_hosts.join(", ")
        )),
    }
}

/// Decides the next step of a node with `--join`, but without `--bootstrap-expect`.
fn next_action_on_request(
    local: &BootstrapStatus,
    peers: &BTreeMap<u64, BootstrapStatus>,
    join_hosts: &[String],
    file: &BootstrapFile,
) -> NextAction {
    // The file is on one node only. The other founders take part by agreeing to its ballot.
    if let Some(ballot) = &local.ballot {
        let mut cluster_ids = peers.values().filter_map(|peer| peer.cluster_id);
        if cluster_ids.all(|id| id == ballot.cluster_id) {
            return agree::next_action(local, peers, ballot.founders.len());
        }
    }

    let problem = match next_action_for_joiner(peers, join_hosts) {
        NextAction::Wait(problem) => problem,
        action => return action,
    };
    let path = file.path().display();
    match block_in_place(|| file.read()) {
        Ok(Some(founder_count)) => agree::next_action_as_initiator(local, peers, founder_count),
        Ok(None) => NextAction::Wait(format!(
            "{problem}, and this node has no data. If the cluster has lost its data, restore a backup. \
             To create a new, empty cluster, write its number of nodes to {path} on one node"
        )),
        Err(error) => NextAction::Wait(format!("cannot use {path}: {error}")),
    }
}

/// The members of a cluster: those that responded, and all others that they know.
fn collect_members(responses: &HelloResponses, cluster_id: u64) -> BTreeMap<u64, Member> {
    let cluster_responses = responses
        .values()
        .filter(|(_, hello)| hello.cluster_id() == Some(cluster_id));
    let mut members = BTreeMap::new();
    for (_, hello) in cluster_responses {
        members.extend(hello.members.clone());
        members.insert(hello.node_id(), hello.member().clone());
    }
    members
}

/// The clusters that the responding cluster has replaced. Members that run an earlier release
/// report none.
fn find_predecessors(responses: &HelloResponses) -> Vec<Predecessor> {
    let mut lists = responses.values().map(|(_, hello)| &hello.predecessors);
    lists
        .find(|list| !list.is_empty())
        .cloned()
        .unwrap_or_default()
}

/// Stores a new ballot, unless this node has agreed to another node's ballot in the meantime.
fn write_ballot(
    local: &Arc<Mutex<LocalNode>>,
    founders: BTreeMap<u64, Member>,
) -> Result<(), BootstrapError> {
    let mut local = local.lock();
    if local.identity().ballot.is_none() {
        let author = local.identity().node_id;
        let ballot = Ballot {
            author,
            // An ID of 0 means "none" in etcd's protocol.
            cluster_id: rand::random::<u64>().max(1),
            founders,
        };
        local.update(|identity| identity.accept_ballot(ballot))?;
    }
    Ok(())
}

/// Asks these founders to agree to the ballot. The next round of `hello` requests shows
/// whether they did.
async fn request_agreement(
    client: &ControlClient,
    ballot: &Option<Ballot>,
    responses: &HelloResponses,
    founder_ids: &[u64],
) {
    let Some(ballot) = ballot else { return };
    for id in founder_ids {
        let (url, _) = &responses[id];
        if let Err(error) = client.agree(url, ballot).await {
            tracing::debug!(url, %error, "cannot ask an initial member to agree");
        }
    }
    tokio::time::sleep(POLL_INTERVAL).await;
}

/// Founds the cluster, unless this node's ballot has changed since `local_status` was read.
fn create_from_ballot(
    local: &Arc<Mutex<LocalNode>>,
    local_status: &BootstrapStatus,
) -> Result<Option<StartMode>, BootstrapError> {
    let mut local = local.lock();
    let Some(ballot) = local_status.ballot.clone() else {
        return Ok(None);
    };
    if local.identity().ballot.as_ref() != Some(&ballot) {
        return Ok(None);
    }

    tracing::info!(
        cluster_id = format!("{:x}", ballot.cluster_id),
        "all initial members agree to bootstrap the cluster"
    );
    local.update(|identity| {
        identity.cluster_id = Some(ballot.cluster_id);
        identity.members = ballot.founders.clone();
    })?;
    Ok(Some(StartMode::CreateCluster(ballot.founders)))
}
