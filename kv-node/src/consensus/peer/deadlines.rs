//! Timeouts for calls to peers. All are derived from the election timeout, which operators choose
//! to suit the round-trip time of their network.

use std::time::Duration;

use crate::consensus::health::limits;

/// Lower bound of the base timeout. A shorter election timeout replaces leaders sooner, but does
/// not make a busy peer respond faster.
const BASE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The timeouts derived from an election timeout. Like the leader lease, each tolerates a
/// round-trip time of two thirds of the election timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerTimeouts {
    base: Duration,
}

impl PeerTimeouts {
    pub(crate) fn from_election_timeout(election_timeout: Duration) -> PeerTimeouts {
        PeerTimeouts {
            base: election_timeout.max(BASE_TIMEOUT_MIN),
        }
    }

    /// The election timeout, but not less than its default.
    pub(crate) fn effective_election_timeout(self) -> Duration {
        self.base
    }

    /// The interval at which health is measured.
    pub(crate) fn tick(self) -> Duration {
        self.base / limits::ELECTION_TICKS
    }

    /// Timeout for opening a connection, which takes two round trips with TLS, and for the TCP
    /// acknowledgement of sent data.
    pub(crate) fn connect(self) -> Duration {
        self.base * 3 / 2
    }

    /// Timeout for a small call, which may have to open a connection.
    pub(crate) fn call(self) -> Duration {
        self.base * 3
    }

    /// Timeout for confirming a read index. A follower needs up to five round trips if a
    /// confirmation round and a heartbeat are already in progress.
    pub(crate) fn read_index(self) -> Duration {
        self.base * 4
    }

    /// Timeout for a readiness probe. The default is below the usual timeout of health checkers.
    pub(crate) fn readiness_probe(self) -> Duration {
        self.base * 9 / 10
    }

    /// Timeout for a leader transfer.
    pub(crate) fn leader_transfer(self) -> Duration {
        self.base
    }

    /// How long to wait for a former leader's outstanding responses after a new leader is elected.
    pub(crate) fn former_leader_grace(self) -> Duration {
        self.base / 5
    }

    /// The idle time after which a connection is pinged.
    pub(crate) fn ping_interval(self) -> Duration {
        self.base / 2
    }

    /// Timeout for the reply to a ping. On a low-bandwidth link, the reply queues behind the
    /// connection's other messages. A failed link is detected sooner, by the missing TCP
    /// acknowledgements.
    pub(crate) fn ping(self, message_size: MessageSize) -> Duration {
        match message_size {
            MessageSize::Small => self.connect(),
            MessageSize::Any => self.base * 5,
        }
    }
}

/// The size of the messages on a connection, which determines its ping timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MessageSize {
    /// Only small messages, such as heartbeats.
    Small,
    /// Messages of any size, such as log entries.
    Any,
}
