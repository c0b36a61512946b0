//! Archiving and encryption are cluster-wide settings. A leader that has the flags records them in
//! the cluster configuration. A leader that lacks them refuses to upload and warns, instead of
//! silently archiving less. Only the flag value `none` removes a setting.

use std::time::Duration;

use kv_core::internals::LogCommand;
use kv_proto::copies;
use tokio::time::{Instant, sleep};

use super::{ms, publish};
use crate::{
    format::types::ClusterConfig,
    node::{
        Node,
        change_stream::{CopyOptions, POLL_INTERVAL},
    },
};

/// Members that have just started need about a second to learn each other's releases.
const RELEASES_KNOWN_WITHIN: Duration = Duration::from_secs(3);

const NOT_ARCHIVING: &str = "this cluster has an archive, but its leader lacks --archive: give all members the flag, or --archive none to stop archiving";

/// Applies a leader's flags to a cluster configuration.
fn apply(options: &CopyOptions, cluster_config: &mut ClusterConfig) {
    if options.archive.is_some() || options.stops_archiving {
        cluster_config.archive = options.archive.as_ref().map(ToString::to_string);
    }
    if !options.recipients.is_empty() {
        cluster_config.is_encrypted = true;
        cluster_config.has_stopped_encrypting = false;
    } else if options.stops_encrypting && cluster_config.is_encrypted {
        cluster_config.is_encrypted = false;
        cluster_config.has_stopped_encrypting = true;
    }
}

/// Whether a node with these flags would write a plain copy of a cluster that encrypts them.
pub(crate) fn lacks_key(options: &CopyOptions, cluster_config: &ClusterConfig) -> bool {
    cluster_config.is_encrypted && options.recipients.is_empty() && !options.stops_encrypting
}

/// The URL of the cluster's archive, if a leader with these flags would fail to maintain it.
fn neglected(options: &CopyOptions, cluster_config: &ClusterConfig) -> Option<String> {
    planted!("missing-archive-flag-unnoticed" => return None);
    cluster_config
        .archive
        .clone()
        .filter(|_| options.archive.is_none() && !options.stops_archiving)
}

/// Keeps the cluster configuration in line with the flags while this node leads, or reports that it
/// lacks one.
pub(crate) async fn run(node: Node, options: CopyOptions) {
    let differs = |cluster_config: &ClusterConfig| {
        let mut wanted = cluster_config.clone();
        apply(&options, &mut wanted);
        wanted != *cluster_config
    };
    let mut cluster_configs = node.inner.cluster_config.clone();
    while cluster_configs
        .wait_for(|cluster_config| {
            differs(cluster_config) || neglected(&options, cluster_config).is_some()
        })
        .await
        .is_ok()
    {
        sleep(POLL_INTERVAL).await;
        let Some(term) = node.inner.leadership.leading_term() else {
            continue;
        };
        let seen = node.cluster_config();
        if differs(&seen) && node.may_amend() {
            let amendment = LogCommand::Amend(
                seen.amended(None, |cluster_config| apply(&options, cluster_config)),
            );
            if let Err(error) = node.apply_in_term(term, &amendment).await {
                tracing::debug!(%error, "cannot record the archive and encryption settings yet");
            }
        } else if let Some(url) = neglected(&options, &seen) {
            warn_while_leading(&node, term, url).await;
        }
    }
}

async fn warn_while_leading(node: &Node, term: u64, url: String) {
    tracing::warn!(archive = url, "{NOT_ARCHIVING}");
    let began = Instant::now();
    let report = || {
        // Read the cluster configuration each time: a new leader may not have applied the amendment
        // that disabled archiving yet.
        let report = node.cluster_config().archive.clone().map(|url| {
            let mut report = copies::Archive::default();
            report.url = url;
            report.error = Some(NOT_ARCHIVING.to_owned());
            report.is_refused = true;
            report.lag_ms = ms(began.elapsed());
            report
        });
        publish(node, report);
    };
    node.while_leading(term, report).await;
    publish(node, None);
}

/// Waits briefly until the cluster can have a configuration, so that even its first segment names
/// its history.
pub(super) async fn await_history(node: &Node) {
    while !node.may_amend()
        && node.uptime() < RELEASES_KNOWN_WITHIN
        && node.inner.compatible_with.is_none()
    {
        sleep(POLL_INTERVAL / 4).await;
    }
}

#[cfg(test)]
mod tests {
    use kv_archive::{Archive, Recipients};

    use super::*;

    const KEY: &str = "age13u3pzerdsg55cj45e4uveltnlprs3f0ar4m630gydjkx97klu5cq6tvrln";

    #[test]
    fn a_missing_flag_is_refused_and_only_none_turns_it_off() {
        let complete = CopyOptions {
            archive: Some(Archive::open("file:///archive").unwrap()),
            recipients: Recipients::parse([KEY]).unwrap(),
            ..CopyOptions::default()
        };
        let bare = CopyOptions::default();
        let off = CopyOptions {
            stops_archiving: true,
            stops_encrypting: true,
            ..CopyOptions::default()
        };
        let mut cluster_config = ClusterConfig::default();
        for (leader, is_refused) in [
            (&bare, false),
            (&complete, false),
            (&bare, true),
            (&off, false),
            (&bare, false),
        ] {
            apply(leader, &mut cluster_config);
            assert_eq!(lacks_key(leader, &cluster_config), is_refused);
            assert_eq!(
                neglected(leader, &cluster_config).as_deref(),
                is_refused.then_some("file:///archive")
            );
        }
        assert!(
            cluster_config.has_stopped_encrypting,
            "a later archive may be plain"
        );
        apply(&complete, &mut cluster_config);
        assert!(!cluster_config.has_stopped_encrypting);
    }
}
