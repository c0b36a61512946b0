//! Leases and their renewal.

use std::fmt;
use std::time::Duration;

use futures_util::stream;
use kv_proto::etcdserverpb::lease_client::LeaseClient;
use kv_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use crate::call::request_with_leader_check;
use crate::connection::Channel;
use crate::failover;
use crate::{Client, Error, LeaseLoss};

/// The ID in a grant request that lets the server choose one.
const SERVER_CHOSEN_ID: i64 = 0;
/// How many times a lease is renewed within its TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The longest TTL that is taken into account, in seconds. etcd grants no longer ones.
pub(crate) const TTL_MAX_S: u64 = 9_000_000_000;
/// Minimum timeout of a renewal, so that a healthy endpoint is not marked as failed. A renewal is
/// still abandoned when the TTL ends.
const RENEWAL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

impl Client {
    /// Grants a lease with a TTL in seconds, which the server may extend. With an `id` of 0, the
    /// server chooses the ID. After [`Error::OutcomeUnknown`] the lease may exist; it then expires.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn lease_grant(&self, ttl_s: i64, id: i64) -> Result<LeaseGrantResponse, Error> {
        self.write(&LeaseGrantRequest { ttl: ttl_s, id }).await
    }

    /// Revokes a lease, and deletes the keys attached to it.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Error> {
        self.write(&LeaseRevokeRequest { id }).await
    }

    /// Returns the remaining TTL of a lease and, with `keys`, the keys attached to it. The TTL of
    /// an unknown lease is -1.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let needs_leader = true;
        self.read(&LeaseTimeToLiveRequest { id, keys }, needs_leader)
            .await
    }

    /// Lists the leases.
    ///
    /// # Errors
    /// As [`Client::lease_time_to_live`].
    pub async fn lease_leases(&self) -> Result<LeaseLeasesResponse, Error> {
        let needs_leader = true;
        self.read(&LeaseLeasesRequest {}, needs_leader).await
    }

    /// Renews a lease once. Retried on other endpoints until one responds. The TTL of an unknown
    /// lease is 0.
    ///
    /// # Errors
    /// As [`Client::lease_time_to_live`].
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        self.renew(id, self.timeouts().request).await
    }

    /// Grants a lease and keeps it alive until the handle is dropped.
    ///
    /// # Errors
    /// As [`Client::lease_grant`].
    pub async fn lease(&self, ttl_s: i64) -> Result<Lease, Error> {
        let requested_at = Instant::now();
        let granted = self.lease_grant(ttl_s, SERVER_CHOSEN_ID).await?;
        let first_renewal = Renewal::new(granted.ttl, granted.header, requested_at);
        Ok(Lease::start_renewing(
            self.clone(),
            granted.id,
            first_renewal,
        ))
    }

    /// Keeps an existing lease alive until the handle is dropped.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if there is no such lease; otherwise as [`Client::lease_time_to_live`].
    pub async fn keep_alive(&self, id: i64) -> Result<Lease, Error> {
        let requested_at = Instant::now();
        let renewed = self.lease_keep_alive_once(id).await?;
        if renewed.ttl <= 0 {
            return Err(Error::LeaseLost(LeaseLoss::Ended));
        }

        let first_renewal = Renewal::new(renewed.ttl, renewed.header, requested_at);
        Ok(Lease::start_renewing(self.clone(), id, first_renewal))
    }

    /// Renews a lease once, within `timeout` or the request timeout, whichever is shorter. It is
    /// retried like a read, because a repeated renewal does no harm.
    async fn renew(&self, id: i64, timeout: Duration) -> Result<LeaseKeepAliveResponse, Error> {
        let timeouts = self.timeouts_with_request_timeout(timeout.min(self.timeouts().request));
        failover::read(self.pool(), timeouts, |channel| {
            send_keep_alive(channel, id)
        })
        .await
    }
}

/// A lease that is kept alive in the background. If the handle is dropped, the lease expires;
/// [`Lease::revoke`] ends it immediately.
pub struct Lease {
    client: Client,
    id: i64,
    state: watch::Receiver<LeaseState>,
    header: ResponseHeader,
    renewal_task: JoinHandle<()>,
}

/// What is known about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Alive(Renewal),
    Lost(LeaseLoss),
}

/// A response that confirms a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Renewal {
    /// The TTL from then on, in seconds.
    ttl_s: i64,
    header: ResponseHeader,
    requested_at: Instant,
}

impl Renewal {
    fn new(ttl_s: i64, header: Option<ResponseHeader>, requested_at: Instant) -> Renewal {
        Renewal {
            ttl_s,
            header: header.unwrap_or_default(),
            requested_at,
        }
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_s.unsigned_abs().min(TTL_MAX_S))
    }

    /// The TTL counts from when the request was sent. The server starts counting later, so its TTL
    /// does not end before ours.
    fn expires_at(&self) -> Instant {
        self.requested_at + self.ttl()
    }
}

impl Lease {
    fn start_renewing(client: Client, id: i64, first_renewal: Renewal) -> Lease {
        let (sender, state) = watch::channel(LeaseState::Alive(first_renewal));
        let renewal_task =
            tokio::spawn(renew_until_lost(client.clone(), id, first_renewal, sender));
        Lease {
            client,
            id,
            state,
            header: first_renewal.header,
            renewal_task,
        }
    }

    /// The ID, to attach keys to.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The header of the response that [`Lease::renewed`] returned last, or initially that of the
    /// first response.
    pub fn header(&self) -> ResponseHeader {
        self.header
    }

    /// Whether the lease is lost, or may have expired because it could not be renewed.
    pub fn is_lost(&self) -> bool {
        self.loss().is_some()
    }

    pub(crate) fn loss(&self) -> Option<LeaseLoss> {
        match *self.state.borrow() {
            LeaseState::Lost(loss) => Some(loss),
            // After a pause, the caller may run before the renewal task has noticed the time.
            LeaseState::Alive(renewal) => {
                (Instant::now() >= renewal.expires_at()).then_some(LeaseLoss::Unconfirmed)
            }
        }
    }

    /// Waits until the lease is lost, or may have expired because it could not be renewed.
    /// Cancel-safe.
    pub async fn lost(&self) -> LeaseLoss {
        let mut state = self.state.clone();
        let lost = state
            .wait_for(|state| matches!(state, LeaseState::Lost(_)))
            .await;
        match lost.as_deref() {
            Ok(LeaseState::Lost(loss)) => *loss,
            // The task ends only after it has reported the loss, or with the runtime.
            Ok(LeaseState::Alive(_)) | Err(_) => LeaseLoss::Unconfirmed,
        }
    }

    /// Waits for the next renewal, and returns the TTL from then on, in seconds. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::LeaseLost`].
    pub async fn renewed(&mut self) -> Result<i64, Error> {
        let changed = self.state.changed().await;
        match *self.state.borrow_and_update() {
            LeaseState::Alive(renewal) if changed.is_ok() => {
                self.header = renewal.header;
                Ok(renewal.ttl_s)
            }
            // The renewal task has ended without reporting a loss, so nothing renews the lease.
            LeaseState::Alive(_) => Err(Error::LeaseLost(LeaseLoss::Unconfirmed)),
            LeaseState::Lost(loss) => Err(Error::LeaseLost(loss)),
        }
    }

    /// Revokes the lease, which deletes the keys attached to it.
    ///
    /// # Errors
    /// As [`Client::lease_revoke`].
    pub async fn revoke(self) -> Result<(), Error> {
        self.renewal_task.abort();
        self.client.lease_revoke(self.id).await.map(drop)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("id", &format_args!("{:x}", self.id))
            .field("state", &*self.state.borrow())
            .finish_non_exhaustive()
    }
}

/// Renews a lease until it is lost.
async fn renew_until_lost(
    client: Client,
    id: i64,
    mut last_renewal: Renewal,
    state: watch::Sender<LeaseState>,
) {
    loop {
        let expires_at = last_renewal.expires_at();
        let mut next_attempt_at = last_renewal.requested_at + last_renewal.ttl() / RENEWALS_PER_TTL;

        let renewed = loop {
            tokio::time::sleep_until(next_attempt_at).await;
            let now = Instant::now();
            if now >= expires_at {
                state.send_replace(LeaseState::Lost(LeaseLoss::Unconfirmed));
                return;
            }

            let attempt = client.renew(id, (expires_at - now).max(RENEWAL_TIMEOUT_MIN));
            let Ok(result) = tokio::time::timeout_at(expires_at, attempt).await else {
                state.send_replace(LeaseState::Lost(LeaseLoss::Unconfirmed));
                return;
            };
            match result {
                // `is_lost` may already have returned true, which must not be taken back.
                Ok(_) if Instant::now() >= expires_at => next_attempt_at = expires_at,
                Ok(renewed) => break Renewal::new(renewed.ttl, renewed.header, now),
                Err(error) => {
                    tracing::debug!(lease = id, %error, "cannot renew the lease; retrying");
                    next_attempt_at = (Instant::now() + RETRY_DELAY).min(expires_at);
                }
            }
        };

        // The server responds with a TTL of 0 if the lease has expired or was revoked.
        if renewed.ttl_s <= 0 {
            state.send_replace(LeaseState::Lost(LeaseLoss::Ended));
            return;
        }
        last_renewal = renewed;
        state.send_replace(LeaseState::Alive(renewed));
    }
}

async fn send_keep_alive(channel: Channel, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]);
    let origin = channel.origin.clone();
    let mut service = LeaseClient::with_origin(channel, origin);

    let needs_leader = true;
    let responses = service
        .lease_keep_alive(request_with_leader_check(requests, needs_leader))
        .await;
    let mut responses = responses?.into_inner();
    responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the server ended the keep-alive stream"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::client::set_connector;

    const LEASE_ID: i64 = 7;

    fn renewal(ttl: Duration, requested_at: Instant) -> Renewal {
        Renewal::new(i64::try_from(ttl.as_secs()).unwrap(), None, requested_at)
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_cannot_be_renewed_is_lost_in_time() {
        // The system never assigns this port automatically, so nothing listens there.
        let client = Client::new(Config::new(["127.0.0.1:1"])).unwrap();
        let ttl = Duration::from_secs(2);
        let requested_at = Instant::now();

        let lease = Lease::start_renewing(client, LEASE_ID, renewal(ttl, requested_at));
        assert_eq!(lease.lost().await, LeaseLoss::Unconfirmed);

        let elapsed = requested_at.elapsed();
        assert!(
            elapsed >= ttl && elapsed <= ttl + 2 * RENEWAL_TIMEOUT_MIN,
            "{elapsed:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_lost_after_a_pause_before_its_task_has_run() {
        let client = Client::new(Config::new(["127.0.0.1:1"])).unwrap();
        let ttl = Duration::from_secs(2);
        let requested_at = Instant::now();
        tokio::time::advance(ttl).await;

        let lease = Lease::start_renewing(client, LEASE_ID, renewal(ttl, requested_at));
        assert!(lease.is_lost());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pending_renewal_does_not_delay_the_loss_of_a_lease() {
        let client = Client::new(Config::new(["server.test:2379"])).unwrap();
        // The connections are in memory. They stay open, and never deliver a response.
        let server_ends = std::sync::Mutex::new(Vec::new());
        set_connector(&client, move |_| {
            let (client_end, server_end) = tokio::io::duplex(64 << 10);
            server_ends.lock().unwrap().push(server_end);
            Box::new(client_end)
        });

        let ttl = Duration::from_secs(2);
        let granted_at = Instant::now();
        // Start so late that the timeout of the first renewal would end after the TTL.
        tokio::time::sleep_until(granted_at + ttl - RENEWAL_TIMEOUT_MIN / 2).await;
        let lease = Lease::start_renewing(client, LEASE_ID, renewal(ttl, granted_at));

        assert_eq!(lease.lost().await, LeaseLoss::Unconfirmed);
        assert_eq!(granted_at.elapsed(), ttl);
    }
}
