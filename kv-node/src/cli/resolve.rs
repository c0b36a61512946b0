//! Validates the flags against each other, and converts them into [`Settings`].

use std::time::Duration;

use super::{
    Args, ConfigError, error::ELECTION_HEARTBEATS_MIN, member::reject_duplicate_urls, persisted,
    request_limits, settings::Settings,
};
use crate::{
    api::Browsers,
    cluster::{bootstrap::Bootstrap, membership::autopilot::Policy},
    node::{
        Limits,
        maintenance::{corruption::CorruptionChecks, retention::Retention, schedule::Schedule},
    },
    runtime::urls,
    security::auth::{AuthOptions, TokenKind},
};

/// Default of `--quota-backend-bytes`.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// More than fits on any disk. Clients read the quota as a signed number.
const NO_QUOTA_BYTES: u64 = i64::MAX as u64;
/// Maximum size of the Raft log on disk. At most half of it is retained for followers that lag.
const LOG_BYTES_MAX: u64 = 2 << 30;

/// A smaller `--snapshot-count` is raised to this, because purging the log more often is wasted
/// work.
const SNAPSHOT_COUNT_MIN: u64 = 10;

impl Args {
    /// The settings that these arguments describe. If the flags omit the member's name, zone or
    /// URLs, those are taken from its data directory.
    ///
    /// # Errors
    /// If the flags contradict each other, or a value is malformed; the message names the flag.
    pub fn into_settings(self) -> Result<Settings, ConfigError> {
        let archive_and_standby = self.copies.options()?;
        // The newest formats that the node may use.
        let formats = self.compatibility.formats(&archive_and_standby)?;
        // Reject the flags of etcd that are not supported.
        self.etcd.check()?;

        self.reject_conflicting_flags()?;
        let retention = self.retention()?;
        let compacts_when_full = self.compacts_when_full();

        let listen_client_urls =
            [&self.listen_client_urls[..], &self.listen_client_http_urls].concat();
        let listen_client = urls::parse_listen_urls(&listen_client_urls, "--listen-client-urls")?;
        let listen_metrics =
            urls::parse_listen_urls(&self.listen_metrics_urls, "--listen-metrics-urls")?;
        let listen_peer = urls::parse_listen_urls(&self.listen_peer_urls, "--listen-peer-urls")?;
        self.check_demo_is_local(&listen_peer)?;

        let from_flags = self.describe_member(&listen_client, &listen_peer)?;
        let data_dir = self.resolve_data_dir(&from_flags)?;
        // With a shared directory, the stored name and URLs do not apply: any node continues as any
        // member, under its own name.
        let stored_identity =
            persisted::read_member_identity(&data_dir).filter(|_| !self.shared_data_dir);
        let restored_member = persisted::read_restored_member(&data_dir)?;
        let local_member = match (&restored_member, &stored_identity) {
            (Some(restored_member), _) => {
                persisted::describe_restored_member(restored_member, from_flags)?
            }
            (None, Some(identity)) => {
                let uses_dns_discovery = !self.join.is_empty();
                persisted::describe_restarted_member(identity, from_flags, uses_dns_discovery)
            }
            (None, None) => from_flags,
        };

        let client_urls = local_member.client.urls.clone();
        let peer_urls = local_member.peer.urls.clone();
        if peer_urls.iter().any(|url| url.starts_with("unix"))
            || listen_peer.iter().any(|listen| listen.is_socket)
        {
            return Err(ConfigError::PeerSocket);
        }

        let bootstrap = self.bootstrap_method(&local_member.name, &peer_urls)?;
        // A member has no use for the list any more.
        if stored_identity.is_none() && restored_member.is_none() {
            reject_duplicate_urls(&bootstrap)?;
        }
        let is_static = matches!(bootstrap, Bootstrap::Static { .. } | Bootstrap::Srv { .. });
        let uses_discovery = bootstrap.uses_discovery();
        // A restored member creates its cluster with the members that `snapshot restore` has
        // recorded, whatever the flags say.
        let bootstrap = match restored_member {
            Some(restored_member) => Bootstrap::Static {
                members: restored_member.members,
                token: restored_member.token,
                existing: false,
            },
            None => bootstrap,
        };

        let local_urls = [&client_urls[..], &peer_urls].concat();
        let stored_members = stored_identity
            .iter()
            .flat_map(|identity| identity.members.values());
        let mut dial_urls = bootstrap.urls();
        dial_urls.extend(
            stored_members
                .flat_map(|member| &member.peer_urls)
                .map(String::as_str),
        );
        let tls = self
            .tls
            .config(&listen_client, &listen_peer, &local_urls, &dial_urls)?;

        // Decides which web pages may send requests.
        let browsers = Browsers::new(&self.cors, &self.host_whitelist, &local_urls)?;
        let auth = self.auth_options()?;
        let quota_bytes = self.quota_bytes();
        let ipv4_only = self.is_ipv4_only(&local_urls);

        Ok(Settings {
            data_dir,
            wal_dir: self.wal_dir(),
            shares_data_dir: self.shared_data_dir,
            name: local_member.name.clone(),
            listen_client,
            listen_metrics,
            client_urls,
            listen_peer,
            peer_urls,
            tls,
            zone: local_member.zone.clone(),
            autopilot: self.autopilot_policy(is_static),
            bootstrap,
            cluster_token: Some(self.initial_cluster_token.clone()),
            uses_discovery,
            leave_on_terminate: self.leave_on_terminate,
            max_learners: self.max_learners.into(),
            quota_bytes,
            retention,
            backups: self.backup_dir.map(|dir| Schedule {
                dir,
                interval: self.backup_interval,
                kept: self.backup_keep.into(),
                command: self.backup_command,
            }),
            corruption_checks: CorruptionChecks {
                at_start: self.initial_corrupt_check,
                interval: Some(self.corrupt_check_time).filter(|interval| !interval.is_zero()),
            },
            heartbeat_interval_ms: self.heartbeat_interval,
            election_timeout_ms: self.election_timeout,
            leader_priority: self.leader_priority,
            ipv4_only,
            compacts_when_full,
            etcd_version: self.etcd_version,
            snapshot_count: self.snapshot_count.max(SNAPSHOT_COUNT_MIN),
            log_bytes_max: LOG_BYTES_MAX,
            watch_progress_interval: self.watch_progress_notify_interval,
            limits: Limits {
                max_request_bytes: request_limits::effective_request_bytes(self.max_request_bytes),
                max_txn_ops: self.max_txn_ops,
                request_timeout: Duration::from_millis(self.request_timeout),
            },
            auth,
            browsers,
            audit: self.audit.options(),
            archive_and_standby,
            compatible_with: self.compatibility.release().map(str::to_owned),
            formats,
            memory_budget: self.memory_budget,
            records_grpc_durations: self.metrics == "extensive",
            injects_faults: self.demo,
            name_resolver: crate::consensus::peer::resolver::SYSTEM_RESOLVER.clone(),
            sample_resources: crate::runtime::resources::sample_process,
            free_inodes: crate::runtime::resources::free_inodes,
            // The node probes its links to peers, and logs problems.
            runs_diagnostics: true,
            keyless_leases_max: None,
            flags_to_persist: Some(local_member),
        })
    }

    fn reject_conflicting_flags(&self) -> Result<(), ConfigError> {
        if let Some(dir) = self.wal_dir()
            && self.shared_data_dir
        {
            return Err(ConfigError::Unsupported {
                name: "wal-dir",
                value: dir.display().to_string(),
                why: "with --shared-data-dir, any node must be able to continue as any member",
            });
        }
        if self.election_timeout < ELECTION_HEARTBEATS_MIN * self.heartbeat_interval {
            return Err(ConfigError::ElectionTimeout(
                self.election_timeout,
                self.heartbeat_interval,
            ));
        }
        Ok(())
    }

    /// `--demo` enables fault injection, so other machines must not reach the peer port.
    fn check_demo_is_local(&self, listen_peer: &[urls::Listen]) -> Result<(), ConfigError> {
        if self.demo
            && !listen_peer
                .iter()
                .all(|listen| listen.address.starts_with("127.0.0.1:"))
        {
            return Err(ConfigError::DemoIsPublic);
        }
        Ok(())
    }

    fn auth_options(&self) -> Result<AuthOptions, ConfigError> {
        Ok(AuthOptions {
            kind: TokenKind::parse(&self.auth_token)?,
            simple_ttl: Duration::from_secs(self.auth_token_ttl.into()),
            client_certificates: self.tls.client_cert_auth,
            bcrypt_cost: self.bcrypt_cost,
        })
    }

    /// `--quota-backend-bytes`. As in etcd, 0 is the default quota, and a negative number disables
    /// the quota.
    fn quota_bytes(&self) -> u64 {
        match self.quota_backend_bytes {
            0 => DEFAULT_QUOTA_BYTES,
            limit => u64::try_from(limit).unwrap_or(NO_QUOTA_BYTES),
        }
    }

    /// The policy of the leader's task that promotes learners and replaces failed members.
    fn autopilot_policy(&self, is_static: bool) -> Policy {
        let reap_after = match self.reap_after {
            Some(Duration::ZERO) => None,
            Some(after) => Some(after),
            // etcd never removes a member automatically, and its administrators rely on that.
            None if is_static => None,
            None => Policy::default().reap_after,
        };
        Policy {
            min_voters: self.min_voters.into(),
            max_voters: self.max_voters.into(),
            reap_after,
        }
    }

    /// Whether `0.0.0.0` excludes IPv6. Setups for etcd rely on it to include IPv6, and so does a
    /// node that advertises such an address.
    fn is_ipv4_only(&self, advertised_urls: &[String]) -> bool {
        let advertises_ipv6 = advertised_urls.iter().any(|url| url.contains("://["));
        self.ipv4_only
            .unwrap_or(!self.is_called_as_etcd && !advertises_ipv6)
    }

    /// `--compact-when-full`, which is on unless a retention of 0 asks for all history.
    fn compacts_when_full(&self) -> bool {
        let keeps_all = self
            .auto_compaction_retention
            .as_ref()
            .is_some_and(|text| Retention::parse(&self.auto_compaction_mode, text) == Ok(None));
        self.compact_when_full.unwrap_or(!keeps_all)
    }

    /// How much history is kept regardless of the space; `None` if there is no such limit.
    fn retention(&self) -> Result<Option<Retention>, ConfigError> {
        let mode = &self.auto_compaction_mode;
        let Some(retention) = &self.auto_compaction_retention else {
            return Ok(None);
        };
        Retention::parse(mode, retention).or_else(|error| {
            // Given a duration in this mode, etcd takes its nanoseconds as the number of revisions,
            // which no cluster reaches.
            if mode == "revision" && kv_process::duration::parse(retention).is_some() {
                tracing::warn!(
                    "--auto-compaction-retention {retention} is not a number of revisions, so it has no effect, as in etcd: use \
                     --auto-compaction-mode periodic"
                );
                return Ok(None);
            }
            Err(ConfigError::Retention(retention.clone(), error))
        })
    }
}
