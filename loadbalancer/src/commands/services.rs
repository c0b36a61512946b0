//! `quorate services`: what is announced, and whether it is healthy.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use kv_client::{Client, Error, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::probe::{Probe, url};
use crate::services::{self, SERVICES};

/// How many keys are listed.
pub const KEYS_MAX: u32 = 1 << 16;
/// How many instances are checked at the same time. Some systems allow a process only 256 open files.
const CHECKS_MAX: usize = 48;

/// Everything below `services/`. The names of its fields are those of the JSON output.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Listing {
    /// The services, by name.
    pub services: Vec<Service>,
    /// The keys that balancers ignore.
    pub rejected: Vec<Rejected>,
    /// Whether there are more than [`KEYS_MAX`] keys.
    pub more: bool,
}

/// A service that has instances or a reservation.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Service {
    /// Its name.
    pub name: String,
    /// The paths that are reserved for it.
    pub reserved: BTreeSet<String>,
    /// Its instances, by name.
    pub instances: Vec<Instance>,
}

/// An instance, and the result of its check.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Instance {
    /// Its name for people.
    pub name: String,
    /// The key of its announcement.
    pub key: String,
    /// Its URL.
    pub address: String,
    /// What it speaks.
    pub protocol: &'static str,
    /// The paths that it announces.
    pub paths: Vec<String>,
    /// Whether it has passed the check.
    pub healthy: bool,
    /// What the check has found.
    pub check: String,
    /// The parts of its announcement that have no effect.
    pub warnings: Vec<String>,
}

/// A key that is neither an announcement nor a reservation.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Rejected {
    /// The key.
    pub key: String,
    /// What is wrong with it.
    pub reason: String,
}

/// Reads the announcements, and checks every instance from this machine.
///
/// # Errors
/// Those of [`Client::range`].
pub async fn list(client: &Client, probe: &Probe) -> Result<Listing, Error> {
    let request = RangeRequest {
        key: SERVICES.into(),
        range_end: prefix_end(SERVICES.as_bytes()),
        limit: KEYS_MAX.into(),
        ..RangeRequest::default()
    };
    let read = client.range(request).await?;
    let (valid, rejected) = parse(&read.kvs);
    let mut services: BTreeMap<&str, Service> = BTreeMap::new();
    let mut checked = stream::iter(&valid)
        .map(|(key, announced)| async move { (announced, check(probe, key, announced).await) })
        .buffer_unordered(CHECKS_MAX);
    while let Some((announced, instance)) = checked.next().await {
        let service = services.entry(&announced.service).or_default();
        match instance {
            Some(instance) => service.instances.push(instance),
            None => service
                .reserved
                .extend(announced.paths.iter().map(ToString::to_string)),
        }
    }
    let finish = |(name, mut service): (&str, Service)| {
        name.clone_into(&mut service.name);
        service
            .instances
            .sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        service
    };
    Ok(Listing {
        services: services.into_iter().map(finish).collect(),
        rejected,
        more: read.more,
    })
}

fn parse(kvs: &[KeyValue]) -> (Vec<(String, services::Instance)>, Vec<Rejected>) {
    let (mut valid, mut rejected) = (Vec::new(), Vec::new());
    for kv in kvs {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        match services::parse(kv).map_err(|error| error.to_string()) {
            Ok(announced) => valid.push((key, announced)),
            Err(reason) => rejected.push(Rejected { key, reason }),
        }
    }
    (valid, rejected)
}

/// `None` for a reservation.
async fn check(probe: &Probe, key: &str, announced: &services::Instance) -> Option<Instance> {
    let seed = announced.seed.as_ref()?;
    let checked = probe.check(seed, announced).await;
    Some(Instance {
        name: announced.name.clone().unwrap_or_else(|| seed.to_string()),
        key: key.to_owned(),
        address: url(seed),
        protocol: services::protocol_name(announced.protocol),
        paths: announced.paths.iter().map(ToString::to_string).collect(),
        healthy: checked.is_ok(),
        check: checked.unwrap_or_else(|failure| failure),
        warnings: announced.ignored.clone(),
    })
}
