//! Decides which service owns a path that several claim. An instance claims a path by listing it in
//! its announcement, the key `services/NAME/INSTANCE`. The key `services/NAME` reserves paths for
//! the service.
//!
//! A path belongs to the service for which it is reserved. A reservation also covers the paths
//! below it, except those reserved for another service: otherwise any service could claim a longer
//! path and receive what is sent to a page of the owner, such as passwords.
//!
//! Without a reservation, a path belongs to the service with the oldest claim. Such a path covers
//! nothing below it, because the first service at `/` would otherwise lock out all others. A new
//! instance carries on the claim of its service in the field `claimed_at`, so that a rolling deploy
//! does not hand the path to another service.
//!
//! The owner depends only on the keys in the store, so all balancers agree on it, whenever they
//! were started.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::request::route_path::{Path, covering_prefixes, paths_below};
use crate::services::{AnnouncementChange, Announcements};

/// The instances and reservations that name each path. It is updated incrementally, so a change
/// touches only the paths that it concerns.
#[derive(Debug, Default)]
pub(super) struct PathClaims {
    /// By path and service.
    by_path: BTreeMap<Path, BTreeMap<String, Announcements>>,
    /// The service for which each path is reserved.
    reserved_for: BTreeMap<Path, String>,
}

impl PathClaims {
    /// Records a change. [`PathClaims::update_reservation`] must follow for its paths.
    pub(super) fn apply(&mut self, change: &AnnouncementChange) {
        if let Some(old) = &change.old {
            for path in &old.paths {
                self.remove_claim(path, &old.service, &change.key);
            }
        }

        if let Some(new) = &change.new {
            for path in &new.paths {
                let services = self.by_path.entry(path.clone()).or_default();
                let announcements = services.entry(new.service.clone()).or_default();
                announcements.insert(change.key.clone(), Arc::clone(new));
            }
        }
    }

    fn remove_claim(&mut self, path: &Path, service: &str, key: &Bytes) {
        let Some(services) = self.by_path.get_mut(path) else {
            return;
        };
        let Some(announcements) = services.get_mut(service) else {
            return;
        };

        announcements.remove(key);
        if announcements.is_empty() {
            services.remove(service);
        }
        if services.is_empty() {
            self.by_path.remove(path);
        }
    }

    /// Decides whose reservation of a path applies. Returns whether that has changed.
    pub(super) fn update_reservation(&mut self, path: &Path) -> bool {
        // If a service has a reservation, it sorts first, because its key is a prefix of those of
        // the instances.
        let reservations = self
            .claimants(path)
            .filter_map(|(_, announcements)| announcements.values().next())
            .filter(|announcement| announcement.is_reservation());

        let winner = reservations
            .min_by_key(|reservation| (reservation.create_revision, &reservation.service));

        match winner.map(|reservation| reservation.service.clone()) {
            Some(service) => {
                self.reserved_for.insert(path.clone(), service.clone()) != Some(service)
            }
            None => self.reserved_for.remove(path).is_some(),
        }
    }

    /// The service for which a path, or else its nearest reserved ancestor, is reserved.
    pub(super) fn reserving_service(&self, path: &Path) -> Option<&str> {
        covering_prefixes(path.as_str())
            .find_map(|path| self.reserved_for.get(path))
            .map(String::as_str)
    }

    /// The service that should own a path. `None` if no eligible service claims it.
    pub(super) fn owner(&self, path: &Path) -> Option<&str> {
        if let Some(service) = self.reserving_service(path) {
            let (name, _announcements) = self.by_path.get(path)?.get_key_value(service)?;
            return Some(name);
        }

        let (_, oldest_claimant) = self
            .claimants(path)
            .map(|(service, announcements)| {
                let revisions = announcements
                    .values()
                    .map(|instance| instance.claim_revision(path));
                (revisions.min(), service)
            })
            .min()?;
        Some(oldest_claimant)
    }

    /// The announcements whose claim of a path is rejected, by service, and the reason.
    pub(super) fn rejections(
        &self,
        path: &Path,
    ) -> impl Iterator<Item = (&str, &Announcements, String)> {
        let (relation, owner) = match self.reserving_service(path) {
            Some(owner) => ("is reserved for", owner),
            None => ("belongs to", self.owner(path).unwrap_or_default()),
        };

        let others = self
            .claimants(path)
            .filter(move |(service, _)| *service != owner);
        others.map(move |(service, announcements)| {
            (
                service,
                announcements,
                format!("{relation} the service {owner}"),
            )
        })
    }

    /// The services that claim a path, each with its announcements that do.
    fn claimants(&self, path: &Path) -> impl Iterator<Item = (&str, &Announcements)> {
        let services = self.by_path.get(path).into_iter().flatten();
        services.map(|(service, announcements)| (service.as_str(), announcements))
    }

    /// The announcements of a service that claim a path.
    pub(super) fn announcements(&self, path: &Path, service: &str) -> Option<&Announcements> {
        self.by_path.get(path)?.get(service)
    }

    /// The claimed paths below a path.
    pub(super) fn paths_below(&self, path: &Path) -> impl Iterator<Item = &Path> {
        paths_below(&self.by_path, path)
    }
}

/// The claims that balancers refuse: the key of each, and the reason.
pub(crate) fn rejected_claims(announced: &Announcements) -> Vec<(Bytes, String)> {
    let mut claims = PathClaims::default();
    for (key, instance) in announced {
        let key = key.clone();
        let new = Some(Arc::clone(instance));
        claims.apply(&AnnouncementChange {
            key,
            old: None,
            new,
        });
    }

    let paths: Vec<Path> = claims.by_path.keys().cloned().collect();
    for path in &paths {
        claims.update_reservation(path);
    }

    let mut rejected = Vec::new();
    for path in &paths {
        for (_, announcements, reason) in claims.rejections(path) {
            rejected.extend(
                announcements
                    .keys()
                    .map(|key| (key.clone(), format!("the path {path} {reason}"))),
            );
        }
    }
    rejected
}
