//! `quorate services`: what is announced, and whether it is healthy.
//!
//! `services::ParsedAnnouncement` is an announcement or a reservation as parsed from the store,
//! whereas `Instance` here is a row of the output.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt, stream};
use kv_client::{Client, Error, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::probe::Probe;
use crate::routes;
use crate::services::{self, Announcements, SERVICES_PREFIX};

/// How many keys are listed.
pub const KEYS_MAX: u32 = 1 << 16;
/// How many instances are checked at the same time. Some systems allow a process only 256 open
/// files.
const CHECKS_MAX: usize = 48;

/// Everything below `services/`. The names of its fields are those of the JSON output.
#[derive(Debug, Default, Serialize)]
pub struct Listing {
    /// The services, by name.
    pub services: Vec<Service>,
    /// The keys that balancers ignore.
    pub rejected: Vec<Problem>,
    /// The fields and paths that have no effect, in keys that otherwise do.
    pub warnings: Vec<Problem>,
    /// Whether there are more than [`KEYS_MAX`] keys.
    pub more: bool,
}

/// A service that has instances or a reservation.
#[derive(Debug, Default, Serialize)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// The paths that are reserved for it.
    pub reserved: BTreeSet<String>,
    /// The service's instances, by name.
    pub instances: Vec<Instance>,
}

/// An instance, and the result of its check.
#[derive(Debug, Serialize)]
pub struct Instance {
    /// The instance's display name.
    pub name: String,
    /// The key of its announcement.
    pub key: String,
    /// The instance's URL.
    pub address: String,
    /// The instance's protocol: `http`, `http2` or `grpc`.
    pub protocol: &'static str,
    /// The paths that it announces.
    pub paths: Vec<String>,
    /// Whether it has passed the check.
    pub healthy: bool,
    /// What the check has found.
    pub check: String,
}

/// Something that is wrong with a key.
#[derive(Debug, Serialize)]
pub struct Problem {
    /// The key.
    pub key: String,
    /// What is wrong with it.
    pub reason: String,
}

impl Problem {
    fn new(key: &[u8], reason: String) -> Problem {
        let key = String::from_utf8_lossy(key).into_owned();
        Problem { key, reason }
    }
}

/// Reads the announcements, and checks every instance from this machine.
///
/// # Errors
/// Those of [`Client::range`].
pub async fn list(client: &Client, probe: &Probe) -> Result<Listing, Error> {
    let response = client.range(services_range_request()).await?;
    let (valid, rejected) = parse_announcements(&response.kvs);

    let mut services: BTreeMap<&str, Service> = BTreeMap::new();
    let mut checks = stream::iter(&valid)
        .map(|(key, announcement)| async move {
            (announcement, check_instance(probe, key, announcement).await)
        })
        .buffer_unordered(CHECKS_MAX);
    while let Some((announcement, instance)) = checks.next().await {
        let service = services.entry(&announcement.service).or_default();
        match instance {
            Some(instance) => service.instances.push(instance),
            None => service
                .reserved
                .extend(announcement.paths.iter().map(ToString::to_string)),
        }
    }

    for (name, service) in &mut services {
        service.name = (*name).to_owned();
        service
            .instances
            .sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
    }

    Ok(Listing {
        services: services.into_values().collect(),
        rejected,
        warnings: collect_warnings(&valid),
        more: response.more,
    })
}

/// The parts of the announcement with this key that balancers ignore. `None` if it is not in the
/// store.
pub(super) async fn fetch_warnings(
    client: &Client,
    key: &str,
) -> Result<Option<Vec<Problem>>, Error> {
    let (valid, _) = parse_announcements(&client.range(services_range_request()).await?.kvs);
    if !valid.contains_key(key.as_bytes()) {
        return Ok(None);
    }

    let mut problems = collect_warnings(&valid);
    problems.retain(|problem| problem.key == key);
    Ok(Some(problems))
}

fn services_range_request() -> RangeRequest {
    RangeRequest {
        key: SERVICES_PREFIX.into(),
        range_end: prefix_end(SERVICES_PREFIX.as_bytes()),
        limit: KEYS_MAX.into(),
        ..RangeRequest::default()
    }
}

/// Returns the valid announcements, and why the other keys are rejected.
fn parse_announcements(kvs: &[KeyValue]) -> (Announcements, Vec<Problem>) {
    let mut valid = Announcements::new();
    let mut rejected = Vec::new();
    for kv in kvs {
        let key = kv.key.clone();
        match services::parse_announcement(kv) {
            Ok(announcement) => drop(valid.insert(key, Arc::new(announcement))),
            Err(error) => rejected.push(Problem::new(&key, error.to_string())),
        }
    }
    (valid, rejected)
}

/// The fields and paths that have no effect, including paths that another service has claimed.
fn collect_warnings(valid: &Announcements) -> Vec<Problem> {
    let mut warnings = routes::rejected_claims(valid);
    for (key, announcement) in valid {
        warnings.extend(
            announcement
                .warnings
                .iter()
                .map(|reason| (key.clone(), reason.clone())),
        );
    }

    warnings.sort();
    warnings
        .into_iter()
        .map(|(key, reason)| Problem::new(&key, reason))
        .collect()
}

/// Runs the health check of an announced instance. `None` for a reservation, which has no address.
async fn check_instance(
    probe: &Probe,
    key: &[u8],
    announcement: &services::ParsedAnnouncement,
) -> Option<Instance> {
    let endpoint = announcement.seed.as_ref()?;
    let result = probe.check(endpoint, announcement).await;
    Some(Instance {
        name: announcement
            .name
            .clone()
            .unwrap_or_else(|| endpoint.to_string()),
        key: String::from_utf8_lossy(key).into_owned(),
        address: endpoint.url(),
        protocol: services::protocol_name(announcement.protocol),
        paths: announcement.paths.iter().map(ToString::to_string).collect(),
        healthy: result.is_ok(),
        check: result.unwrap_or_else(|failure| failure),
    })
}
