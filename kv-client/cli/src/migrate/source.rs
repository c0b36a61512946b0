//! The etcd cluster that `migrate` copies. The cutover is the last step of a migration: it stops
//! writes to etcd, and lets the new cluster accept them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek;
use std::path::Path;

use futures::{StreamExt, TryStreamExt, stream};
use kv_client::{Client, Code, Config, Credentials, Error, Watch};
use kv_core::{KeyValue, Record, Revision};
use kv_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, RangeRequest, WatchCreateRequest,
    alarm_request::AlarmAction,
};
use kv_proto::mvccpb::{Event, event::EventType};

use super::is_compacted;
use crate::{Exit, Failure, Global, snapshot};

/// Leases whose TTLs are requested at the same time.
const CONCURRENT_TTL_REQUESTS_MAX: usize = 64;

pub(super) struct SourceCluster {
    client: Client,
    config: Config,
    cluster_id: u64,
    /// An alarm must name a member. Those that stop writes name this one.
    alarm_member_id: u64,
    /// The granted TTLs by lease ID. They can be cached, because they never change.
    cached_ttls_s: BTreeMap<i64, i64>,
}

#[derive(PartialEq, Eq)]
pub(super) struct AuthStatus {
    pub(super) is_enabled: bool,
    /// Increases with each change to users or roles.
    pub(super) revision: u64,
}

impl SourceCluster {
    /// `user` is `NAME:PASSWORD` for etcd. If it is `None`, the global `--user` applies.
    pub(super) async fn connect(
        global: &Global,
        endpoints: &[String],
        user: Option<&str>,
    ) -> Result<SourceCluster, Failure> {
        let config = global.config();
        // `Credentials::new` takes the password from `user`.
        let separate_password = None;
        let config = Config {
            endpoints: endpoints.to_vec(),
            credentials: user
                .map(|user| Credentials::new(user, separate_password))
                .or(config.credentials.clone()),
            ..config
        };

        let client = global.connect(config.clone())?;
        let linearizable = true;
        let response = client
            .member_list(linearizable)
            .await
            .map_err(source_failure)?;
        Ok(SourceCluster {
            client,
            config,
            cluster_id: response.header.map_or(0, |header| header.cluster_id),
            alarm_member_id: response.members.first().map_or(0, |member| member.id),
            cached_ttls_s: BTreeMap::new(),
        })
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    pub(super) fn credentials(&self) -> Option<Credentials> {
        self.config.credentials.clone()
    }

    /// The current revision, from the header of a read of an arbitrary key.
    pub(super) async fn revision(&self) -> Result<i64, Failure> {
        let request = RangeRequest {
            key: "\0".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let header = self.client.range(request).await?.header;
        Ok(header.map_or(0, |header| header.revision))
    }

    /// Saves a backup to an open file. `path` is only for error messages.
    pub(super) async fn save_backup(&self, file: &File, path: &Path) -> Result<(), Failure> {
        let mut last_failure = None;
        for endpoint in &self.config.endpoints {
            match snapshot::download(
                &self.client,
                endpoint,
                file,
                path,
                snapshot::byte_progress_bar("saving"),
            )
            .await
            {
                Ok(_) => return Ok(()),
                // Another member may respond. The file may contain a part of the backup.
                Err(failure) => last_failure = Some(failure),
            }

            let truncated = file.set_len(0).and_then(|()| (&*file).rewind());
            truncated.map_err(|error| snapshot::write_failure(path, &error))?;
        }

        last_failure.map_or(Ok(()), Err)
    }

    /// Watches all keys.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Watch, Failure> {
        let request = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        Ok(self.client.watch(request).await?)
    }

    /// The revision at which etcd has compacted, if it is later than `known_revision`.
    pub(super) async fn newer_compacted_revision(
        &self,
        known_revision: i64,
    ) -> Result<Option<i64>, Failure> {
        // A read fails if its revision is compacted. Revision 0 would select the current one.
        let probed_revision = known_revision.max(1);
        let read = RangeRequest {
            key: "\0".into(),
            revision: probed_revision,
            count_only: true,
            ..RangeRequest::default()
        };
        match self.client.range(read).await {
            Err(error) if is_compacted(&error) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(None),
        }

        // The error of the read does not say at which revision etcd has compacted. The error of a
        // watch does.
        let watch = WatchCreateRequest {
            key: "\0".into(),
            start_revision: probed_revision,
            ..WatchCreateRequest::default()
        };
        let first_item = match self.client.watch(watch).await {
            Ok(watch) => std::pin::pin!(watch.into_stream()).next().await,
            Err(error) => Some(Err(error)),
        };

        match first_item {
            Some(Err(Error::Compacted { revision })) => Ok(Some(revision)),
            Some(Err(error)) => Err(error.into()),
            _ => Ok(None),
        }
    }

    /// The TTLs of all leases, by ID.
    pub(super) async fn lease_ttls(&mut self) -> Result<BTreeMap<i64, i64>, Failure> {
        let leases = self.client.lease_leases().await?.leases;
        let ids: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
        let uncached_ids: Vec<i64> = ids
            .iter()
            .copied()
            .filter(|id| !self.cached_ttls_s.contains_key(id))
            .collect();

        let client = &self.client;
        let requests = stream::iter(uncached_ids).map(|id| async move {
            let with_keys = false;
            let lease = client.lease_time_to_live(id, with_keys).await?;
            Ok::<_, Error>((id, lease.granted_ttl))
        });
        let fetched_ttls: Vec<(i64, i64)> = requests
            .buffer_unordered(CONCURRENT_TTL_REQUESTS_MAX)
            .try_collect()
            .await?;

        // A lease that has ended since has no TTL.
        self.cached_ttls_s
            .extend(fetched_ttls.into_iter().filter(|(_, ttl_s)| *ttl_s > 0));

        let ttls = ids
            .into_iter()
            .filter_map(|id| Some((id, *self.cached_ttls_s.get(&id)?)));
        Ok(ttls.collect())
    }

    /// Returns `None` for etcd before 3.5, which lacks this call.
    pub(super) async fn auth_status(&self) -> Result<Option<AuthStatus>, Failure> {
        match self.client.auth_status().await {
            Ok(status) => Ok(Some(AuthStatus {
                is_enabled: status.enabled,
                revision: status.auth_revision,
            })),
            Err(Error::Rejected {
                code: Code::Unimplemented,
                ..
            }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Rejects a cluster with alarms, unless an interrupted cutover may have raised them.
    pub(super) async fn check_alarms(&self, has_cutover: bool) -> Result<(), Failure> {
        let response = self.client.alarm(AlarmRequest::default()).await?;
        if response.alarms.is_empty() || has_cutover {
            return Ok(());
        }

        Err(Failure::new(
            Exit::Other,
            "etcd has raised alarms, so it may not work correctly",
            "see `etcdctl alarm list`, and solve the problem before migrating",
        ))
    }

    /// Makes etcd reject writes, and returns the revision of the last one.
    ///
    /// With the alarm CORRUPT, etcd changes no key and ends no lease, but still answers reads and
    /// watches. The alarm goes through its log, so every write is either before it, or rejected.
    /// Until etcd 3.5, a later NOSPACE would take the place of CORRUPT, so NOSPACE is raised first.
    pub(super) async fn stop_writes(&self) -> Result<i64, Failure> {
        for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
            self.change_alarm(AlarmAction::Activate, alarm, self.alarm_member_id)
                .await?;
        }
        self.revision().await
    }

    /// Whether etcd still rejects writes, and this is its last revision.
    pub(super) async fn is_read_only_at_revision(&self, revision: i64) -> Result<bool, Failure> {
        let alarms = self.client.alarm(AlarmRequest::default()).await?.alarms;
        let is_stopped = alarms
            .iter()
            .any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        Ok(is_stopped && self.revision().await? == revision)
    }

    /// Undoes [`SourceCluster::stop_writes`].
    pub(super) async fn resume_writes(&self) -> Result<(), Failure> {
        self.disarm_alarms().await.map_err(|failure| Failure {
            message: format!(
                "the cutover has failed, and etcd may still reject writes: {}",
                failure.message
            ),
            hint: "run `etcdctl alarm disarm` if it does".to_owned(),
            ..failure
        })
    }

    async fn disarm_alarms(&self) -> Result<(), Failure> {
        let active_alarms = self.client.alarm(AlarmRequest::default()).await?.alarms;
        let member_ids = members_to_disarm(&active_alarms, self.alarm_member_id);
        for alarm in [AlarmType::Corrupt, AlarmType::Nospace] {
            for member_id in &member_ids {
                self.change_alarm(AlarmAction::Deactivate, alarm, *member_id)
                    .await?;
            }
        }
        Ok(())
    }

    async fn change_alarm(
        &self,
        action: AlarmAction,
        alarm: AlarmType,
        member_id: u64,
    ) -> Result<(), Failure> {
        let request = AlarmRequest {
            action: action.into(),
            member_id,
            alarm: alarm.into(),
        };

        match self.client.alarm(request).await {
            // The request is idempotent, so retry it. If the retry fails, the first attempt may
            // still have been executed.
            Err(first_error @ Error::OutcomeUnknown { .. }) => {
                self.client.alarm(request).await.or(Err(first_error))?
            }
            result => result?,
        };
        Ok(())
    }
}

/// The members for which a cutover may have raised alarms. This run uses `current_id`, but an
/// earlier one may have seen another member list.
///
/// A cutover raises NOSPACE first and disarms it last. A CORRUPT alarm without NOSPACE was
/// therefore raised by etcd itself, and must stay. Disarming a genuine NOSPACE is harmless, because
/// etcd raises it again.
fn members_to_disarm(active_alarms: &[AlarmMember], current_id: u64) -> BTreeSet<u64> {
    active_alarms
        .iter()
        .filter(|alarm| alarm.alarm() == AlarmType::Nospace)
        .map(|alarm| alarm.member_id)
        .chain([current_id])
        .collect()
}

fn source_failure(error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure {
        message: format!("etcd: {}", failure.message),
        ..failure
    }
}

/// The record of an event, and its position: the revision, and the index within it. `last` is the
/// position of the previous record, if any. Returns `None` for an event without a key.
pub(super) fn event_to_record(event: Event, last: Option<Revision>) -> Option<(Revision, Record)> {
    let is_put = event.r#type() == EventType::Put;
    let kv = event.kv?;
    let main = kv.mod_revision;
    let sub = last
        .filter(|last| last.main == main)
        .map_or(0, |last| last.sub + 1);

    let record = if is_put {
        Record::Put(KeyValue {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision,
            mod_revision: main,
            version: kv.version,
            lease: kv.lease,
        })
    } else {
        Record::Delete { key: kv.key }
    };
    Some((Revision { main, sub }, record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_of_earlier_cutovers_are_disarmed_but_real_corruption_is_not() {
        let [current, earlier, corrupted] = [1, 2, 3];
        let active_alarms = [
            (earlier, AlarmType::Nospace),
            (earlier, AlarmType::Corrupt),
            (corrupted, AlarmType::Corrupt),
        ]
        .map(|(member_id, alarm)| AlarmMember {
            member_id,
            alarm: alarm.into(),
        });

        assert_eq!(
            members_to_disarm(&active_alarms, current),
            BTreeSet::from([current, earlier])
        );
    }
}
