//! Keeps requests away from a port that another program may have taken over.
//!
//! An announcement outlives its instance until its lease expires, and for any time while the store
//! has no quorum. Another server that binds the port meanwhile passes the health checks too. So
//! once an instance has refused a connection, its port is *in doubt*, and gets no requests until
//! one of these shows that it is still the instance's:
//!
//! - The health check's response names the service in `Quorate-Service`.
//! - The announcement's lease is renewed, so its announcer is alive, and the response does not name
//!   another service than before.
//! - The address is announced again.
//!
//! An address without a lease is configuration, like `--web-seed`, and is never in doubt.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Notify;

use super::CheckResults;
use crate::backend::{Backend, LastCheck};
use crate::services::{AnnouncementSources, ParsedAnnouncement, RenewalWatch};

/// Decides whether the port of an instance with a lease is in doubt.
pub(crate) struct PortOwnerCheck {
    pub backend: Arc<Backend>,
    pub instance: Arc<ParsedAnnouncement>,
    pub sources: AnnouncementSources,
    /// When the balancer learned of the announcement. Earlier checks say nothing about it.
    pub announced_at: Instant,
}

impl PortOwnerCheck {
    /// Follows the health checks of the instance. Notifies `backend_changed` when a doubt ends.
    pub(crate) async fn run(self, mut results: CheckResults, backend_changed: Arc<Notify>) {
        // What `Quorate-Service` said while the port was not in doubt; `None` before a response.
        let mut known_name = None;
        let mut renewal = None;

        while results.changed().await.is_ok() {
            let check = results.borrow_and_update().clone();
            let Some(check) = check.filter(|check| check.started_at() >= self.announced_at) else {
                continue;
            };
            if check.was_refused {
                self.backend.doubt_port(check.started_at());
            }
            if !check.has_response && !check.passed {
                continue;
            }

            // A port can change hands between two checks, without a refused connection.
            let has_new_name =
                *known_name.get_or_insert_with(|| check.service.clone()) != check.service;
            let names_other_service = check
                .service
                .as_ref()
                .is_some_and(|name| *name != self.instance.service);
            if has_new_name && (names_other_service || self.backend.port_doubted_at().is_none()) {
                self.backend.doubt_port(check.started_at());
            }
            if has_new_name && names_other_service {
                continue;
            }

            if let Some(doubted_at) = self.backend.port_doubted_at()
                && let Some(proven_at) = self.prove_owner(&check, doubted_at, &mut renewal).await
            {
                self.backend.confirm_port(proven_at);
                renewal = None;
                known_name = Some(check.service);
                backend_changed.notify_one();
            }
        }
    }

    /// The time, after `doubted_at`, at which the port is known to have been the instance's.
    async fn prove_owner(
        &self,
        check: &LastCheck,
        doubted_at: Instant,
        renewal: &mut Option<RenewalWatch>,
    ) -> Option<Instant> {
        if check.service.as_ref() == Some(&self.instance.service) {
            return Some(check.started_at());
        }

        renewal.take_if(|renewal| renewal.started_at < doubted_at);
        let renewal = renewal.get_or_insert_with(|| {
            tracing::warn!(
                backend = %self.backend.addr,
                name = self.backend.name(),
                service = self.instance.service,
                "another program may have taken over this port: it gets no requests until its announcement is renewed"
            );
            RenewalWatch::new(self.sources.clone(), self.instance.lease)
        });
        let is_alive = Box::pin(renewal.is_holder_alive()).await;
        is_alive.then_some(renewal.started_at)
    }
}
