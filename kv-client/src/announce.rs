//! Announces an instance of a service in the store, so that a balancer finds it.
//!
//! The key is `services/<service>/<instance>`, attached to a lease that is kept alive. A program
//! that stops deletes its key; if it crashes, the key expires with the lease. If someone else
//! changes or deletes the key, it is written again.
//!
//! Among services that announce the same path, balancers choose the one with the oldest claim. An
//! instance therefore carries on the claims of its service's other instances ([`claims`]).
//!
//! A refusal is an error that retrying cannot resolve, such as a missing permission.

mod claims;

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use self::claims::Claims;
#[cfg(any(all(test, feature = "testing"), feature = "fuzzing"))]
pub(crate) use self::claims::fuzz::check_claims;
use crate::{Client, Error, Lease, LeaseLoss, WatchItem};

/// TTL of the lease in seconds: a dead instance stays listed for this long.
const TTL_S: i64 = 5;
/// Pause after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause while the store is unavailable. The failed call has already backed off, and requests for
/// this service may be waiting at the balancer.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Pause after a refusal, which lasts until an administrator acts. Each attempt may be a login,
/// which is expensive for the store.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Limit for deleting the key when the program stops.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// An instance of a service.
#[derive(Clone, Debug, Serialize)]
pub struct Instance {
    /// The URL at which it serves.
    pub address: String,
    /// The host that it runs on, for display.
    pub host: String,
    /// The public paths of the service behind a balancer, such as `/admin`. Without one, the
    /// service stays internal.
    #[serde(rename = "path", skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// How long the balancer waits for a response, such as `10s`. Without one, it has a default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
}

impl Instance {
    /// Keeps the instance announced until `stop` resolves, then withdraws it. Replaces a lost
    /// lease, and retries while the store does not respond. [`Announcement`] can say more about the
    /// instance.
    pub async fn announce(
        self,
        client: Client,
        service: &str,
        stop: impl Future<Output = ()> + Send,
    ) {
        Announcement::new(service, self).keep(client, stop).await;
    }
}

/// What an instance of a service tells the balancers.
///
/// ```no_run
/// # async fn serve(client: quorate_client::Client, stop: impl Future<Output = ()> + Send) {
/// use quorate_client::{Announcement, Instance};
///
/// let instance = Instance {
///     address: "http://10.0.0.7:3000".to_owned(),
///     host: "web-1".to_owned(),
///     paths: vec!["/admin".to_owned()],
///     timeout: None,
/// };
/// let announcement = Announcement::new("admin", instance).name("admin-1").health("/up");
/// announcement.keep(client, stop).await;
/// # }
/// ```
#[derive(Clone, Debug, Serialize)]
pub struct Announcement {
    #[serde(skip)]
    key: String,
    #[serde(flatten)]
    instance: Instance,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    check_timeout: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_timeout: Option<String>,
}

/// An announcement that has been written to the store.
struct Registration {
    lease: Lease,
    value: Bytes,
}

/// The value of an announcement's key.
#[derive(Serialize)]
struct StoredValue<'a> {
    #[serde(flatten)]
    announcement: &'a Announcement,
    #[serde(skip_serializing_if = "Claims::is_empty")]
    claimed_at: &'a Claims,
}

/// The result of checking the stored announcement.
enum KeyCheck {
    /// The key is missing or has another value.
    DeletedOrChanged,
    /// The key was correct when it was read, but may have changed since.
    NeedsRecheck,
}

impl Announcement {
    /// The announcement of an instance of `service`.
    pub fn new(service: &str, instance: Instance) -> Announcement {
        Announcement {
            // A new key for each process, so that a restarted one does not conflict with an old key
            // that has not expired yet.
            key: format!("services/{service}/{:016x}", rand::random::<u64>()),
            instance,
            name: None,
            health: None,
            protocol: None,
            check_timeout: None,
            idle_timeout: None,
        }
    }

    /// Sets the name of the instance for people, such as `storefront-1`. Without one, they see its
    /// host.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Announcement {
        self.name = Some(name.into());
        self
    }

    /// Sets the path of the health check. The instance is then healthy only while that has a status
    /// of 2xx.
    #[must_use]
    pub fn health(mut self, path: impl Into<String>) -> Announcement {
        self.health = Some(path.into());
        self
    }

    /// Sets what the instance speaks: `http` (the default), `http2` or `grpc`.
    #[must_use]
    pub fn protocol(mut self, protocol: impl Into<String>) -> Announcement {
        self.protocol = Some(protocol.into());
        self
    }

    /// Sets how long the instance may take to answer a health check. A server with a single worker
    /// needs more than its slowest request takes.
    #[must_use]
    pub fn check_timeout(mut self, timeout: Duration) -> Announcement {
        self.check_timeout = Some(format_timeout(timeout));
        self
    }

    /// Sets how long the service may pause in the body of a response. Streams such as server-sent
    /// events may pause for any time.
    #[must_use]
    pub fn idle_timeout(mut self, timeout: Duration) -> Announcement {
        self.idle_timeout = Some(format_timeout(timeout));
        self
    }

    /// The instance's key in the store.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The instance's value in the store. If the service had claimed one of the paths before, the
    /// stored value also has the field `claimed_at`.
    pub fn value(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Keeps the announcement in the store until `stop` resolves, then withdraws it. Replaces a
    /// lost lease, and retries after every error.
    pub async fn keep(&self, client: Client, stop: impl Future<Output = ()> + Send) {
        let registration = None;
        // `stop` may interrupt a put. If it still takes effect, the key expires with its lease.
        tokio::select! {
            () = stop => {}
            () = self.register_whenever_lost(&client, registration, Claims::default()) => {}
        }
        self.withdraw(&client).await;
    }

    /// Like [`Announcement::keep`], but gives up if the store refuses the announcement before it
    /// has ever accepted it. Later refusals are only logged, so that a change of permissions does
    /// not end a running service.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example for a wrong password or a missing permission.
    pub async fn try_keep(
        &self,
        client: Client,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), Error> {
        let announcing = async {
            let mut claims = Claims::default();
            let registration = self
                .register(&client, &mut claims, Error::is_refusal)
                .await?;
            self.register_whenever_lost(&client, Some(registration), claims)
                .await;
            Ok(())
        };
        tokio::select! {
            () = stop => {}
            result = announcing => result?,
        }

        self.withdraw(&client).await;
        Ok(())
    }

    /// Writes the key whenever it is lost. `registration` is `None` if the key has to be written
    /// first. Never returns.
    async fn register_whenever_lost(
        &self,
        client: &Client,
        mut registration: Option<Registration>,
        mut claims: Claims,
    ) {
        loop {
            registration = match registration {
                Some(Registration { lease, value }) => {
                    let lease = self.wait_until_lost(client, lease, &value).await;
                    lease.map(|lease| Registration { lease, value })
                }
                None => {
                    let no_error_is_final = |_: &Error| false;
                    self.register(client, &mut claims, no_error_is_final)
                        .await
                        .ok()
                }
            };
        }
    }

    /// Waits until the announcement may be lost. Returns its lease if that turns out to have
    /// survived.
    async fn wait_until_lost(&self, client: &Client, lease: Lease, value: &Bytes) -> Option<Lease> {
        let key = self.key();
        let loss = tokio::select! {
            loss = lease.lost() => loss,
            () = self.wait_until_deleted_or_changed(client, value) => {
                tracing::warn!(key, "the announcement was deleted or changed; writing it again");
                return None;
            }
        };

        tracing::warn!(key, "{loss}; announcing the instance again");
        match loss {
            LeaseLoss::Ended => None,
            LeaseLoss::Unconfirmed => self.resume_lease(client, lease.id()).await,
        }
    }

    /// Renews a lease as soon as the store responds. Leases survive an outage of the store, and a
    /// store that is out of space renews them but grants no new ones. Returns `None` if the lease
    /// has ended or the store refuses to renew it.
    async fn resume_lease(&self, client: &Client, id: i64) -> Option<Lease> {
        loop {
            match client.keep_alive(id).await {
                Ok(lease) => {
                    tracing::info!(key = self.key, "renewed the lease of the announcement");
                    return Some(lease);
                }
                Err(Error::LeaseLost(_)) => return None,
                Err(error) if error.is_refusal() => return None,
                Err(error) => sleep(retry_delay(&error)).await,
            }
        }
    }

    /// Deletes the key. If that fails, it expires with its lease.
    async fn withdraw(&self, client: &Client) {
        let key = self.key();
        let request = DeleteRangeRequest {
            key: self.key.clone().into(),
            ..DeleteRangeRequest::default()
        };
        let delete = async {
            loop {
                match client.delete_range(request.clone()).await {
                    // No other client writes this key, so deleting it twice does no harm.
                    Err(Error::OutcomeUnknown { .. }) => sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };

        match timeout(WITHDRAW_TIMEOUT, delete).await {
            Ok(Ok(_)) => tracing::info!(key, "withdrew the announcement"),
            Ok(Err(error)) => {
                tracing::warn!(key, %error, "cannot withdraw the announcement; it expires with its lease")
            }
            Err(_) => tracing::warn!(
                key,
                "cannot withdraw the announcement; it expires with its lease"
            ),
        }
    }

    /// Resolves when the store no longer contains this announcement. Retries after errors.
    async fn wait_until_deleted_or_changed(&self, client: &Client, value: &Bytes) {
        let mut has_warned = false;
        loop {
            match self.verify_and_watch(client, value).await {
                Ok(KeyCheck::DeletedOrChanged) => return,
                Err(error) if error.is_refusal() => {
                    if !has_warned {
                        has_warned = true;
                        tracing::warn!(key = self.key, %error, "cannot read the announcement, so it is not restored if somebody deletes it");
                    }
                    sleep(REFUSAL_RETRY_DELAY).await;
                }
                Ok(KeyCheck::NeedsRecheck) | Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Reads the key. If it holds this value, watches it until it may have changed.
    async fn verify_and_watch(&self, client: &Client, value: &Bytes) -> Result<KeyCheck, Error> {
        let request = RangeRequest {
            key: self.key.clone().into(),
            ..RangeRequest::default()
        };
        let response = client.range(request).await?;
        let stored = response.kvs.first();
        if stored.is_none_or(|kv| kv.value != value) {
            return Ok(KeyCheck::DeletedOrChanged);
        }

        let request = WatchCreateRequest {
            key: self.key.clone().into(),
            start_revision: response.header.map_or(0, |header| header.revision) + 1,
            ..WatchCreateRequest::default()
        };
        let mut changes = client.watch(request).await?;
        while let Some(item) = changes.next().await {
            // A resumed watch also counts as a change: the store may have been restored during the
            // interruption, and then has no event for the keys that it lacks.
            if let WatchItem::Events { .. } | WatchItem::Resumed { .. } = item? {
                break;
            }
        }

        Ok(KeyCheck::NeedsRecheck)
    }

    /// Writes the key under a new lease. Retries after every error for which `is_final` is false.
    async fn register(
        &self,
        client: &Client,
        claims: &mut Claims,
        is_final: fn(&Error) -> bool,
    ) -> Result<Registration, Error> {
        let mut last_was_refusal = None;
        loop {
            let error = match self.try_register(client, claims).await {
                Ok(registration) => {
                    tracing::info!(key = self.key, address = self.instance.address, "announced");
                    return Ok(registration);
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => error,
            };

            // One warning is enough for an outage, but it must not hide a refusal that follows.
            let is_refusal = error.is_refusal();
            let has_warned_of_this_kind = last_was_refusal == Some(is_refusal);
            last_was_refusal = Some(is_refusal);
            if has_warned_of_this_kind {
                tracing::debug!(%error, "cannot announce this instance yet");
            } else {
                tracing::warn!(%error, "cannot announce this instance yet");
            }

            sleep(retry_delay(&error)).await;
        }
    }

    /// Safe to retry after an unknown outcome: the put replaces itself, and an unused lease
    /// expires.
    async fn try_register(
        &self,
        client: &Client,
        claims: &mut Claims,
    ) -> Result<Registration, Error> {
        let paths = &self.instance.paths;
        claims.inherit(client, &self.key, paths).await?;
        let stored = StoredValue {
            announcement: self,
            claimed_at: claims,
        };
        let value = Bytes::from(serde_json::to_vec(&stored).unwrap_or_default());

        let lease = client.lease(TTL_S).await?;
        let put = PutRequest {
            key: self.key.clone().into(),
            value: value.clone(),
            lease: lease.id(),
            ..PutRequest::default()
        };
        if let Some(header) = client.put(put).await?.header {
            claims.record_own(paths, header.revision);
        }
        Ok(Registration { lease, value })
    }
}

/// Formats a time as balancers read it, rounded up to milliseconds.
fn format_timeout(timeout: Duration) -> String {
    match timeout.as_nanos().div_ceil(1_000_000) {
        ms if ms % 1000 == 0 => format!("{}s", ms / 1000),
        ms => format!("{ms}ms"),
    }
}

fn retry_delay(error: &Error) -> Duration {
    match error {
        Error::NoQuorum { .. } | Error::Timeout { .. } => OUTAGE_RETRY_DELAY,
        _ if error.is_refusal() => REFUSAL_RETRY_DELAY,
        _ => RETRY_DELAY,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fields_that_are_set_are_written() {
        let instance = Instance {
            address: "http://a:1".to_owned(),
            host: "a".to_owned(),
            paths: Vec::new(),
            timeout: None,
        };

        let announcement = Announcement::new("web", instance);
        assert!(announcement.key().starts_with("services/web/"));
        assert_eq!(
            announcement.value(),
            r#"{"address":"http://a:1","host":"a"}"#
        );

        assert_eq!(
            announcement
                .name("web-1")
                .health("/up")
                .protocol("http2")
                .value(),
            r#"{"address":"http://a:1","host":"a","name":"web-1","health":"/up","protocol":"http2"}"#
        );
    }
}
