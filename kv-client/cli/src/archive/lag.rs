//! `archive verify`: whether the archive keeps up with the cluster.
//!
//! The lag is the age of the first write that the archive lacks. The age of its newest point would
//! mislead, because an idle cluster uploads nothing.

use std::time::Duration;

use kv_archive::{Archive, Timeline};
use kv_client::{Client, When};
use kv_process::errln;
use tokio::time::{Instant, sleep};

use super::{
    missing_writes::last_revision,
    source::ReadFlags,
    verify::{choose_timeline, fetch_header},
};
use crate::exit::{Exit, Failure};

/// Interval between polls of an archive that may still catch up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const BEHIND_HINT: &str = "run `status` to see why, and check that all members have this URL as --archive; meanwhile, save a backup with `snapshot save`";

/// Checks that an archive has reached the revision that the cluster had `max_lag` ago.
pub(super) struct LagCheck {
    required_revision: i64,
    max_lag: Duration,
    started_at: Instant,
    /// How long after `started_at` the revision may still arrive in the archive.
    grace_period: Duration,
}

impl LagCheck {
    /// Requires the revision that was current `max_lag` ago, by the cluster's clock.
    pub(super) async fn start(client: &Client, max_lag: Duration) -> Result<LagCheck, Failure> {
        let (required_revision, grace_period) = match client.revision_at(When::Ago(max_lag)).await {
            Ok(moment) => (moment.revision, Duration::ZERO),
            // The cluster cannot map that time to a revision, for example after a compaction.
            // Instead, require the current revision to arrive within `max_lag`.
            Err(_) => (fetch_header(client).await?.revision, max_lag),
        };

        Ok(LagCheck {
            required_revision,
            max_lag,
            started_at: Instant::now(),
            grace_period,
        })
    }

    /// Polls the archive until it has the required revision or the grace period ends, and returns
    /// the timeline as last read. `timeline` was read before the cluster was queried, so it is read
    /// again if it is behind, even without a grace period.
    pub(super) async fn wait_for_revision(
        &self,
        archive: &Archive,
        read_flags: &ReadFlags,
        mut timeline: Timeline,
    ) -> Result<Timeline, Failure> {
        if last_revision(&timeline) < self.required_revision && !self.grace_period.is_zero() {
            errln!(
                "Waiting up to {:?} for revision {} to arrive in the archive",
                self.grace_period,
                self.required_revision
            );
        }

        while last_revision(&timeline) < self.required_revision {
            let remaining = self.grace_period.saturating_sub(self.started_at.elapsed());
            sleep(remaining.min(POLL_INTERVAL)).await;
            timeline = choose_timeline(archive, read_flags).await?;
            // The sleep has used up the grace period, so that was the last read.
            if remaining <= POLL_INTERVAL {
                break;
            }
        }

        Ok(timeline)
    }

    /// Fails unless the newest point of the archive includes the revision.
    pub(super) fn check(&self, archived_revision: i64) -> Result<(), Failure> {
        if archived_revision >= self.required_revision {
            return Ok(());
        }

        let message = format!(
            "the archive is behind: it ends at revision {archived_revision}, but the cluster had revision {} more than {:?} ago",
            self.required_revision, self.max_lag
        );
        Err(Failure::new(Exit::Other, message, BEHIND_HINT))
    }

    /// Fails if the leader's uploads have been failing for more than `max_lag`. Changes of leases,
    /// users and roles have no revision, so only the leader can tell that they may be missing.
    pub(super) async fn check_reported_lag(&self, client: &Client) -> Result<(), Failure> {
        let (_cluster, copies) = client.cluster_with_copies().await?;
        if let Some(archive) = copies.archive
            && let Some(error) = archive.error
            && Duration::from_millis(archive.lag_ms) > self.max_lag
        {
            let message = format!(
                "uploads to {} stopped {} s ago: {error}",
                archive.url,
                archive.lag_ms / 1000
            );
            return Err(Failure::new(Exit::Other, message, BEHIND_HINT));
        }
        Ok(())
    }
}
