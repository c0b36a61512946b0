//! One address that discovery has found, and the tasks that check its backend.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{Backend, Kind};
use crate::check::{self, CheckTiming, HealthChecks, PortOwnerCheck};
use crate::cluster::ClusterSelector;
use crate::services::{AnnouncementSources, HealthPath, ParsedAnnouncement};
use crate::upstream::Dialer;
use crate::upstream::login::Login;

/// How an address was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// From a seed: used at once.
    Seed,
    /// From an announcement: used at once.
    Announcement,
    /// From the member list, for the member with this id: used once the node there has reported the
    /// same id.
    Member(u64),
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Seed => f.write_str("seed"),
            Origin::Announcement => f.write_str("announcement"),
            Origin::Member(id) => write!(f, "member list, for {id:x}"),
        }
    }
}

/// What is known about an address that should be a backend.
pub(super) struct Candidate {
    pub origin: Origin,
    pub dialer: Dialer,
    pub announcement: Option<Announcement>,
}

/// The key of an announcement, and the instance that it describes.
#[derive(Clone)]
pub(super) struct Announcement {
    pub key: Bytes,
    pub instance: Arc<ParsedAnnouncement>,
}

/// What the checks of a pool's backends need.
pub(super) struct CheckContext<'a> {
    pub checks: &'a Arc<HealthChecks>,
    /// The timeout in the service's reservation, which overrides those of its instances.
    pub reserved_timeout: Option<Duration>,
    pub sources: Option<&'a AnnouncementSources>,
    pub cluster: &'a Arc<ClusterSelector>,
    pub login: &'a Arc<Login>,
    pub backend_changed: &'a Arc<Notify>,
}

/// Everything that the checks of a backend depend on, besides its address and protocol.
#[derive(PartialEq, Eq)]
struct CheckSettings {
    health_path: Option<HealthPath>,
    timeout: Duration,
    /// The announcement, if it has a lease and is the only reason to use the address.
    leased: Option<Arc<ParsedAnnouncement>>,
}

/// A backend that discovery tracks.
pub(super) struct BackendEntry {
    pub backend: Arc<Backend>,
    pub origin: Origin,
    /// Since when no seed, announcement or member has led to its address. `None` while one does.
    pub unlisted_since: Option<Instant>,
    settings: CheckSettings,
    _check_task: AbortOnDropHandle<()>,
}

impl CheckSettings {
    fn new(candidate: &Candidate, context: &CheckContext<'_>) -> CheckSettings {
        let instance = candidate.announcement.as_ref().map(|found| &found.instance);
        let timeout = context.reserved_timeout.or_else(|| instance?.check_timeout);
        let is_leased = |instance: &&Arc<ParsedAnnouncement>| {
            instance.has_lease() && candidate.origin == Origin::Announcement
        };

        CheckSettings {
            health_path: instance.and_then(|instance| instance.health.clone()),
            timeout: timeout.unwrap_or(context.checks.timing.timeout),
            leased: instance.filter(is_leased).cloned(),
        }
    }

    /// Whether these settings come from a later announcement of the address than `previous`.
    fn is_announced_after(&self, previous: &CheckSettings) -> bool {
        let (Some(new), Some(old)) = (&self.leased, &previous.leased) else {
            return true;
        };
        new.lease != old.lease
            && !new.has_expired()
            && (old.has_expired() || new.create_revision >= old.create_revision)
    }
}

impl BackendEntry {
    /// Starts to check a new backend.
    pub(super) fn new(
        backend: Arc<Backend>,
        candidate: &Candidate,
        context: &CheckContext<'_>,
    ) -> BackendEntry {
        let settings = CheckSettings::new(candidate, context);
        copy_name_and_key(candidate, &backend);

        BackendEntry {
            _check_task: spawn_checks(&backend, candidate.origin, &settings, context),
            backend,
            origin: candidate.origin,
            unlisted_since: None,
            settings,
        }
    }

    /// Applies a changed announcement. The backend keeps its state, so that it keeps serving
    /// meanwhile.
    pub(super) fn update(&mut self, candidate: &Candidate, context: &CheckContext<'_>) {
        let settings = CheckSettings::new(candidate, context);
        if settings != self.settings {
            self._check_task = spawn_checks(&self.backend, candidate.origin, &settings, context);
            if settings.is_announced_after(&self.settings) {
                self.backend.confirm_port(Instant::now());
            }
            self.settings = settings;
        }

        // Nodes get their names from the member list instead.
        if self.backend.kind == Kind::Web {
            copy_name_and_key(candidate, &self.backend);
        }
    }
}

fn copy_name_and_key(candidate: &Candidate, backend: &Backend) {
    let announcement = candidate.announcement.as_ref();
    backend.set_name(announcement.and_then(|announcement| announcement.instance.name.clone()));
    backend.set_announcement_key(announcement.map(|announcement| announcement.key.clone()));
}

fn spawn_checks(
    backend: &Arc<Backend>,
    origin: Origin,
    settings: &CheckSettings,
    context: &CheckContext<'_>,
) -> AbortOnDropHandle<()> {
    let owner_check = settings.leased.clone().zip(context.sources);
    let owner_check = owner_check.map(|(instance, sources)| PortOwnerCheck {
        backend: Arc::clone(backend),
        instance,
        sources: sources.clone(),
        announced_at: Instant::now(),
    });
    backend.set_port_can_be_doubted(owner_check.is_some());

    let timeout = settings.timeout;
    let results = context
        .checks
        .subscribe(&backend.dial, settings.health_path.as_ref(), timeout);
    let owner_task =
        owner_check.map(|check| check.run(results.clone(), Arc::clone(context.backend_changed)));
    let health_task = check::apply_results(
        Arc::clone(backend),
        results,
        origin == Origin::Seed,
        Arc::clone(context.cluster),
        CheckTiming {
            timeout,
            ..context.checks.timing
        },
        Arc::clone(context.login),
        Arc::clone(context.backend_changed),
    );

    AbortOnDropHandle::new(kv_process::spawn(async {
        // The owner check sees each result first, so that a port in doubt is never usable.
        let owner_task = futures::future::OptionFuture::from(owner_task);
        futures::future::join(owner_task, health_task).await;
    }))
}
