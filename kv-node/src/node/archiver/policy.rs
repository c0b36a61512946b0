//! Archiving and encryption are cluster-wide settings. A leader that has the flags records them in
//! the cluster configuration. A leader that lacks them refuses to upload and warns, instead of
//! silently archiving less. Only the flag value `none` removes a setting.
//!
//! `recipients` are the public keys for the archive's encryption. An amendment is a log entry that
//! changes the cluster configuration.

use std::time::Duration;

use kv_core::LogCommand;
use kv_proto::copies;
use tokio::time::{Instant, sleep};

use super::{Archiver, publish_report, saturating_millis};
use crate::{
    format::types::ClusterConfig,
    node::{
        Node,
        change_stream::{ArchiveAndStandbyOptions, POLL_INTERVAL},
    },
};

/// Members that have just started need about a second to learn each other's releases.
const RELEASE_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

const NOT_ARCHIVING: &str = "this cluster has an archive, but its leader lacks --archive: give all members the flag, or --archive none to stop archiving";

/// Applies a leader's flags to a cluster configuration.
fn apply_flags(options: &ArchiveAndStandbyOptions, cluster_config: &mut ClusterConfig) {
    if options.archive.is_some() || options.stops_archiving {
        let url = options.archive.as_ref().map(ToString::to_string);
        cluster_config.has_archived &= cluster_config.archive == url;
        cluster_config.archive = url;
    }
    if !options.recipients.is_empty() {
        cluster_config.is_encrypted = true;
        cluster_config.encrypt_to = options.recipients.texts().to_vec();
        cluster_config.has_stopped_encrypting = false;
    } else if options.stops_encrypting && cluster_config.is_encrypted {
        cluster_config.is_encrypted = false;
        cluster_config.encrypt_to.clear();
        cluster_config.has_stopped_encrypting = true;
    }
}

/// Whether a node with these flags would write unencrypted backups, although the cluster requires
/// encryption.
pub(crate) fn lacks_encryption_key(
    options: &ArchiveAndStandbyOptions,
    cluster_config: &ClusterConfig,
) -> bool {
    cluster_config.is_encrypted && options.recipients.is_empty() && !options.stops_encrypting
}

/// The URL of the cluster's archive, if a leader with these flags would fail to maintain it.
fn unmaintained_archive_url(
    options: &ArchiveAndStandbyOptions,
    cluster_config: &ClusterConfig,
) -> Option<String> {
    test_only_bug!("missing-archive-flag-unnoticed" => return None);
    if options.archive.is_some() || options.stops_archiving {
        return None;
    }
    cluster_config.archive.clone()
}

/// While this node leads, keeps the cluster configuration in line with its flags, or reports that
/// the cluster has an archive but this node lacks `--archive`.
pub(crate) async fn run(node: Node, options: ArchiveAndStandbyOptions) {
    let needs_update = |cluster_config: &ClusterConfig| {
        let mut desired = cluster_config.clone();
        apply_flags(&options, &mut desired);
        desired != *cluster_config
    };

    let mut config_updates = node.inner.cluster_config.clone();
    while config_updates
        .wait_for(|cluster_config| {
            needs_update(cluster_config)
                || unmaintained_archive_url(&options, cluster_config).is_some()
        })
        .await
        .is_ok()
    {
        // The condition stays true on a follower, so the loop would spin without this pause.
        sleep(POLL_INTERVAL).await;
        let Some(term) = node.inner.leadership.leading_term() else {
            continue;
        };

        let current_config = node.cluster_config();
        // An amendment is possible only if all members understand a cluster configuration.
        if needs_update(&current_config) && node.can_amend_config() {
            let amendment = LogCommand::Amend(
                current_config
                    .prepare_amendment(|cluster_config| apply_flags(&options, cluster_config)),
            );
            if let Err(error) = node.propose_and_wait_in_term(term, &amendment).await {
                tracing::debug!(%error, "cannot record the archive and encryption settings yet");
            }
        } else if let Some(url) = unmaintained_archive_url(&options, &current_config) {
            report_missing_flag_while_leading(&node, term, url).await;
        }
    }
}

/// Whether the cluster has recorded a timeline in the archive that these flags name.
pub(super) fn has_archived(
    options: &ArchiveAndStandbyOptions,
    cluster_config: &ClusterConfig,
) -> bool {
    cluster_config.has_archived
        && cluster_config.archive == options.archive.as_ref().map(ToString::to_string)
}

impl Archiver<'_> {
    /// Records that the cluster has a timeline in its `file://` archive, as soon as it has one.
    pub(super) async fn record_first_upload(&self) {
        if self.archive.local_path().is_none() {
            return;
        }

        let node = self.node;
        while !has_archived(self.options, &node.cluster_config()) {
            if self.head().is_some() && node.can_amend_config() {
                let amendment = node.cluster_config().prepare_amendment(|cluster_config| {
                    apply_flags(self.options, cluster_config);
                    cluster_config.has_archived = true;
                });
                let amendment = LogCommand::Amend(amendment);
                if let Err(error) = node.propose_and_wait_in_term(self.term, &amendment).await {
                    tracing::debug!(%error, "cannot record the archive's first upload yet");
                }
            }
            node.timer().sleep(POLL_INTERVAL).await;
        }
        tracing::info!("this cluster has a timeline in its archive");
    }
}

async fn report_missing_flag_while_leading(node: &Node, term: u64, url: String) {
    tracing::warn!(archive = url, "{NOT_ARCHIVING}");

    let started_at = Instant::now();
    node.report_while_leading(term, || {
        // Read the cluster configuration each time: a new leader may not have applied the amendment
        // that disabled archiving yet.
        let report = node.cluster_config().archive.clone().map(|url| {
            let mut report = copies::Archive::default();
            report.url = url;
            report.error = Some(NOT_ARCHIVING.to_owned());
            report.is_refused = true;
            report.lag_ms = saturating_millis(started_at.elapsed());
            report
        });
        publish_report(node, report);
    })
    .await;

    publish_report(node, None);
}

/// Waits briefly until the cluster can have a configuration, so that even the first upload has the
/// ID of the cluster's revision history. Does not wait with `--compatible-with`, which may rule a
/// configuration out.
pub(super) async fn wait_for_config_support(node: &Node) {
    while !node.can_amend_config()
        && node.uptime() < RELEASE_DISCOVERY_TIMEOUT
        && node.inner.compatible_with.is_none()
    {
        sleep(POLL_INTERVAL / 4).await;
    }
}

#[cfg(test)]
mod tests {
    use kv_archive::{Archive, Recipients};

    use super::*;

    const PUBLIC_KEY: &str = "age13u3pzerdsg55cj45e4uveltnlprs3f0ar4m630gydjkx97klu5cq6tvrln";

    #[test]
    fn missing_flag_is_rejected_and_only_none_disables_the_setting() {
        let all_flags = ArchiveAndStandbyOptions {
            archive: Some(Archive::open("file:///archive").unwrap()),
            recipients: Recipients::parse([PUBLIC_KEY]).unwrap(),
            ..ArchiveAndStandbyOptions::default()
        };
        let no_flags = ArchiveAndStandbyOptions::default();
        let disabling_flags = ArchiveAndStandbyOptions {
            stops_archiving: true,
            stops_encrypting: true,
            ..ArchiveAndStandbyOptions::default()
        };

        let mut cluster_config = ClusterConfig::default();
        // Each row is a new leader, which inherits the configuration from the rows above.
        for (leader_flags, is_refused) in [
            (&no_flags, false),
            (&all_flags, false),
            (&no_flags, true),
            (&disabling_flags, false),
            (&no_flags, false),
        ] {
            apply_flags(leader_flags, &mut cluster_config);
            assert_eq!(
                lacks_encryption_key(leader_flags, &cluster_config),
                is_refused
            );
            assert_eq!(
                unmaintained_archive_url(leader_flags, &cluster_config).as_deref(),
                is_refused.then_some("file:///archive")
            );
        }
        assert!(
            cluster_config.has_stopped_encrypting,
            "a later archive may be plain"
        );

        apply_flags(&all_flags, &mut cluster_config);
        assert!(!cluster_config.has_stopped_encrypting);
    }
}
