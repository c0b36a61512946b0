//! Decides which service owns a path that several claim.
//!
//! A path belongs to the service for which it is reserved. A reservation also covers the paths
//! below it, except those reserved for another service: otherwise any service could claim a longer
//! path and receive what is sent to a page of the owner, such as passwords.
//!
//! Without a reservation, a path stays with its current service as long as that has instances, and
//! otherwise goes to the service with the oldest claim. Such a path covers nothing below it.
//!
//! If the oldest claim always won, a rolling restart would hand the path to another service. If
//! every claim covered the paths below it, the first service at `/` would lock out all others.
//! Reservations are in the store, so all balancers agree on them, also after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::route_path::{Path, covering_prefixes, paths_below};
use crate::services::{Announced, Change};

/// The instances and reservations that name each path. A change costs only as much as the paths
/// that it concerns.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// By path and service.
    all: BTreeMap<Path, BTreeMap<String, Announced>>,
    /// The service for which each path is reserved.
    reserved: BTreeMap<Path, String>,
}

impl Claims {
    /// Records a change. [`Claims::reserve`] must follow for its paths.
    pub(super) fn apply(&mut self, Change { key, old, new }: &Change) {
        for (old, path) in old
            .iter()
            .flat_map(|old| old.paths.iter().map(move |path| (old, path)))
        {
            let Some(services) = self.all.get_mut(path) else {
                continue;
            };
            let Some(own) = services.get_mut(&old.service) else {
                continue;
            };
            own.remove(key);
            if own.is_empty() {
                services.remove(&old.service);
            }
            if services.is_empty() {
                self.all.remove(path);
            }
        }
        let Some(new) = new else { return };
        for path in &new.paths {
            let services = self.all.entry(path.clone()).or_default();
            let own = services.entry(new.service.clone()).or_default();
            own.insert(key.clone(), Arc::clone(new));
        }
    }

    /// Decides whose reservation of a path applies. Returns whether that has changed.
    pub(super) fn reserve(&mut self, path: &Path, holder: Option<&str>) -> bool {
        // The reservation comes first, because its key is the shortest.
        let reservations = self
            .services(path)
            .filter_map(|(_, own)| own.values().next());
        let first = reservations
            .filter(|first| first.seed.is_none())
            .min_by_key(|it| (holder != Some(&it.service), it.since, &it.service));
        match first.map(|it| it.service.clone()) {
            Some(service) => self.reserved.insert(path.clone(), service.clone()) != Some(service),
            None => self.reserved.remove(path).is_some(),
        }
    }

    /// The service for which a path, or else the next one above it, is reserved.
    pub(super) fn reserved_for(&self, path: &Path) -> Option<&str> {
        covering_prefixes(path.as_str())
            .find_map(|path| self.reserved.get(path))
            .map(String::as_str)
    }

    /// The service that gets a path that `holder` has now. `None` if nobody who may have it claims
    /// it.
    pub(super) fn owner(&self, path: &Path, holder: Option<&str>) -> Option<&str> {
        let claimant = |service: &str| Some(self.all.get(path)?.get_key_value(service)?.0.as_str());
        if let Some(service) = self.reserved_for(path) {
            return claimant(service);
        }
        holder.and_then(claimant).or_else(|| {
            let oldest =
                |(service, own): (_, &Announced)| (own.values().map(|it| it.since).min(), service);
            Some(self.services(path).map(oldest).min()?.1)
        })
    }

    /// The announcements whose claim of a path is rejected, by service, and the reason.
    pub(super) fn refused(
        &self,
        path: &Path,
        holder: Option<&str>,
    ) -> impl Iterator<Item = (&str, &Announced, String)> {
        let (how, owner) = match self.reserved_for(path) {
            Some(owner) => ("is reserved for", owner),
            None => ("belongs to", self.owner(path, holder).unwrap_or_default()),
        };
        let others = self
            .services(path)
            .filter(move |(service, _)| *service != owner);
        others.map(move |(service, own)| (service, own, format!("{how} the service {owner}")))
    }

    /// The services that claim a path, each with its announcements that do.
    fn services(&self, path: &Path) -> impl Iterator<Item = (&str, &Announced)> {
        let services = self.all.get(path).into_iter().flatten();
        services.map(|(service, own)| (service.as_str(), own))
    }

    /// The announcements of a service that claim a path.
    pub(super) fn of(&self, path: &Path, service: &str) -> Option<&Announced> {
        self.all.get(path)?.get(service)
    }

    /// The claimed paths below a path.
    pub(super) fn below(&self, path: &Path) -> impl Iterator<Item = &Path> {
        paths_below(&self.all, path)
    }
}

/// The claims that a balancer would refuse if it started now: the key of each, and the reason.
pub(crate) fn refused(announced: &Announced) -> Vec<(Bytes, String)> {
    let mut claims = Claims::default();
    for (key, instance) in announced {
        let key = key.clone();
        let new = Some(Arc::clone(instance));
        claims.apply(&Change {
            key,
            old: None,
            new,
        });
    }
    let paths: Vec<Path> = claims.all.keys().cloned().collect();
    for path in &paths {
        claims.reserve(path, None);
    }
    let mut refused = Vec::new();
    for path in &paths {
        for (_, own, why) in claims.refused(path, None) {
            refused.extend(
                own.keys()
                    .map(|key| (key.clone(), format!("the path {path} {why}"))),
            );
        }
    }
    refused
}
