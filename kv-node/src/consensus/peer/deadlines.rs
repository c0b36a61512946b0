//! How long a node waits for its peers. Operators choose the election timeout by the round trips of their network, so all of it follows from that.

use std::time::Duration;

use crate::consensus::health::limits;

/// A shorter election timeout is chosen to replace leaders sooner, and does not make a busy peer faster.
const UNIT_MIN: Duration = Duration::from_secs(1);

/// The deadlines for one election timeout. They all allow round trips of two thirds of it, which is what a leader's lease allows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadlines {
    unit: Duration,
}

impl Deadlines {
    pub(crate) fn of(election: Duration) -> Deadlines {
        Deadlines {
            unit: election.max(UNIT_MIN),
        }
    }

    /// The election timeout, but not less than its default.
    pub(crate) fn unit(self) -> Duration {
        self.unit
    }

    /// The interval at which health is measured.
    pub(crate) fn tick(self) -> Duration {
        self.unit / limits::ELECTION
    }

    /// For opening a connection, which takes two round trips with TLS. Also for the acknowledgement of anything that is sent on it.
    pub(crate) fn connect(self) -> Duration {
        self.unit * 3 / 2
    }

    /// For a small call, which may have to open a connection.
    pub(crate) fn call(self) -> Duration {
        self.unit * 3
    }

    /// For the confirmation of a read. A follower needs up to five round trips, if a round and a heartbeat are in progress.
    pub(crate) fn round(self) -> Duration {
        self.unit * 4
    }

    /// For a readiness probe. By default, it is less than the usual timeout of those who ask.
    pub(crate) fn probe(self) -> Duration {
        self.unit * 9 / 10
    }

    /// For another voter to take over the leadership.
    pub(crate) fn transfer(self) -> Duration {
        self.unit
    }

    /// For the last responses of a leader after another one has been elected.
    pub(crate) fn last_answers(self) -> Duration {
        self.unit / 5
    }

    /// The silence after which a connection is pinged.
    pub(crate) fn ping_interval(self) -> Duration {
        self.unit / 2
    }

    /// For the reply to a ping. On a link with a low bandwidth, the reply waits behind the messages of its connection. A link that has failed is noticed sooner, by
    /// the missing acknowledgements.
    pub(crate) fn ping(self, messages: Messages) -> Duration {
        match messages {
            Messages::Small => self.connect(),
            Messages::Any => self.unit * 5,
        }
    }
}

/// What a connection carries.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Messages {
    Small,
    Any,
}
