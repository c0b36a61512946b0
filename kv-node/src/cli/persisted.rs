//! Completes the flags with what is stored in the data directory. The directory is only read here:
//! the node locks it later, and reports what is wrong with it then.
//!
//! This happens before there are `Settings`, because only the command line knows which values the
//! operator gave. The rules are in [`crate::data_dir::last_start`].
//!
//! A `LastStart` is how a node describes itself: its name, zone and URLs. It is also used for the
//! current flags. URLs are derived if the operator gave none. A `Founder` is an initial member of a
//! cluster that starts from a backup.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use kv_backup::{Founder, RESTORE_FILE};
use kv_wal::incidents::exists as exists_recording_io_errors;

use super::ConfigError;
use crate::{
    data_dir::{
        identity::{DataDir, DirError, Identity},
        last_start::{AdvertisedUrls, ClusterContext, LastStart},
    },
    format::types::Member,
};

/// The default name with `--initial-cluster`, as in etcd.
pub(super) const DEFAULT_NAME: &str = "default";
/// The extension of default data directories.
pub(super) const DATA_DIR_EXTENSION: &str = "quorate";

/// Returns NAME.quorate in `parent`. If that does not exist and the node has no `--name`, reuses
/// the directory that it created under an earlier host name.
pub(super) fn default_data_dir(
    parent: &Path,
    from_flags: &LastStart,
) -> Result<PathBuf, ConfigError> {
    let name = &from_flags.name;
    let default_dir = parent.join(format!("{name}.{DATA_DIR_EXTENSION}"));
    if default_dir.exists() {
        return Ok(default_dir);
    }

    if from_flags.is_unnamed {
        match &find_unlocked_dirs_of_unnamed_nodes(parent)[..] {
            [] => {}
            [dir] => {
                tracing::info!(data_dir = %dir.display(), "using the data directory of an earlier start");
                return Ok(dir.clone());
            }
            [first, second, ..] => {
                return Err(ConfigError::WhichDataDir(first.clone(), second.clone()));
            }
        }
    }

    // Do not start with an empty store beside the default data directory of an etcd member.
    let etcd_dirs = [name, DEFAULT_NAME].map(|name| parent.join(format!("{name}.etcd")));
    match etcd_dirs.into_iter().find(|dir| DataDir::is_etcd_dir(dir)) {
        Some(dir) => Err(DirError::Etcd(dir).into()),
        None => Ok(default_dir),
    }
}

/// The data directories that no running node has locked, and that are named after a default name,
/// such as an earlier name of this host.
fn find_unlocked_dirs_of_unnamed_nodes(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(".").join(parent))
        .into_iter()
        .flatten()
        .flatten();
    let dirs = entries.map(|entry| parent.join(entry.file_name()));
    let mut dirs: Vec<PathBuf> = dirs
        .filter(|dir| {
            dir.extension()
                .is_some_and(|extension| extension == DATA_DIR_EXTENSION)
        })
        .filter(|dir| is_dir_of_unnamed_node(dir) && !DataDir::is_locked(dir))
        .collect();
    dirs.sort();
    dirs
}

/// Whether the directory is named after a member that was started without `--name`.
fn is_dir_of_unnamed_node(dir: &Path) -> bool {
    match DataDir::peek_identity(dir).and_then(|identity| identity.last_start) {
        Some(last) => last.is_unnamed && dir.file_stem().is_some_and(|stem| *stem == *last.name),
        // Without a record of the last start, only the fixed default name can be recognized.
        None => dir.file_stem().is_some_and(|stem| stem == DEFAULT_NAME),
    }
}

/// The identity in a data directory, if it is that of a member.
pub(super) fn read_member_identity(dir: &Path) -> Option<Identity> {
    DataDir::peek_identity(dir)
        .filter(|identity| identity.cluster_id.is_some() && !identity.removed)
}

/// The member that `snapshot restore` has created in a data directory, until its node has loaded
/// the backup.
pub(super) fn read_restored_member(dir: &Path) -> Result<Option<Founder>, ConfigError> {
    // An unfinished restore is reported here, because the node locks only a subdirectory of a
    // shared directory and would not notice it later. Other errors are reported when it locks.
    if let Err(unfinished @ DirError::RestoreUnfinished(_)) = DataDir::check_restore_finished(dir) {
        return Err(unfinished.into());
    }

    let restore_error = |error| ConfigError::Restored(Founder::file(dir), error);
    let restored = Founder::load(dir).map_err(restore_error)?;
    // The backup stays in `RESTORE_FILE` until the node has loaded it.
    if exists_recording_io_errors(&dir.join(RESTORE_FILE)) {
        return Ok(restored);
    }

    // A restored member must not start without its data.
    if restored.is_some() && !DataDir::has_identity(dir) {
        return Err(restore_error(io::Error::other("the backup is missing")));
    }
    Ok(None)
}

/// How a restored member describes itself. As in etcd, flags that describe the old cluster have no
/// effect.
pub(super) fn describe_restored_member(
    restored: &Founder,
    from_flags: LastStart,
) -> Result<LastStart, ConfigError> {
    // Another name is ignored like the other flags, unless it is that of another restored member:
    // then the data directories were mixed up.
    if !from_flags.is_unnamed
        && from_flags.name != restored.name
        && restored.members.contains_key(&from_flags.name)
    {
        return Err(ConfigError::RestoredForOther(
            restored.name.clone(),
            from_flags.name,
        ));
    }

    let urls = restored
        .members
        .get(&restored.name)
        .cloned()
        .unwrap_or_default();
    let is_peer_urls_flag_outdated = !from_flags.peer.is_derived
        && BTreeSet::from_iter(&from_flags.peer.urls) != BTreeSet::from_iter(&urls);
    if is_peer_urls_flag_outdated {
        tracing::warn!(
            peer_urls = urls.join(","),
            "--initial-advertise-peer-urls has no effect, because the member was restored with another address: \
             `member update` changes it"
        );
    }

    Ok(LastStart {
        name: restored.name.clone(),
        is_unnamed: restored.name == DEFAULT_NAME,
        peer: AdvertisedUrls {
            urls,
            listen: from_flags.peer.listen,
            is_derived: false,
            // Remember the outdated flag, so that it has no effect until its value changes.
            stale: if is_peer_urls_flag_outdated {
                from_flags.peer.urls
            } else {
                Vec::new()
            },
        },
        ..from_flags
    })
}

/// Merges the description that follows from the current flags with the one from the last start.
/// `uses_dns_discovery` is whether members find each other with `--join`.
pub(super) fn describe_restarted_member(
    identity: &Identity,
    from_flags: LastStart,
    uses_dns_discovery: bool,
) -> LastStart {
    let stored_member = identity.members.get(&identity.node_id);
    let cluster = ClusterContext {
        uses_dns_discovery,
        has_peers: identity.members.len() > 1,
        // `advertised_peer_urls` is only set once `member update` has replaced the peer URLs.
        has_updated_peer_urls: stored_member
            .is_some_and(|member| !member.advertised_peer_urls.is_empty()),
    };

    // If the directory has no record of the last start, infer one from the stored membership.
    let inferred = stored_member
        .filter(|member| member.is_started())
        .map(|member| LastStart {
            name: member.name.clone(),
            is_unnamed: from_flags.is_unnamed,
            zone: member.zone.clone(),
            client: from_flags.client.clone(),
            peer: AdvertisedUrls::infer_from_member_urls(
                member.advertised_urls().to_vec(),
                &from_flags.peer,
                cluster,
            ),
        });
    let Some(last) = identity.last_start.clone().or(inferred) else {
        return from_flags;
    };

    let peer = last
        .peer
        .resolve_peer_urls(from_flags.peer.clone(), cluster);
    if peer.urls != from_flags.peer.urls && !cluster.has_updated_peer_urls {
        tracing::info!(
            peer_urls = peer.urls.join(","),
            "keeping the address in the data directory: a new --initial-advertise-peer-urls or `member update` changes it"
        );
    }
    if let Some(url) = stored_member.and_then(|member| mismatched_peer_url(member, &peer)) {
        tracing::warn!(
            "the other members connect to this node at {url}, which `member update` has set. If that does not lead to \
             --listen-peer-urls, change the flag, or run `member update` again"
        );
    }

    LastStart {
        name: if from_flags.is_unnamed {
            last.name
        } else {
            from_flags.name
        },
        is_unnamed: from_flags.is_unnamed && last.is_unnamed,
        zone: if from_flags.zone.is_empty() {
            last.zone
        } else {
            from_flags.zone
        },
        client: last.client.resolve_client_urls(from_flags.client),
        peer,
    }
}

/// The peer URL that `member update` has set, if the node does not listen on exactly that URL. The
/// update stays in effect as long as the node advertises the same URLs as before it.
fn mismatched_peer_url<'a>(member: &'a Member, advertised: &AdvertisedUrls) -> Option<&'a String> {
    // A member is moving until its node has been reached at the new URLs.
    let is_update_in_effect = member.advertised_peer_urls == advertised.urls && !member.is_moving();
    member
        .address()
        .filter(|url| is_update_in_effect && !advertised.listen.contains(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Values for `is_unnamed`.
    const NAMED_BY_FLAG: bool = false;
    const NAMED_AFTER_HOST: bool = true;

    /// The directory stays locked until this is dropped.
    struct OpenedDir {
        name: String,
        _lock: DataDir,
    }

    fn last_start(name: &str, is_unnamed: bool) -> LastStart {
        LastStart {
            name: name.to_owned(),
            is_unnamed,
            ..LastStart::default()
        }
    }

    /// Opens the default data directory as a starting node would.
    fn open_default_dir(parent: &Path, from_flags: LastStart) -> OpenedDir {
        let path = default_data_dir(parent, &from_flags).unwrap();
        let dir = DataDir::open(&path).unwrap();
        if dir.load().unwrap().is_none() {
            let mut identity = Identity::new(1);
            identity.last_start = Some(from_flags);
            dir.save(&identity).unwrap();
        }
        OpenedDir {
            name: path.file_name().unwrap().to_str().unwrap().to_owned(),
            _lock: dir,
        }
    }

    #[test]
    fn default_data_dir_is_reused_after_host_name_change() {
        let parent = tempfile::tempdir().unwrap();
        let start =
            |name, is_unnamed| open_default_dir(parent.path(), last_start(name, is_unnamed));
        assert_eq!(start("n1", NAMED_BY_FLAG).name, "n1.quorate");
        assert_eq!(start("old", NAMED_AFTER_HOST).name, "old.quorate");
        assert_eq!(start("n2", NAMED_BY_FLAG).name, "n2.quorate");

        // After the host is renamed, the old directory is reused, unless a node has locked it.
        let running = start("new", NAMED_AFTER_HOST);
        assert_eq!(running.name, "old.quorate");
        assert_eq!(start("other", NAMED_AFTER_HOST).name, "other.quorate");

        // With two unlocked candidates, the operator must choose.
        drop(running);
        let error =
            default_data_dir(parent.path(), &last_start("third", NAMED_AFTER_HOST)).unwrap_err();
        assert!(error.to_string().contains("--data-dir"), "{error}");
    }

    #[test]
    fn updated_peer_url_is_reported_if_node_listens_on_the_old_one() {
        let [old, new] = ["http://a:1", "http://a:2"].map(|url| vec![url.to_owned()]);
        let advertised = |urls: &[String], listen: &[String]| AdvertisedUrls {
            urls: urls.to_vec(),
            listen: listen.to_vec(),
            is_derived: false,
            stale: Vec::new(),
        };
        let moved = Member {
            peer_urls: new.clone(),
            advertised_peer_urls: old.clone(),
            ..Member::default()
        };

        assert_eq!(
            mismatched_peer_url(&moved, &advertised(&old, &old)),
            new.first()
        );
        assert_eq!(mismatched_peer_url(&moved, &advertised(&old, &new)), None);
        assert_eq!(mismatched_peer_url(&moved, &advertised(&new, &old)), None);
    }
}
