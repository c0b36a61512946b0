//! The identity of a node, and how it finds its cluster.
//!
//! The identity is the file with the node's IDs and the last known members. *Founders* are the
//! initial members of a cluster, and a *ballot* is their agreement to bootstrap it.

use kv_backup::Founder;
use kv_store::Store;
use kv_wal::Wal;

use super::{Running, error::RunError, root_password};
use crate::{
    cli::settings::Settings,
    cluster::{
        bootstrap::{
            self, Bootstrap, BootstrapError, StartMode,
            creation::{self, Creation},
        },
        control::ControlClient,
    },
    data_dir::{
        bootstrap_file::BootstrapFile,
        identity::{DataDir, Identity},
    },
    node::{
        Node,
        maintenance::backup::{self, Backup, RestoreError},
    },
};

/// The stored identity, or a new one. `backup_hash` identifies the backup from which the cluster is
/// to be created.
pub(super) fn load_or_create(
    dir: &DataDir,
    settings: &Settings,
    backup_hash: Option<String>,
) -> Result<Identity, RunError> {
    let current_flags = settings.flags_to_persist.clone();
    let stored = match load_or_clear_if_departed(dir, settings)? {
        Some(identity) if is_from_abandoned_bootstrap(&identity, settings)? => {
            // Remove only the identity. A log or a store in the directory belongs to an earlier
            // identity whose file was lost, and may be the last copy of the data.
            dir.remove_identity()?;
            None
        }
        stored => stored,
    };

    let Some(mut identity) = stored else {
        let mut identity = new_identity(settings, backup_hash)?;
        dir.check_log_owner(Some(identity.node_id))?;
        identity.last_start = current_flags;
        // The ID must be stored before the log is created. A static bootstrap stores it later, once
        // the node may use it: that ID is derived from `--initial-cluster`, so a member that has
        // lost its data gets its old ID again. It is then rejected, and must not keep this ID when
        // it is restarted to join.
        if !is_static_bootstrap(settings) {
            dir.save(&identity)?;
        }
        return Ok(identity);
    };

    // A used directory accepts only the backup from which its cluster was created, whose hash is
    // in `restored`.
    if backup_hash.is_some() && backup_hash != identity.restored {
        return Err(RestoreError::DataDirAlreadyUsed(settings.data_dir.clone()).into());
    }
    // Any former member is marked as `removed`. If it is also marked as `left`, its directory may
    // be emptied for a new member, which `load_or_clear_if_departed` has considered.
    if identity.removed {
        return Err(RunError::Removed);
    }
    check_name(&identity, settings)?;

    if identity.last_start != current_flags {
        // Saving adds a checksum, which would make a damaged node ID look valid. So the ID is first
        // compared with that in the log.
        dir.check_log_owner(Some(identity.node_id))?;
        identity.last_start = current_flags;
        // A full disk must not keep a member from starting. The next change of the identity stores
        // this as well.
        if let Err(error) = dir.save(&identity) {
            tracing::warn!(%error, "cannot record the name and addresses of this node");
        }
    }
    Ok(identity)
}

/// Rejects a `--name` which shows that data directories have been mixed up: another member has that
/// name, or `--initial-cluster` still lists the stored name. Any other new name renames the member,
/// as in etcd.
fn check_name(identity: &Identity, settings: &Settings) -> Result<(), BootstrapError> {
    // A member that a client has added has no name until this node has received the membership.
    let stored_member = identity.members.get(&identity.node_id);
    let Some(stored_member) =
        stored_member.filter(|member| member.is_started() && member.name != settings.name)
    else {
        return Ok(());
    };
    let Bootstrap::Static { members, .. } = &settings.bootstrap else {
        return Ok(());
    };

    let is_taken = identity
        .members
        .values()
        .any(|other| other.name == settings.name);
    if is_taken || members.contains_key(&stored_member.name) {
        let owner = stored_member.name.clone();
        let name = settings.name.clone();
        return Err(BootstrapError::OtherMember { owner, name });
    }
    Ok(())
}

/// Decides how to start a node that has found its cluster, but stopped before its log had an entry.
/// `None` if the current flags lead to the same cluster, so that the normal bootstrap can run.
/// Other flags are ignored, because they could create a second cluster.
fn resume_interrupted_bootstrap(identity: Identity, settings: &Settings) -> Option<StartMode> {
    if let Some(ballot) = identity.ballot {
        return Some(StartMode::CreateCluster(ballot.founders));
    }

    // A member gets client URLs through an entry in the log. If none has any, the stored members
    // are still the initial ones.
    let is_founder = identity.members.contains_key(&identity.node_id)
        && identity
            .members
            .values()
            .all(|member| member.client_urls.is_empty());
    let flags_lead_to_same_cluster = match &settings.bootstrap {
        // These flags only join a cluster, whereas a founder still has to create it.
        Bootstrap::Static { existing: true, .. } => !is_founder,
        Bootstrap::Static { members, token, .. } => {
            let token = backup::bootstrap_token(token, identity.restored.as_deref());
            let ids =
                bootstrap::derive_static_ids(members, &token, &settings.name, &settings.peer_urls);
            ids.is_ok_and(|ids| {
                (Some(ids.cluster_id), ids.node_id) == (identity.cluster_id, identity.node_id)
            })
        }
        Bootstrap::Dynamic { .. } | Bootstrap::Srv { .. } => false,
    };

    if flags_lead_to_same_cluster {
        None
    } else if is_founder {
        Some(StartMode::CreateCluster(identity.members))
    } else {
        Some(StartMode::Join)
    }
}

/// Whether this node creates a cluster from a static list.
fn is_static_bootstrap(settings: &Settings) -> bool {
    matches!(
        settings.bootstrap,
        Bootstrap::Static {
            existing: false,
            ..
        }
    )
}

/// Loads the stored identity. If the member has left its cluster, its directory is emptied for a
/// new member, unless the static list would give it the old ID again.
fn load_or_clear_if_departed(
    dir: &DataDir,
    settings: &Settings,
) -> Result<Option<Identity>, RunError> {
    let identity = dir.load()?;
    if let Some(successor) = identity.as_ref().and_then(|identity| identity.replaced_by) {
        return Err(RunError::Replaced(successor));
    }

    let has_left_cluster = identity.as_ref().is_some_and(|identity| identity.left);
    if is_static_bootstrap(settings) || !has_left_cluster {
        return Ok(identity);
    }

    tracing::info!(
        "this member has left its cluster: rejoining as a new member, without the old data"
    );
    dir.clear()?;
    Ok(None)
}

/// Whether an identity was created with different flags, such as a wrong token, and the node never
/// got further than waiting for the other founders. Such an identity can safely be discarded.
fn is_from_abandoned_bootstrap(identity: &Identity, settings: &Settings) -> Result<bool, RunError> {
    let has_only_waited =
        identity.cluster_id.is_none() && identity.ballot.is_none() && !identity.log_created;
    if !is_static_bootstrap(settings) || !has_only_waited || identity.removed {
        return Ok(false);
    }
    Ok(new_identity(settings, identity.restored.clone())?.node_id != identity.node_id)
}

/// Checks that `--initial-cluster` lists this node with the URLs that it advertises.
pub(super) fn check_initial_cluster(settings: &Settings) -> Result<(), BootstrapError> {
    if let Bootstrap::Static {
        members,
        token,
        existing: false,
    } = &settings.bootstrap
    {
        bootstrap::derive_static_ids(members, token, &settings.name, &settings.peer_urls)?;
    }
    Ok(())
}

/// A new identity; `backup_hash` identifies the backup from which the cluster is to be created.
fn new_identity(settings: &Settings, backup_hash: Option<String>) -> Result<Identity, RunError> {
    let node_id = match &settings.bootstrap {
        Bootstrap::Static {
            members,
            token,
            existing: false,
        } => {
            // With a backup, the token includes its hash, so the restored cluster gets new IDs.
            let token = backup::bootstrap_token(token, backup_hash.as_deref());
            bootstrap::derive_static_ids(members, &token, &settings.name, &settings.peer_urls)?
                .node_id
        }
        _ if backup_hash.is_some() => return Err(RestoreError::NotAnInitialMember.into()),
        Bootstrap::Static { .. } | Bootstrap::Dynamic { .. } | Bootstrap::Srv { .. } => {
            rand::random::<u64>().max(1)
        }
    };

    let mut identity = Identity::new(node_id);
    identity.restored = backup_hash;
    Ok(identity)
}

impl Running {
    /// Decides how this node starts: it creates a cluster with other founders, joins one, or
    /// continues from its log.
    pub(super) async fn bootstrap(
        &self,
        client: &ControlClient,
        log_is_empty: bool,
        had_cluster_id: bool,
    ) -> Result<StartMode, RunError> {
        if !log_is_empty {
            if !had_cluster_id {
                return Err(RunError::IdentityLost(
                    self.settings.data_dir.join("identity.json"),
                ));
            }
            // Fails if the cluster was replaced, a member runs an incompatible release, or this
            // member is already running elsewhere.
            self.check_peers(client).await?;
            return Ok(StartMode::Restart);
        }

        let identity = self.local_node.lock().identity().clone();
        if had_cluster_id
            && let Some(start) = resume_interrupted_bootstrap(identity.clone(), &self.settings)
        {
            return Ok(start);
        }

        // The nodes that have called this address because they expect a member of their cluster
        // here. They show that a cluster exists already.
        let callers = &self.control.callers;
        match &self.settings.bootstrap {
            Bootstrap::Static {
                members,
                existing: true,
                ..
            } => {
                let peer_urls: Vec<String> = members.values().flatten().cloned().collect();
                Ok(creation::create_or_join(
                    &self.local_node,
                    client,
                    &peer_urls,
                    Creation::Never,
                    callers,
                    &self.startup_status,
                )
                .await?)
            }
            Bootstrap::Static { members, token, .. } => {
                let token = backup::bootstrap_token(token, identity.restored.as_deref());
                let ids = bootstrap::derive_static_ids(
                    members,
                    &token,
                    &self.settings.name,
                    &self.settings.peer_urls,
                )?;
                // `quorate snapshot restore` writes the `Founder` file if it is given the members.
                // The old cluster may then still run at their addresses, because members are often
                // restored one after the other.
                let replaces_cluster =
                    identity.restored.is_some() && Founder::file(&self.settings.data_dir).exists();
                Ok(creation::create_static_cluster(
                    &self.local_node,
                    client,
                    ids,
                    replaces_cluster,
                    callers,
                    &self.startup_status,
                )
                .await?)
            }
            Bootstrap::Dynamic { join, expect } => {
                let creation = match expect {
                    Some(founder_count) => Creation::WithFounders(*founder_count),
                    // The new cluster would be open to all clients.
                    None if root_password::find_variable().is_some() => Creation::Never,
                    None => Creation::OnRequest(BootstrapFile::in_dir(&self.settings.data_dir)),
                };
                Ok(creation::create_or_join(
                    &self.local_node,
                    client,
                    join,
                    creation,
                    callers,
                    &self.startup_status,
                )
                .await?)
            }
            Bootstrap::Srv {
                domain,
                suffix,
                existing,
            } => {
                let srv_urls =
                    creation::wait_for_srv_urls(domain, suffix, &self.startup_status).await;
                let creation = if *existing {
                    Creation::Never
                } else {
                    Creation::WithFounders(srv_urls.len())
                };
                Ok(creation::create_or_join(
                    &self.local_node,
                    client,
                    &srv_urls,
                    creation,
                    callers,
                    &self.startup_status,
                )
                .await?)
            }
        }
    }

    /// Restores the backup from which this cluster is created, if there is one and it has not been
    /// restored yet.
    pub(super) async fn restore_backup(
        &self,
        wal: &Wal,
        store: &Store,
        start: &StartMode,
    ) -> Result<(), RunError> {
        if self.local_node.lock().identity().restored.is_none() {
            return Ok(());
        }

        let is_empty_node =
            wal.last().is_none() && wal.vote().is_none() && store.applied().is_none();
        let dir = self.settings.data_dir.clone();
        let store = store.clone();
        // `Some` only if the backup has yet to be restored.
        let founders = match start {
            StartMode::CreateCluster(founders) if is_empty_node => Some(founders.clone()),
            _ => None,
        };
        if founders.is_some() {
            tracing::info!("restoring the backup from which the cluster is created");
            self.startup_status
                .send_replace("restoring a backup".to_owned());
        }

        let verified_backup = self.backup.clone();
        crate::runtime::blocking::spawn_blocking(move || {
            let backup = Backup::find(&dir)?.map(|found| verified_backup.unwrap_or(found));
            match (founders, backup) {
                (Some(founders), Some(backup)) => {
                    backup.restore(&store, founders)?;
                    Ok(backup.remove()?)
                }
                (Some(_), None) => Err(RestoreError::Missing(dir).into()),
                // A leftover backup is removed only if the store has data. Beside an empty store,
                // it may be the last copy.
                (None, Some(backup)) if store.applied().is_some() => Ok(backup.remove()?),
                (None, _) => Ok(()),
            }
        })
        .await?
    }

    /// Writes the first entry of the log. Every founder can do this, because the entry is the same.
    pub(super) async fn initialize_cluster(
        &self,
        node: &Node,
        start: &StartMode,
    ) -> Result<(), RunError> {
        let StartMode::CreateCluster(members) = start else {
            return Ok(());
        };
        use openraft::errors::{InitializeError, RaftError};
        match node.inner.raft.initialize(members.clone()).await {
            // `NotAllowed` means that this node already has an entry or a vote, for example from a
            // founder that was faster.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(RunError::Initialize(error.into())),
        }
    }
}
