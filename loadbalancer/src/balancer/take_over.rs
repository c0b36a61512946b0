//! Decides whether a balancer can replace the one whose ports it has received. A mistake in the new
//! flags must neither take the site down nor expose it.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::StartError;
use super::handover::{HandoverError, Protection};
use super::sockets::{BoundListeners, BoundPort};
use crate::backend::Kind;
use crate::stats::{MonitoredListener, Stats};

/// How long a balancer with `--take-over` waits for its backends before it gives up.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until this balancer can serve, or until no other balancer serves its ports.
pub(super) async fn wait_until_ready(
    bound: &BoundListeners,
    stats: &Stats,
) -> Result<(), StartError> {
    bound.ports().try_for_each(check_protection)?;

    let deadline = Instant::now() + TAKE_OVER_TIMEOUT;
    let inherited: Vec<_> = bound
        .ports()
        .filter_map(|port| Some((port, port.predecessor.as_ref()?)))
        .collect();

    while let Some((port, predecessor)) = inherited.iter().find(|(_, other)| other.is_serving()) {
        if inherited.len() < predecessor.port_count {
            return Err(refusal(port, HandoverError::WouldClosePort));
        }

        let Some(missing) = stats.listeners().iter().find_map(missing_for_take_over) else {
            break;
        };
        if Instant::now() >= deadline {
            let reason = format!("this balancer has {missing} within {TAKE_OVER_TIMEOUT:?}");
            return Err(refusal(port, HandoverError::NotReady(reason)));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails if another balancer serves the port, and requires more of its clients than this one would.
fn check_protection(port: &BoundPort) -> Result<(), StartError> {
    let serving = port.predecessor.as_ref().filter(|other| other.is_serving());
    if !serving.is_some_and(|other| other.requires_more_than(port.protection)) {
        return Ok(());
    }

    let missing = match port.protection {
        Protection::Plain => "TLS (--cert-file or --site-cert-file)",
        Protection::Tls => "client certificates (--trusted-ca-file)",
        Protection::ClientCertificates => "a feature of a later release",
    };
    Err(refusal(port, HandoverError::WouldWeakenPort(missing)))
}

fn refusal(port: &BoundPort, cause: HandoverError) -> StartError {
    StartError::Bind {
        flag: port.flag,
        addr: port.address,
        source: io::Error::other(cause),
    }
}

/// What keeps a listener from serving, if anything.
fn missing_for_take_over(listener: &MonitoredListener) -> Option<&'static str> {
    if listener.routes.is_loading() {
        return Some("not been able to read the announcements");
    }
    if !listener.routes.has_default_pool() || listener.pool.usable_count() > 0 {
        return None;
    }
    Some(match listener.pool.kind {
        Kind::Node => "found no healthy storage node",
        Kind::Web => "found no healthy web app",
    })
}
