//! Chooses the endpoint from which a backup is saved.
//!
//! A member sends what it has stored without asking the others, because it may hold the last copy.
//! So a linearizable read must first prove that the member has all acknowledged writes.

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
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
    fn connect(global: &Global, address: &str) -> Result<BackupEndpoint, Failure> {
        let config = Config {
            endpoints: vec![address.to_owned()],
            ..global.config()
        };
        Ok(BackupEndpoint {
            client: global.connect(config)?,
            address: address.to_owned(),
            revision_min: 0,
        })
    }

    /// The endpoint with the highest revision among those that respond, whatever its state.
    pub(super) async fn most_advanced(global: &Global) -> Result<BackupEndpoint, Failure> {
        if let [only] = &global.endpoints[..] {
            return BackupEndpoint::connect(global, only);
        }

        let probes = global.endpoints.iter().map(async |address| {
            let endpoint = BackupEndpoint::connect(global, address)?;
            let header = endpoint.client.status(address).await?.header;
            Ok((header.map(|header| header.revision), endpoint))
        });
        let (mut responders, mut failures) = (Vec::new(), Vec::new());
        for result in join_all(probes).await {
            match result {
                Ok(responder) => responders.push(responder),
                Err(failure) => failures.push(failure),
            }
        }

        let best = responders.into_iter().max_by_key(|(revision, _)| *revision);
        best.map(|(_, endpoint)| endpoint)
            .ok_or_else(|| combine(failures))
    }

    /// The endpoint that is the first to serve a linearizable read.
    pub(super) async fn up_to_date(global: &Global) -> Result<BackupEndpoint, Failure> {
        let probes = global.endpoints.iter().map(async |address| {
            let mut endpoint = BackupEndpoint::connect(global, address)?;
            endpoint.revision_min = fetch_header(&endpoint.client).await?.revision;
            Ok(endpoint)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();

        let mut failures = Vec::new();
        while let Some(result) = probes.next().await {
            match result {
                Ok(endpoint) => return Ok(endpoint),
                Err(failure) => failures.push(failure),
            }
        }

        let mut failure = combine(failures);
        failure.hint += "; to back up a member that lacks a quorum, or a standby, use `snapshot save --allow-stale` with its own address";
        Err(failure)
    }
}

/// The first failure, with the messages of the other endpoints too.
fn combine(failures: Vec<Failure>) -> Failure {
    let combined = failures.into_iter().reduce(|mut first, other| {
        if !first.message.contains(&other.message) {
            first.message = format!("{}; {}", first.message, other.message);
        }
        first
    });
    combined.unwrap_or_else(|| Failure::usage("there is no endpoint", "pass --endpoints"))
}
