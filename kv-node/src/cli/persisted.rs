//! Completes the flags with what the data directory knows. The directory is only read here: the
//! node locks it later, and reports what is wrong with it then.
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

use super::ConfigError;
use crate::{
    data_dir::{
        identity::{DataDir, DirError, Identity},
        last_start::{AdvertisedUrls, ClusterContext, LastStart},
    },
    format::types::Member,
};

/// The default name with a static list, as in etcd.
pub(super) const DEFAULT_NAME: &str = "default";
/// The extension of default data directories.
pub(super) const DATA_DIR_EXTENSION: &str = "quorate";

/// NAME.quorate in `parent`, unless the data of this node are in another directory there, and the
/// caller would miss them.
pub(super) fn default_data_dir(parent: &Path, flags: &LastStart) -> Result<PathBuf, ConfigError> {
    let name = &flags.name;
    let default_dir = parent.join(format!("{name}.{DATA_DIR_EXTENSION}"));
    if default_dir.exists() {
        return Ok(default_dir);
    }

    if flags.is_unnamed {
        match &find_default_named_dirs(parent)[..] {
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
fn find_default_named_dirs(parent: &Path) -> Vec<PathBuf> {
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
        .filter(|dir| has_default_name(dir) && !DataDir::is_locked(dir))
        .collect();
    dirs.sort();
    dirs
}

/// Whether the directory is named after a member that was started without `--name`.
fn has_default_name(dir: &Path) -> bool {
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
    if let Err(unfinished @ DirError::Unfinished(_)) = DataDir::check_restore_finished(dir) {
        return Err(unfinished.into());
    }

    let restore_error = |error| ConfigError::Restored(Founder::file(dir), error);
    let restored = Founder::load(dir).map_err(restore_error)?;
    // The backup stays in `RESTORE_FILE` until the node has loaded it. This `exists` is like
    // `Path::exists`, but records an I/O error for later diagnosis.
    if kv_wal::internals::incidents::exists(&dir.join(RESTORE_FILE)) {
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
    flags: LastStart,
) -> Result<LastStart, ConfigError> {
    // Another name is ignored like the other flags, unless it is that of another restored member:
    // then the data directories were mixed up.
    if !flags.is_unnamed
        && flags.name != restored.name
        && restored.members.contains_key(&flags.name)
    {
        return Err(ConfigError::RestoredForOther(
            restored.name.clone(),
            flags.name,
        ));
    }

    let urls = restored
        .members
        .get(&restored.name)
        .cloned()
        .unwrap_or_default();
    let is_stale = !flags.peer.is_derived
        && BTreeSet::from_iter(&flags.peer.urls) != BTreeSet::from_iter(&urls);
    if is_stale {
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
            listen: flags.peer.listen,
            is_derived: false,
            stale: if is_stale {
                flags.peer.urls
            } else {
                Vec::new()
            },
        },
        ..flags
    })
}

/// How a member describes itself, if it is restarted with flags that alone would lead to `flags`.
/// `is_dynamic` is whether members find each other with `--join`.
pub(super) fn describe_restarted_member(
    identity: &Identity,
    flags: LastStart,
    is_dynamic: bool,
) -> LastStart {
    let stored_member = identity.members.get(&identity.node_id);
    let situation = ClusterContext {
        is_dynamic,
        has_peers: identity.members.len() > 1,
        // Whether `member update` has replaced its peer URLs.
        is_updated: stored_member.is_some_and(|member| !member.advertised_peer_urls.is_empty()),
    };

    // If the directory has no record of the last start, infer one from the stored membership.
    let inferred = stored_member
        .filter(|member| member.is_started())
        .map(|member| LastStart {
            name: member.name.clone(),
            is_unnamed: flags.is_unnamed,
            zone: member.zone.clone(),
            client: flags.client.clone(),
            peer: AdvertisedUrls::infer_from_member_urls(
                member.advertised_urls().to_vec(),
                &flags.peer,
                situation,
            ),
        });
    let Some(last) = identity.last_start.clone().or(inferred) else {
        return flags;
    };

    let peer = last.peer.resolve_peer_urls(flags.peer.clone(), situation);
    if peer.urls != flags.peer.urls && !situation.is_updated {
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
        name: if flags.is_unnamed {
            last.name
        } else {
            flags.name
        },
        is_unnamed: flags.is_unnamed && last.is_unnamed,
        zone: if flags.zone.is_empty() {
            last.zone
        } else {
            flags.zone
        },
        client: last.client.resolve_client_urls(flags.client),
        peer,
    }
}

/// The peer URL that `member update` has set, if the node does not listen on exactly that URL. The
/// update stays in effect as long as the node advertises the same URLs as before it.
fn mismatched_peer_url<'a>(member: &'a Member, advertised: &AdvertisedUrls) -> Option<&'a String> {
    let is_still_valid = member.advertised_peer_urls == advertised.urls && !member.is_moving();
    member
        .address()
        .filter(|url| is_still_valid && !advertised.listen.contains(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(name: &str, is_unnamed: bool) -> LastStart {
        LastStart {
            name: name.to_owned(),
            is_unnamed,
            ..LastStart::default()
        }
    }

    /// Opens the default data directory as a starting node would, and returns it with its name. It
    /// stays locked until the result is dropped.
    fn open_default_dir(parent: &Path, flags: LastStart) -> (String, DataDir) {
        let path = default_data_dir(parent, &flags).unwrap();
        let dir = DataDir::open(&path).unwrap();
        if dir.load().unwrap().is_none() {
            let mut identity = Identity::new(1);
            identity.last_start = Some(flags);
            dir.save(&identity).unwrap();
        }
        (path.file_name().unwrap().to_str().unwrap().to_owned(), dir)
    }

    #[test]
    fn default_data_dir_is_reused_after_host_name_change() {
        let parent = tempfile::tempdir().unwrap();
        let start = |name, is_unnamed| open_default_dir(parent.path(), flags(name, is_unnamed));
        assert_eq!(start("n1", false).0, "n1.quorate");
        assert_eq!(start("old", true).0, "old.quorate");
        assert_eq!(start("n2", false).0, "n2.quorate");

        let running = start("new", true);
        assert_eq!(running.0, "old.quorate");
        assert_eq!(start("other", true).0, "other.quorate");

        drop(running);
        let error = default_data_dir(parent.path(), &flags("third", true)).unwrap_err();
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
