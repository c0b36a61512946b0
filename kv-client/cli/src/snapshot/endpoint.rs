//! Chooses the endpoint from which a backup is saved.
//!
//! A member sends what it has stored without asking the others, because it may hold the last copy.
//! So a linearizable read must first prove that the member has all acknowledged writes.

use kv_client::{Client, Config};

use crate::{archive::fetch_header, exit::Failure, global::Global};

/// An endpoint from which a backup can be saved.
pub(super) struct BackupEndpoint {
    pub(super) client: Client,
    pub(super) address: String,
    /// The revision that the backup must reach, or 0 if it may be stale. A balancer can pass the
    /// read and the download to different members.
    pub(super) revision_min: i64,
}

impl BackupEndpoint {
    /// The first endpoint, whatever its state.
    pub(super) fn first(global: &Global) -> Result<BackupEndpoint, Failure> {
        Ok(BackupEndpoint {
            client: global.connect(global.config())?,
            address: global.endpoints.first().cloned().unwrap_or_default(),
            revision_min: 0,
        })
    }

    /// The first endpoint that serves a linearizable read.
    pub(super) async fn first_up_to_date(global: &Global) -> Result<BackupEndpoint, Failure> {
        let mut first_failure = None;
        for address in &global.endpoints {
            let client = global.connect(Config {
                endpoints: vec![address.clone()],
                ..global.config()
            })?;
            match fetch_header(&client).await {
                Ok(header) => {
                    return Ok(BackupEndpoint {
                        client,
                        address: address.clone(),
                        revision_min: header.revision,
                    });
                }
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }

        let mut failure = first_failure
            .unwrap_or_else(|| Failure::usage("there is no endpoint", "pass --endpoints"));
        failure.hint += "; to back up a member that lacks a quorum, or a standby, use `snapshot save --allow-stale`";
        Err(failure)
    }
}
