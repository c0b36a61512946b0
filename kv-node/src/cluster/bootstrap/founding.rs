//! Carries out the decisions of [`super::agree`], and creates clusters from a static list.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv_process::internals::srv_urls;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    BootstrapError, SRV_SERVICE, Start, StaticIds,
    agree::{self, BootstrapStatus, NextAction},
    discover::{self, Answers},
    listening::{Caller, Callers},
    unstarted,
};
use crate::{
    cluster::control::{ControlClient, Hello, Local},
    data_dir::identity::Predecessor,
    format::types::{Ballot, Member},
};

/// Pause between two rounds of requests.
const ROUND_PAUSE: Duration = Duration::from_millis(150);

/// Pause before DNS is asked again for a list of members.
const RECORDS_PAUSE: Duration = Duration::from_secs(1);

/// Shows in `/readyz` and the log what a starting node is waiting for.
pub(crate) type Progress = watch::Sender<String>;

/// Reports what the node is waiting for, and logs it if it has changed.
fn report_progress(progress: &Progress, what: String) {
    progress.send_if_modified(|current| {
        let is_new = *current != what;
        if is_new {
            tracing::info!("{what}");
            *current = what;
        }
        is_new
    });
}

/// Creates the cluster of a static list, once a majority of the list responds and none of them
/// remembers this node as an active or removed member. If this node `replaces` a member of an older
/// cluster, the others may still run at their addresses: members are often restored one after the
/// other.
///
/// # Errors
/// See [`BootstrapError`].
pub(crate) async fn found_static(
    local: &Arc<Mutex<Local>>,
    client: &ControlClient,
    ids: StaticIds,
    replaces: bool,
    callers: &Callers,
    progress: &Progress,
) -> Result<Start, BootstrapError> {
    let urls: Vec<String> = ids
        .members
        .values()
        .flat_map(|member| member.peer_urls.clone())
        .collect();
    let majority = ids.members.len() / 2 + 1;

    // A restored node has data, and is meant to replace the cluster that may still call it.
    let is_empty = local.lock().identity().restored.is_none();
    if is_empty {
        callers.listen().await;
    }

    // A call from a member that joined later proves that this very cluster exists. That remains
    // true when the calls end because this member is removed.
    let joined_later = |caller: &Caller| {
        caller.cluster_id == ids.cluster_id && !ids.members.contains_key(&caller.member_id)
    };
    let mut caller = None;
    loop {
        let mut answers = discover::ask_all(client, &urls, ids.node_id).await?;
        let is_elsewhere =
            |cluster_id: Option<u64>| cluster_id.is_some_and(|id| id != ids.cluster_id);
        let elsewhere = answers
            .values()
            .find(|(_, hello)| is_elsewhere(hello.seen.cluster_id));
        let elsewhere = elsewhere.map(|(url, _)| url.clone());
        if replaces {
            answers.retain(|_, (_, hello)| !is_elsewhere(hello.seen.cluster_id));
        }
        let backup = local.lock().identity().restored.clone();
        let differing = exclude_other_backups(&mut answers, &ids, backup.as_deref());
        refuse_other_backup(&answers, &ids, backup)?;
        refuse_reused_id(&answers, &ids)?;
        // If a node of the list belongs to a cluster already, the others must not create a second
        // one, unless that is what they have done before. Its ID may differ from that in the list:
        // a single node that is to be extended often had the URL of localhost.
        let listed = || {
            answers
                .iter()
                .filter(|(id, _)| ids.members.contains_key(id))
        };
        let is_founded =
            listed().any(|(_, (_, hello))| hello.seen.cluster_id == Some(ids.cluster_id));
        let found = 1 + listed().count();

        caller = caller.filter(joined_later).or(callers.current());
        if let Some(caller) = caller
            && is_empty
            && !is_founded
            && elsewhere.is_none()
        {
            report_progress(progress, caller.explain());
            tokio::time::sleep(ROUND_PAUSE).await;
            continue;
        }

        if found >= majority && (elsewhere.is_none() || is_founded || replaces) {
            local.lock().update(|identity| {
                identity.cluster_id = Some(ids.cluster_id);
                identity.members = ids.members.clone();
            })?;
            return Ok(Start::Found(ids.members));
        }
        let what = match elsewhere {
            Some(url) if replaces => format!(
                "waiting for a majority of the restored members: {found} of {majority} found. The node at {url} belongs \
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
                "waiting for a majority of --initial-cluster: {found} of {majority} nodes found"
            ),
        };
        let differing = differing.map(|url| {
            format!(". The node at {url} has another backup or none: restore the same backup on every member")
        });
        report_progress(
            progress,
            what + &differing.unwrap_or_default() + &client.failures(&urls),
        );
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// Removes the answers of founders that lack this node's backup, if the others can still form a
/// majority. Returns the URL of one.
///
/// A node without a backup excludes nobody: it would help to create an empty cluster beside the
/// data.
fn exclude_other_backups(
    answers: &mut Answers,
    ids: &StaticIds,
    ours: Option<&str>,
) -> Option<String> {
    let ours = ours?;
    let differs =
        |hello: &Hello| hello.seen.cluster_id.is_none() && hello.restored.as_deref() != Some(ours);
    let differing = answers.values().filter(|(_, hello)| differs(hello));
    let url = differing.clone().next()?.0.clone();
    if differing.count() * 2 >= ids.members.len() {
        return None;
    }
    answers.retain(|_, (_, hello)| !differs(hello));
    Some(url)
}

/// Founders with different backups would create different clusters, each with a part of the list.
fn refuse_other_backup(
    answers: &Answers,
    ids: &StaticIds,
    ours: Option<String>,
) -> Result<(), BootstrapError> {
    // The cluster's ID contains the hash of the backup. Members that have joined since have none.
    let others = answers.values().filter(|(_, hello)| {
        hello.restored != ours && hello.seen.cluster_id != Some(ids.cluster_id)
    });
    let Some((url, hello)) = others.clone().next() else {
        return Ok(());
    };
    // If the cluster runs already, this node may be a member that has lost its data, and the backup
    // with them. Only a majority is certain to know that it has started.
    for (_, hello) in others.filter(|(_, hello)| hello.seen.cluster_id.is_some()) {
        let name = &ids.members[&ids.node_id].name;
        let former = hello
            .members
            .iter()
            .find(|(_, member)| member.name == *name);
        refuse_former(
            name,
            former.map_or(ids.node_id, |(id, _)| *id),
            former.map(|(_, member)| member),
        )?;
    }
    Err(BootstrapError::OtherBackup {
        url: url.clone(),
        ours,
        theirs: hello.restored.clone(),
    })
}

/// A member that has announced itself may have voted and acknowledged entries. If it has lost its
/// data, it must not return with the same ID, even if it was removed. A list that was changed since
/// describes another cluster, but the ID of this node may still be the same.
fn refuse_reused_id(answers: &Answers, ids: &StaticIds) -> Result<(), BootstrapError> {
    let name = &ids.members[&ids.node_id].name;
    let node_id = ids.node_id;
    answers.values().try_for_each(|(_, hello)| {
        let member = hello.members.get(&node_id);
        if hello.seen.cluster_id == Some(ids.cluster_id) || member.is_some() {
            refuse_former(name, node_id, member)
        } else {
            Ok(())
        }
    })
}

/// `member` is what a running cluster knows about this node, which was one of its founders.
fn refuse_former(name: &str, node_id: u64, member: Option<&Member>) -> Result<(), BootstrapError> {
    let name = name.to_owned();
    match member {
        Some(member) if member.client_urls.is_empty() => Ok(()),
        Some(_) => Err(BootstrapError::AlreadyBootstrapped { name, node_id }),
        None => Err(BootstrapError::RemovedBefore { name, node_id }),
    }
}

/// Waits until the SRV records of a domain list members, and returns their peer URLs.
pub(crate) async fn listed(domain: &str, suffix: &str, progress: &Progress) -> Vec<String> {
    loop {
        let why = match srv_urls(SRV_SERVICE, domain, suffix).await {
            Ok(urls) if !urls.is_empty() => return urls,
            Ok(_) => "there are none".to_owned(),
            Err(error) => error.to_string(),
        };
        report_progress(
            progress,
            format!(
                "waiting for SRV records of {domain} that list the members (--discovery-srv): {why}"
            ),
        );
        tokio::time::sleep(RECORDS_PAUSE).await;
    }
}

/// Creates a cluster with the discovered nodes, or joins an existing one.
///
/// # Errors
/// See [`BootstrapError`].
pub(crate) async fn found_or_join(
    local: &Arc<Mutex<Local>>,
    client: &ControlClient,
    join: &[String],
    expect: Option<usize>,
    callers: &Callers,
    progress: &Progress,
) -> Result<Start, BootstrapError> {
    let mut has_listened = false;
    loop {
        let own = local.lock().seen();
        let (urls, unknown) = discover::resolve(join).await;
        let answers = discover::ask_all(client, &urls, own.node_id).await?;
        refuse_two_clusters(&answers)?;
        let seen: BTreeMap<u64, BootstrapStatus> = answers
            .iter()
            .map(|(id, (_, hello))| (*id, hello.seen.clone()))
            .collect();
        let step = match expect {
            Some(expect) => agree::next_step(&own, &seen, expect),
            None => join_only(&seen, join),
        };
        match step {
            NextAction::Join { cluster_id } => {
                let members = members_of(&answers, cluster_id);
                let reserved_id = unstarted::find(&members, local.lock().identity(), &own.member);
                if let Some(id) = reserved_id
                    && !unstarted::claim(client, cluster_id, id, &own, &members).await?
                {
                    report_progress(
                        progress,
                        format!(
                            "waiting for the cluster to confirm the member ID {id:x} that was reserved for this node"
                        ),
                    );
                    tokio::time::sleep(ROUND_PAUSE).await;
                    continue;
                }
                let mut local = local.lock();
                // Start over if this node has agreed to another ballot in the meantime.
                if local.identity().ballot == own.ballot {
                    local.update(|identity| {
                        identity.cluster_id = Some(cluster_id);
                        identity.ballot = None;
                        identity.members = members;
                        identity.predecessors = predecessors_in(&answers);
                        if let Some(reserved_id) = reserved_id {
                            unstarted::take(identity, reserved_id);
                        }
                    })?;
                    return Ok(Start::Join);
                }
            }
            // The responses are outdated after listening, so the ballot is left to the next round.
            NextAction::Write(_) if !has_listened => {
                callers.listen().await;
                has_listened = true;
            }
            NextAction::Write(founders) => match callers.current() {
                None => write_ballot(local, founders)?,
                Some(caller) => {
                    report_progress(progress, caller.explain());
                    tokio::time::sleep(ROUND_PAUSE).await;
                }
            },
            NextAction::Ask(ids) => {
                ask(client, &own.ballot, &answers, &ids).await;
            }
            NextAction::DropBallot => local.lock().update(|identity| identity.ballot = None)?,
            NextAction::Found => {
                if let Some(start) = founded(local, &own)? {
                    return Ok(start);
                }
            }
            NextAction::Wait(mut what) => {
                if !unknown.is_empty() {
                    what += &format!("; cannot resolve {} (--join)", unknown.join(", "));
                }
                report_progress(progress, what + &client.failures(&urls));
                tokio::time::sleep(ROUND_PAUSE).await;
            }
        }
    }
}

/// A node must not guess which of two clusters it should join.
fn refuse_two_clusters(answers: &Answers) -> Result<(), BootstrapError> {
    let mut members = answers
        .values()
        .filter_map(|(url, hello)| hello.seen.cluster_id.map(|cluster_id| (cluster_id, url)));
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

fn join_only(seen: &BTreeMap<u64, BootstrapStatus>, join: &[String]) -> NextAction {
    match seen.values().find_map(|other| other.cluster_id) {
        Some(cluster_id) => NextAction::Join { cluster_id },
        None => NextAction::Wait(format!(
            "no member of a cluster answers at {} (--join)",
            join.join(", ")
        )),
    }
}

/// The members of a cluster: those that responded, and all others that they know.
fn members_of(answers: &Answers, cluster_id: u64) -> BTreeMap<u64, Member> {
    let of_cluster = answers
        .values()
        .filter(|(_, hello)| hello.seen.cluster_id == Some(cluster_id));
    let mut members = BTreeMap::new();
    for (_, hello) in of_cluster {
        members.extend(hello.members.clone());
        members.insert(hello.seen.node_id, hello.seen.member.clone());
    }
    members
}

/// The clusters that the responding cluster has replaced. Members that run an earlier release
/// report none.
fn predecessors_in(answers: &Answers) -> Vec<Predecessor> {
    let mut lists = answers.values().map(|(_, hello)| &hello.predecessors);
    lists
        .find(|list| !list.is_empty())
        .cloned()
        .unwrap_or_default()
}

/// Stores a new ballot, unless this node has agreed to another node's ballot in the meantime.
fn write_ballot(
    local: &Arc<Mutex<Local>>,
    founders: BTreeMap<u64, Member>,
) -> Result<(), BootstrapError> {
    let mut local = local.lock();
    if local.identity().ballot.is_none() {
        let author = local.identity().node_id;
        let ballot = Ballot {
            author,
            cluster_id: rand::random::<u64>().max(1),
            founders,
        };
        local.update(|identity| identity.hold(ballot))?;
    }
    Ok(())
}

async fn ask(client: &ControlClient, ballot: &Option<Ballot>, answers: &Answers, ids: &[u64]) {
    let Some(ballot) = ballot else { return };
    for id in ids {
        let (url, _) = &answers[id];
        if let Err(error) = client.agree(url, ballot).await {
            tracing::debug!(url, %error, "cannot ask an initial member to agree");
        }
    }
    tokio::time::sleep(ROUND_PAUSE).await;
}

/// Founds the cluster, unless this node's ballot has changed since `own` was read.
fn founded(
    local: &Arc<Mutex<Local>>,
    own: &BootstrapStatus,
) -> Result<Option<Start>, BootstrapError> {
    let mut local = local.lock();
    let Some(ballot) = own
        .ballot
        .clone()
        .filter(|ballot| local.identity().ballot.as_ref() == Some(ballot))
    else {
        return Ok(None);
    };
    tracing::info!(
        cluster_id = format!("{:x}", ballot.cluster_id),
        "all initial members agree to bootstrap the cluster"
    );
    local.update(|identity| {
        identity.cluster_id = Some(ballot.cluster_id);
        identity.members = ballot.founders.clone();
    })?;
    Ok(Some(Start::Found(ballot.founders)))
}
