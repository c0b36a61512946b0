//! The state shared by all requests, and the operations shared by the pages and the API.

use crate::clock::Clock;
use crate::entry::{Entry, StoredEntry};
use crate::live::Names;
use crate::meter::Meter;
use crate::name::Name;
use crate::problem::Problem;
use crate::registry::{Registration, Registry, StoreError};
use crate::submission::Submission;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests, not counting health and metrics. Further ones get status
/// 503 at once, which is better than a queue in which all requests time out.
pub(crate) const REQUESTS_MAX: usize = 512;

/// The state shared by all requests.
pub struct App {
    pub(crate) registry: Registry,
    pub(crate) names: Arc<Names>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) host: String,
    pub(crate) console: Option<String>,
    pub(crate) slots: Semaphore,
    pub(crate) meter: Meter,
}

impl App {
    /// Creates an app that serves at most `REQUESTS_MAX` requests at once. `names` provides new
    /// names for open pages. `host` is shown on the pages and stored with each name that is
    /// registered here.
    pub fn new(registry: Registry, names: Arc<Names>, clock: Arc<dyn Clock>, host: String) -> App {
        App {
            registry,
            names,
            clock,
            host,
            console: None,
            slots: Semaphore::new(REQUESTS_MAX),
            meter: Meter::new(),
        }
    }

    /// Adds a link to the console of the cluster to every page. If the address has no host, as in
    /// `http://:2379/console/`, the link leads to the host that the browser visits.
    #[must_use]
    pub fn with_console(mut self, console: Option<String>) -> App {
        self.console = console;
        self
    }

    /// Changes the maximum number of concurrent requests.
    #[must_use]
    pub fn with_requests_max(mut self, requests: usize) -> App {
        self.slots = Semaphore::new(requests);
        self
    }
}

/// A successful registration.
pub(crate) struct Registered {
    pub name: Name,
    pub entry: Entry,
    /// The ID of the storage node that confirmed it.
    pub node: Option<u64>,
}

/// Operations shared by the pages and the API.
impl App {
    /// Registers a name with the current time and the name of this host.
    pub(crate) async fn register(
        &self,
        typed: &str,
        submission: Submission,
    ) -> Result<Registered, Problem> {
        let name = parse_name(typed)?;
        let stored = StoredEntry::new(&name, self.clock.now(), &self.host, submission.id(&name));

        let mut outcome = self.registry.register(&name, &stored).await;
        if submission.is_unsure
            && matches!(
                outcome,
                Err(StoreError::Refused(_) | StoreError::Exhausted(_))
            )
            && let Some(earlier) = self.registry.read_outcome(&name, &stored).await
        {
            outcome = Ok(earlier);
        }

        match outcome {
            Ok(Registration::Created { entry, node }) => Ok(Registered { name, entry, node }),
            Ok(Registration::Taken(earlier)) => Err(Problem::Taken {
                name,
                earlier: Box::new(earlier),
            }),
            // This request stored nothing, but the outcome of the earlier submission is still
            // unknown.
            Err(
                StoreError::NoQuorum(why) | StoreError::Timeout(why) | StoreError::Refused(why),
            ) if submission.is_unsure => Err(Problem::registering(
                name,
                submission,
                StoreError::OutcomeUnknown(why),
            )),
            Err(error) => Err(Problem::registering(name, submission, error)),
        }
    }

    /// Looks up the entry of a name.
    pub(crate) async fn look_up(&self, typed: &str) -> Result<(Name, Entry), Problem> {
        let name = parse_name(typed)?;
        match self
            .registry
            .lookup(&name)
            .await
            .map_err(Problem::reading)?
        {
            Some(entry) => Ok((name, entry)),
            None => Err(Problem::NotRegistered),
        }
    }
}

/// Parses a name from user input.
pub(crate) fn parse_name(typed: &str) -> Result<Name, Problem> {
    Name::parse(typed).map_err(|reason| Problem::InvalidName {
        typed: typed.to_owned(),
        reason,
    })
}
