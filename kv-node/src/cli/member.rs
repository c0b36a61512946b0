//! Derives a member's data directory, name, advertised URLs and bootstrap method from the flags.
//!
//! `LastStart` is a node's description of itself, which is saved for its next start.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use kv_process::settings::{trailing_text_warning, trim_and_unquote};
use kv_tls::address::Address;

use super::{Args, ClusterState, ConfigError, persisted, similar_dirs};
use crate::{
    cluster::bootstrap::Bootstrap,
    data_dir::last_start::{AdvertisedUrls, LastStart},
    runtime::urls::{self, Listen, UrlError},
};

impl Args {
    /// `--data-dir`, or else the default directory in the working directory. Fails if the node
    /// would start empty beside a directory of nearly the same name that has data.
    pub(super) fn resolve_data_dir(&self, from_flags: &LastStart) -> Result<PathBuf, ConfigError> {
        let dir = match &self.data_dir {
            Some(dir) => dir.clone(),
            None => {
                let working_dir = Path::new("");
                let dir = persisted::default_data_dir(working_dir, from_flags)?;
                similar_dirs::resolve_default_dir(dir, self.name.as_deref())?
            }
        };
        similar_dirs::ensure_no_misplaced_data(&dir)?;
        Ok(dir)
    }

    /// The member that the flags and their defaults describe.
    pub(super) fn describe_member(
        &self,
        listen_client: &[Listen],
        listen_peer: &[Listen],
    ) -> Result<LastStart, UrlError> {
        let host = host_name();
        let advertised_urls = |explicit_urls: &[String], listen: &[Listen], flag| {
            Ok::<_, UrlError>(AdvertisedUrls {
                urls: urls::urls_to_advertise(explicit_urls, listen, &host, flag)?,
                listen: listen.iter().flat_map(Listen::urls).collect(),
                is_derived: explicit_urls.is_empty(),
                // Only a member that was restored from a backup can have stale URLs.
                stale: Vec::new(),
            })
        };

        // With `--initial-cluster`, the default name is the same as in etcd.
        let default_name = if self.initial_cluster.is_empty() {
            &host
        } else {
            persisted::DEFAULT_NAME
        };
        let name = self
            .name
            .as_deref()
            .map(trim_and_unquote)
            .filter(|name| !name.is_empty());
        if let Some(warning) = name.and_then(|name| trailing_text_warning("--name", name)) {
            tracing::warn!("{warning}");
        }

        Ok(LastStart {
            name: name.unwrap_or(default_name).to_owned(),
            is_unnamed: name.is_none(),
            zone: self.zone.clone(),
            client: advertised_urls(
                &self.advertise_client_urls,
                listen_client,
                "--advertise-client-urls",
            )?,
            peer: advertised_urls(
                &self.initial_advertise_peer_urls,
                listen_peer,
                "--initial-advertise-peer-urls",
            )?,
        })
    }

    pub(super) fn bootstrap_method(
        &self,
        name: &str,
        peer_urls: &[String],
    ) -> Result<Bootstrap, ConfigError> {
        if !self.discovery_srv.is_empty() {
            if !self.join.is_empty() || !self.initial_cluster.is_empty() {
                // DNS and another flag would both specify the members.
                return Err(ConfigError::MembersTwice);
            }
            return Ok(Bootstrap::Srv {
                domain: self.discovery_srv.clone(),
                suffix: self.discovery_srv_name.clone(),
                existing: self.initial_cluster_state == ClusterState::Existing,
            });
        }

        if !self.join.is_empty() {
            for host in self.join.iter().filter(|host| !host.is_empty()) {
                host.parse::<Address>()
                    .map_err(|error| UrlError::Address("--join", error))?;
            }
            return Ok(Bootstrap::Dynamic {
                join: self
                    .join
                    .iter()
                    .map(|host| with_scheme(host, peer_urls))
                    .collect(),
                expect: self.bootstrap_expect.map(usize::from),
            });
        }

        let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
        // Templates leave a comma after the last member.
        for pair in self.initial_cluster.iter().filter(|pair| !pair.is_empty()) {
            let parts = pair
                .split_once('=')
                .map(|(name, url)| (trim_and_unquote(name), trim_and_unquote(url)));
            let Some((name, url)) = parts.filter(|(name, _)| !name.is_empty()) else {
                return Err(ConfigError::InitialCluster(pair.clone()));
            };

            let url = urls::normalize(url, "--initial-cluster")?;
            members.entry(name.to_owned()).or_default().push(url);
        }

        if members.is_empty() {
            // As in etcd: without a list, the cluster consists of this node alone.
            members.insert(name.to_owned(), peer_urls.to_vec());
        }
        Ok(Bootstrap::Static {
            members,
            token: self.initial_cluster_token.clone(),
            existing: self.initial_cluster_state == ClusterState::Existing,
        })
    }
}

/// Fails if two initial members have the same URL, because only one of them could run.
pub(super) fn reject_duplicate_urls(bootstrap: &Bootstrap) -> Result<(), ConfigError> {
    let Bootstrap::Static { members, .. } = bootstrap else {
        return Ok(());
    };

    let mut names_by_url = BTreeMap::new();
    for (name, urls) in members {
        for url in urls {
            if names_by_url
                .insert(url, name)
                .is_some_and(|other| other != name)
            {
                return Err(ConfigError::DuplicateUrl(url.clone()));
            }
        }
    }
    Ok(())
}

/// This machine's name, as other machines on its network know it.
pub(super) fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Adds `https://` to a host without a scheme if this node's own peer URLs use TLS.
fn with_scheme(host: &str, peer_urls: &[String]) -> String {
    if urls::any_https(peer_urls) && !host.contains("://") {
        format!("https://{host}")
    } else {
        host.to_owned()
    }
}
