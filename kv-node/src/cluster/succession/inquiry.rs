//! How the leader learns the voters' standings. It asks, because a voter that cannot call it must be able to say so. Each question waits
//! for a change, so a healthy cluster sends next to nothing.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{DEFAULT_PRIORITY, Succession, standing::Standing};

pub(super) const CALL: &str = "standing";
/// For how many election timeouts a question waits at most.
const WAIT_ELECTIONS: u32 = 30;

impl Succession {
    /// Answers once this node's standing differs from the one that the leader knows.
    pub(super) async fn tell_standing(self, known: Option<Standing>) -> Standing {
        let mut standing = self.0.standing.subscribe();
        let changed = standing.wait_for(|standing| Some(*standing) != known);
        let _ = timeout(WAIT_ELECTIONS * self.0.network.deadlines().unit(), changed).await;
        self.standing()
    }

    /// Keeps a voter's entry in `standings` up to date. It has none while it does not answer.
    pub(super) async fn follow_standing(&self, id: u64, standings: &Mutex<BTreeMap<u64, Standing>>) {
        let unit = self.0.network.deadlines().unit();
        loop {
            let known = standings.lock().get(&id).copied();
            let answer = async { self.call(self.connection(id)?, id, CALL, known).await };
            match answer.await {
                Ok(standing) => {
                    standings.lock().insert(id, standing);
                }
                Err(status) if status.code() == Code::Unimplemented => {
                    standings
                        .lock()
                        .insert(id, Standing::with_priority(DEFAULT_PRIORITY));
                    sleep(5 * unit).await;
                }
                Err(_) => {
                    standings.lock().remove(&id);
                    sleep(unit / 4).await;
                }
            }
        }
    }
}
