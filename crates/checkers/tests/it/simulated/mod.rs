//! Generates histories of clients of a tiny store. The store executes one request at a time, at
//! some moment between the start and end of the request. All random choices derive from a seed.

mod execute;
mod random;
mod request;
mod store;
mod watching;

use quorate_checkers::history::*;

pub(crate) use random::Random;
pub(crate) use store::Bug;
use store::Store;

/// The longest step of the clock.
const TICK_NS_MAX: u64 = 2_000_000;
const NODES: u32 = 3;

/// The parameters of a simulated run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) operations: usize,
    pub(crate) clients: u32,
    /// The number of keys that clients read and write individually.
    pub(crate) keys: u64,
    /// The number of sets to which clients add elements, each as a key under the set's prefix.
    pub(crate) sets: u64,
    /// The share of requests that fail without being executed.
    pub(crate) failed_per_mille: u64,
    /// The share of the other requests whose outcome the client does not learn.
    pub(crate) unknown_per_mille: u64,
    /// Whether clients also use locks, leases, reads of old states and resumed watches.
    pub(crate) uses_advanced_requests: bool,
    /// Whether there is a watch over all keys from the first revision on.
    pub(crate) has_global_watch: bool,
    /// A deliberate bug of the store, which the checkers must detect.
    pub(crate) bug: Bug,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Plan {
        Plan {
            seed,
            operations: 1500,
            clients: 6,
            keys: 5,
            sets: 2,
            failed_per_mille: 20,
            unknown_per_mille: 30,
            uses_advanced_requests: true,
            has_global_watch: true,
            bug: Bug::None,
        }
    }
}

/// A history, and how often the bug of the store occurred.
pub(crate) struct Run {
    pub(crate) history: Vec<Record>,
    pub(crate) bug_occurrences: u64,
}

/// The state of a client.
enum ClientState {
    Idle,
    Requesting(Record, PlannedOutcome),
    ResponseReady(Record),
}

/// What will happen to a request.
enum PlannedOutcome {
    Executed,
    NotExecuted,
    /// The client gets no response. The request is executed now, later, or never.
    Unknown,
}

pub(crate) struct Client {
    id: u32,
    state: ClientState,
    lease: Option<i64>,
    held_lock: Option<HeldLock>,
}

struct HeldLock {
    name: String,
    key: String,
    fencing_token: u64,
}

struct Simulation {
    plan: Plan,
    random: Random,
    store: Store,
    history: Vec<Record>,
    /// Writes that take effect after their client has given up.
    delayed_requests: Vec<Request>,
    value_counter: u64,
}

/// Simulates the clients of a plan, and returns their history.
pub(crate) fn run(plan: &Plan) -> Run {
    let mut simulation = Simulation {
        plan: plan.clone(),
        random: Random::new(plan.seed),
        store: Store::new(plan.bug),
        history: Vec::with_capacity(plan.operations),
        delayed_requests: Vec::new(),
        value_counter: 0,
    };
    let mut clients: Vec<Client> = (1..=plan.clients)
        .map(|id| Client {
            id,
            state: ClientState::Idle,
            lease: None,
            held_lock: None,
        })
        .collect();

    while simulation.history.len() < plan.operations {
        simulation.tick();
        let index = simulation.random.below(u64::from(plan.clients)) as usize;
        simulation.advance_client(&mut clients[index]);
    }

    for client in clients {
        simulation.record_pending_operation(client);
    }
    simulation.finish()
}

impl Simulation {
    /// Advances the clock, expires leases, and sometimes executes one of the delayed requests.
    fn tick(&mut self) {
        self.store.now_ns += 1 + self.random.below(TICK_NS_MAX);
        self.store.expire_leases();

        if !self.delayed_requests.is_empty() && self.random.chance_per_mille(50) {
            let index = self.random.below(self.delayed_requests.len() as u64) as usize;
            let request = self.delayed_requests.swap_remove(index);
            self.store.execute(&request, &mut self.random);
        }
    }

    /// Lets a client take its next step: send a request, have it executed, or receive the response.
    fn advance_client(&mut self, client: &mut Client) {
        let now_ns = self.store.now_ns;
        client.state = match std::mem::replace(&mut client.state, ClientState::Idle) {
            ClientState::Idle => self.start_request(client),
            ClientState::Requesting(record, planned_outcome) => self.serve(record, planned_outcome),
            ClientState::ResponseReady(mut record) => {
                record.end_ns = now_ns;
                client.handle_response(&record);
                self.history.push(record);
                ClientState::Idle
            }
        };
    }

    fn start_request(&mut self, client: &Client) -> ClientState {
        let request = self.next_request(client);
        let planned_outcome = if self.random.chance_per_mille(self.plan.failed_per_mille) {
            PlannedOutcome::NotExecuted
        } else if self.random.chance_per_mille(self.plan.unknown_per_mille) {
            PlannedOutcome::Unknown
        } else {
            PlannedOutcome::Executed
        };

        let node = 1 + self.random.below(u64::from(NODES));
        // Serializable reads can be stale, so they go to a node that acknowledges no writes.
        let node = if request.is_serializable() { 0 } else { node };

        let record = Record {
            client: client.id,
            endpoint: format!("n{node}"),
            start_ns: self.store.now_ns,
            end_ns: 0,
            request,
            // `serve` replaces this, unless the request is planned to fail.
            outcome: Outcome::Failed("no leader".into()),
        };
        ClientState::Requesting(record, planned_outcome)
    }

    /// Gives a request its planned outcome, or leaves it waiting if it needs a lock that is held.
    fn serve(&mut self, mut record: Record, planned_outcome: PlannedOutcome) -> ClientState {
        match planned_outcome {
            PlannedOutcome::Executed => match self.store.execute(&record.request, &mut self.random)
            {
                Some(response) => record.outcome = Outcome::Ok(response),
                // The store returns `None` for a put with a missing lease, or for a lock request.
                None if matches!(record.request, Request::Put { .. }) => {
                    record.outcome = Outcome::Failed("requested lease not found".into());
                }
                // The client keeps waiting for the lock, but gives up eventually, because its lease
                // may have ended.
                None if self.random.chance_per_mille(990) => {
                    return ClientState::Requesting(record, PlannedOutcome::Executed);
                }
                None => record.outcome = Outcome::Unknown("gave up".into()),
            },
            PlannedOutcome::NotExecuted => {
                if self.plan.bug == Bug::FailedWriteExecuted
                    && matches!(record.request, Request::Put { .. })
                {
                    self.store.bug_occurrences += 1;
                    self.store.execute(&record.request, &mut self.random);
                }
            }
            PlannedOutcome::Unknown => {
                record.outcome = Outcome::Unknown("timeout".into());
                // The request is executed never, now or later, with equal probability.
                match self.random.below(3) {
                    0 => {}
                    1 => {
                        self.store.execute(&record.request, &mut self.random);
                    }
                    _ => self.delayed_requests.push(record.request.clone()),
                }
            }
        }
        ClientState::ResponseReady(record)
    }

    /// Adds the operation that a client has in progress at the end of the run.
    fn record_pending_operation(&mut self, client: Client) {
        if let ClientState::Requesting(mut record, _) | ClientState::ResponseReady(mut record) =
            client.state
        {
            record.end_ns = self.store.now_ns;
            // A request that is still waiting has its initial outcome, `Failed`, although a lock
            // request has already created its key by then.
            if matches!(record.outcome, Outcome::Failed(_)) {
                record.outcome = Outcome::Unknown("the run ended".into());
            }
            self.history.push(record);
        }
    }

    /// Completes the history with a final read of each set, and with the records of the watches.
    fn finish(mut self) -> Run {
        for set in 0..self.plan.sets {
            let request = Request::SetRead {
                set: format!("s/{set}/"),
                serializable: false,
            };
            let start_ns = self.store.now_ns + 1;
            self.store.now_ns += 2;
            let response = self
                .store
                .execute(&request, &mut self.random)
                .expect("a read does not wait");
            self.history.push(Record {
                client: 0,
                endpoint: "n1".into(),
                start_ns,
                end_ns: self.store.now_ns,
                request,
                outcome: Outcome::Ok(response),
            });
        }

        let watches = watching::generate_watches(&self.plan, &self.store, &mut self.random);
        self.history.extend(watches);
        Run {
            history: self.history,
            bug_occurrences: self.store.bug_occurrences,
        }
    }
}

impl Client {
    fn handle_response(&mut self, record: &Record) {
        match (
            &record.request,
            record.answer().map(|response| &response.reply),
        ) {
            (Request::LeaseGrant { lease, .. }, Some(_)) => self.lease = Some(*lease),
            (Request::LeaseKeepAlive { .. }, Some(Reply::Lease { ttl_s: 0 })) => {
                self.lease = None;
                self.held_lock = None;
            }
            (Request::LockAcquire { name, .. }, Some(Reply::Lock { key, fencing })) => {
                self.held_lock = Some(HeldLock {
                    name: name.clone(),
                    key: key.clone(),
                    fencing_token: *fencing,
                });
            }
            // The client may still be waiting for the lock, so it must not use this lease again.
            (Request::LockAcquire { .. }, _) => self.lease = None,
            (Request::LockRelease { .. }, _) => self.held_lock = None,
            (Request::LeaseRevoke { .. }, _) => {
                self.lease = None;
                self.held_lock = None;
            }
            _ => {}
        }
    }
}
