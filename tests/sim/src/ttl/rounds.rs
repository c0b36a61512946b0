//! Applications that write keys with a TTL, lose one of them, and undo or revert that.
//!
//! Each *round* has its own prefix with two keys. One is a heartbeat, which is refreshed
//! concurrently and must never be deleted. The other suffers an [`Incident`]. Nobody else writes
//! these keys, so the round knows the right result. It is abandoned at its first failed request,
//! whose outcome may be unknown. Some rounds end by deleting a batch of keys with alternating TTLs.

use std::time::Duration;

use http::Method;
use kv_core::is_implicit_lease;
use quorate_checkers::history::Keys;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    api::{Api, Failed, RETRY_INTERVAL},
    observations::Case,
};

/// No run lasts this long.
const LONG_TTL_S: i64 = 86_400;
const SHORT_TTL_S: i64 = 2;
/// Each new leader renews a lease, so a round gives up waiting for its expiry after this time.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest pause before an undo or revert. Background tasks of the leader run within it.
const REPAIR_DELAY_MAX: Duration = Duration::from_millis(800);
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(3);
const HEARTBEAT_PAUSE_MAX: Duration = Duration::from_millis(400);
const HEARTBEAT_REFRESHES: usize = 2;
/// More TTLs than the author of a revision could list.
const BATCH_KEYS: i64 = 6;

const GOOD_VALUE: &str = "good";
const BAD_VALUE: &str = "mistake";

/// What happens to a key with a TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Incident {
    PutWithTtl,
    PutWithoutTtl,
    Delete,
    Revocation,
    Expiry,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    Undo,
    Revert,
}

/// An application goes through these in turn. Each sequence of five has every incident.
const SCHEDULE: [(Incident, Repair); 10] = [
    (Incident::PutWithTtl, Repair::Undo),
    (Incident::Revocation, Repair::Revert),
    (Incident::PutWithoutTtl, Repair::Undo),
    (Incident::Delete, Repair::Revert),
    (Incident::Expiry, Repair::Undo),
    (Incident::PutWithTtl, Repair::Revert),
    (Incident::Revocation, Repair::Undo),
    (Incident::PutWithoutTtl, Repair::Revert),
    (Incident::Delete, Repair::Undo),
    (Incident::Expiry, Repair::Revert),
];
/// With this distance in the schedule, two applications meet every incident in three rounds each.
const SCHEDULE_OFFSET: usize = 3;

/// Runs rounds until `shutdown` is cancelled.
pub(super) async fn run(mut api: Api, application: usize, seed: u64, shutdown: CancellationToken) {
    let first_number = (seed % SCHEDULE.len() as u64) as usize + application * SCHEDULE_OFFSET;
    for number in first_number.. {
        let (incident, repair) = SCHEDULE[number % SCHEDULE.len()];
        let prefix = format!("t/{application}/{number}/");
        let round = Round {
            key: format!("{prefix}key"),
            heartbeat_key: format!("{prefix}heartbeat"),
            batch: (0..BATCH_KEYS)
                .map(|index| (format!("{prefix}batch{index}"), LONG_TTL_S + index % 2))
                .collect(),
            prefix,
            incident,
            repair,
            started_at: Instant::now(),
        };

        let case = match Box::pin(round.run(&mut api)).await {
            Ok(()) => Case::RoundCompleted,
            Err(Failed) => {
                // Otherwise the leases of abandoned rounds would add up to the limit.
                while round.clean_up(&mut api).await.is_err() && !shutdown.is_cancelled() {}
                Case::RoundInterrupted
            }
        };
        api.observations.add(case, 1);

        api.client.sleep_up_to(ROUND_PAUSE_MAX).await;
        if shutdown.is_cancelled() {
            return;
        }
    }
}

struct Round {
    prefix: String,
    key: String,
    heartbeat_key: String,
    /// Keys with their TTLs.
    batch: Vec<(String, i64)>,
    incident: Incident,
    repair: Repair,
    started_at: Instant,
}

impl Round {
    async fn run(&self, api: &mut Api) -> Result<(), Failed> {
        let created_at = api
            .put_with_ttl(&self.heartbeat_key, "alive", LONG_TTL_S)
            .await?;

        let mut heartbeat_api = api.fork();
        let (refreshed, repaired) = tokio::join!(
            biased;
            self.refresh_heartbeat(&mut heartbeat_api),
            self.cause_and_repair_incident(api)
        );
        refreshed.and(repaired)?;

        // A refresh would have recreated a deleted key, but with a later revision.
        let heartbeat = api.get(&self.heartbeat_key).await?;
        if !heartbeat.is_some_and(|kv| kv.create_revision == created_at && kv.lease != 0) {
            self.report(api, "a refreshed key was deleted, or has lost its TTL");
        }

        if self.incident == Incident::Delete && api.observations.is_upgraded_since(self.started_at)
        {
            api.put_all_with_ttls(&self.batch).await?;
        }
        self.check_no_lease_is_left(api).await
    }

    async fn refresh_heartbeat(&self, api: &mut Api) -> Result<(), Failed> {
        for _ in 0..HEARTBEAT_REFRESHES {
            api.client.sleep_up_to(HEARTBEAT_PAUSE_MAX).await;
            api.put_with_ttl(&self.heartbeat_key, "alive", LONG_TTL_S)
                .await?;
        }
        Ok(())
    }

    async fn cause_and_repair_incident(&self, api: &mut Api) -> Result<(), Failed> {
        let ttl_s = match self.incident {
            Incident::Expiry => SHORT_TTL_S,
            _ => LONG_TTL_S,
        };
        let good_revision = api.put_with_ttl(&self.key, GOOD_VALUE, ttl_s).await?;

        // A revert then goes back to a value whose own lease was replaced, and did not end.
        let is_refreshed = api.client.random.chance_percent(50);
        if is_refreshed {
            api.put_with_ttl(&self.key, GOOD_VALUE, ttl_s).await?;
        }

        let bad_revision = self.cause_incident(api).await?;
        api.client.sleep_up_to(REPAIR_DELAY_MAX).await;
        let target = match self.repair {
            Repair::Undo => format!("/v1/undo?revision={bad_revision}"),
            Repair::Revert => format!("/v1/revert?prefix={}&to={good_revision}", self.prefix),
        };
        api.rest(Method::POST, &target, "").await?;

        self.check_repair(api, is_refreshed).await
    }

    /// Returns the revision that has changed the key.
    async fn cause_incident(&self, api: &mut Api) -> Result<i64, Failed> {
        match self.incident {
            Incident::PutWithTtl => api.put_with_ttl(&self.key, BAD_VALUE, LONG_TTL_S).await,
            Incident::PutWithoutTtl => api.put(&self.key, BAD_VALUE, None).await,
            Incident::Delete => api.delete(&Keys::Key(self.key.clone())).await,
            Incident::Revocation => {
                let Some(kv) = api.get(&self.key).await? else {
                    self.report(api, "a key is deleted before its TTL has passed");
                    return Err(Failed);
                };
                api.revoke(kv.lease).await
            }
            Incident::Expiry => self.wait_for_expiry(api).await,
        }
    }

    /// Returns the revision that has deleted the key.
    async fn wait_for_expiry(&self, api: &mut Api) -> Result<i64, Failed> {
        sleep(Duration::from_secs(SHORT_TTL_S.unsigned_abs())).await;
        while api.get(&self.key).await?.is_some() {
            if self.started_at.elapsed() > EXPIRY_TIMEOUT {
                return Err(Failed);
            }
            sleep(RETRY_INTERVAL).await;
        }

        let target = format!("/v1/history?key={}&limit=1", self.key);
        let history = api.rest(Method::GET, &target, "").await?;
        // The history is empty after a compaction.
        history["revisions"][0]["revision"].as_i64().ok_or(Failed)
    }

    async fn check_repair(&self, api: &mut Api, is_refreshed: bool) -> Result<(), Failed> {
        let kv = api.get(&self.key).await?;
        let case = match (self.incident, self.repair) {
            (Incident::Revocation, _) => Case::RevokedKeyStaysDeleted,
            (Incident::Expiry, _) => Case::ExpiredKeyStaysDeleted,
            (_, Repair::Undo) => Case::RestoredByUndo,
            (_, Repair::Revert) => Case::RestoredByRevert,
        };

        if matches!(self.incident, Incident::Revocation | Incident::Expiry) {
            // Earlier releases keep a replaced lease, and a revert rightly attaches the key to it.
            let may_have_earlier_lease = is_refreshed
                && self.repair == Repair::Revert
                && !api.observations.is_upgraded_since(self.started_at);
            if kv.is_some() && !may_have_earlier_lease {
                self.report(api, "a key returns although its lease has ended");
            }
        } else if !kv.is_some_and(|kv| kv.value == GOOD_VALUE && kv.lease != 0) {
            self.report(api, "the earlier value is not restored with a lease");
        }

        api.observations.add(case, 1);
        Ok(())
    }

    async fn check_no_lease_is_left(&self, api: &mut Api) -> Result<(), Failed> {
        let leases = self.delete_keys(api).await?;

        // With a member of an earlier release, an application has to revoke them itself.
        if !api.observations.is_upgraded_since(self.started_at) {
            return revoke_all(api, leases).await;
        }

        if leases.is_empty() {
            api.observations.add(Case::NoLeaseLeft, 1);
        } else {
            self.report(api, "replaced or deleted keys leave leases behind");
        }
        Ok(())
    }

    async fn clean_up(&self, api: &mut Api) -> Result<(), Failed> {
        let leases = self.delete_keys(api).await?;
        revoke_all(api, leases).await
    }

    /// Deletes the keys of the round, and returns the leases that remain of them.
    async fn delete_keys(&self, api: &mut Api) -> Result<Vec<i64>, Failed> {
        api.delete(&Keys::Prefix(self.prefix.clone())).await?;

        let mut leases = api.leases().await?;
        let batch_keys = self.batch.iter().map(|(key, _)| key);
        let keys: Vec<&String> = batch_keys.chain([&self.key, &self.heartbeat_key]).collect();
        leases.retain(|&id| keys.iter().any(|key| is_implicit_lease(id, key.as_bytes())));
        Ok(leases)
    }

    fn report(&self, api: &Api, problem: &str) {
        let (prefix, incident, repair) = (&self.prefix, self.incident, self.repair);
        let violation = format!("{problem}: {prefix}, after {incident:?} and {repair:?}");
        api.observations.add_violation(violation);
    }
}

async fn revoke_all(api: &mut Api, leases: Vec<i64>) -> Result<(), Failed> {
    for id in leases {
        api.revoke(id).await?;
    }
    Ok(())
}
