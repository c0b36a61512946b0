//! Applications that hold a lease with a long TTL, and renew it on schedule. Some leases have a
//! key, as that of a lock does.

use std::time::Duration;

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{api::Api, observations::Case};

const TTL_S: i64 = 120;
const TTL: Duration = Duration::from_secs(TTL_S.unsigned_abs());
/// As in etcd's clients. It exceeds the 30 s after which `lease prune` may call a lease idle.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(TTL_S.unsigned_abs() / 3);

/// The running sessions. They are aborted when this is dropped.
pub(super) struct Sessions {
    api: Api,
    last_lease: i64,
    tasks: JoinSet<()>,
    shutdown: CancellationToken,
}

impl Sessions {
    pub(super) fn new(api: Api) -> Sessions {
        Sessions {
            api,
            last_lease: 0,
            tasks: JoinSet::new(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Starts a session with a key, and one without.
    pub(super) fn add_pair(&mut self) {
        for has_key in [true, false] {
            self.last_lease += 1;
            let (api, shutdown) = (self.api.fork(), self.shutdown.clone());
            self.tasks
                .spawn(hold(api, self.last_lease, has_key, shutdown));
        }
    }

    /// Checks the leases one last time.
    pub(super) async fn finish(self) {
        self.shutdown.cancel();
        self.tasks.join_all().await;
    }
}

async fn hold(mut api: Api, lease: i64, has_key: bool, shutdown: CancellationToken) {
    let acquired = timeout(TTL, Box::pin(acquire(&mut api, lease, has_key))).await;
    if acquired.is_err() {
        let violation = format!("a session cannot get lease {lease}");
        return api.observations.add_violation(violation);
    }

    while !shutdown.is_cancelled() {
        shutdown.run_until_cancelled(sleep(RENEWAL_INTERVAL)).await;
        if !renew(&mut api, lease).await {
            let violation = format!("lease {lease} has ended although it was renewed on schedule");
            return api.observations.add_violation(violation);
        }
    }
    api.observations.add(Case::SessionSurvived, 1);
}

/// Tries until the lease exists, with its key if it has one.
async fn acquire(api: &mut Api, lease: i64, has_key: bool) {
    // A grant that has failed may have been executed.
    while api.grant(lease, TTL_S).await.is_err() && api.renew(lease).await.ok() != Some(true) {}

    if has_key {
        let key = format!("t/lock/{lease}");
        while api.put(&key, "held", Some(lease)).await.is_err() {}
    }
}

/// Tries until a node responds or the TTL has passed. Returns whether the lease was renewed.
async fn renew(api: &mut Api, lease: i64) -> bool {
    let attempts = async {
        loop {
            if let Ok(exists) = api.renew(lease).await {
                return exists;
            }
        }
    };
    timeout(TTL, attempts).await.unwrap_or(false)
}
