//! The state shared by all requests, and the operations shared by the pages and the API.
//!
//! The `Registry` reads and writes names in the store. A `Submission` is one submission of a name
//! with all its retries, of which an earlier one may have stored the name. A `Problem` says why a
//! request failed.

use crate::clock::Clock;
use crate::entry::{Entry, StoredEntry};
use crate::first_page::FirstPageCache;
use crate::list::StoreVersion;
use crate::live::Names;
use crate::name::Name;
use crate::problem::Problem;
use crate::registry::{Registration, Registry, StoreError};
use crate::request_metrics::RequestMetrics;
use crate::shared_read::SharedRead;
use crate::submission::Submission;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests, not counting health and metrics. Further ones get status
/// 503 at once, which is better than a queue in which all requests time out.
pub(crate) const REQUESTS_MAX: usize = 512;
/// Names per page.
pub(crate) const PAGE_LEN: usize = 20;

/// The state shared by all requests.
pub struct App {
    pub(crate) registry: Registry,
    pub(crate) first_page: FirstPageCache,
    pub(crate) name_feed: Arc<Names>,
    /// Shared by the event streams, which may all check the store at the same moment.
    pub(crate) store_version: SharedRead<StoreVersion>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) host: String,
    pub(crate) console_url: Option<String>,
    pub(crate) request_permits: Semaphore,
    pub(crate) request_metrics: RequestMetrics,
}

impl App {
    /// Creates an app that serves at most `REQUESTS_MAX` requests at once. `name_feed` provides new
    /// names for open pages. `host` is shown on the pages and stored with each name that is
    /// registered here.
    pub fn new(
        registry: Registry,
        name_feed: Arc<Names>,
        clock: Arc<dyn Clock>,
        host: String,
    ) -> App {
        App {
            registry,
            first_page: FirstPageCache::new(PAGE_LEN),
            name_feed,
            store_version: SharedRead::new(),
            clock,
            host,
            console_url: None,
            request_permits: Semaphore::new(REQUESTS_MAX),
            request_metrics: RequestMetrics::new(),
        }
    }

    /// Adds a link to the console of the cluster to every page. If the address has no host, as in
    /// `http://:2379/console/`, the link leads to the host that the browser visits.
    #[must_use]
    pub fn with_console(mut self, console: Option<String>) -> App {
        self.console_url = console;
        self
    }

    /// Changes the maximum number of concurrent requests.
    #[must_use]
    pub fn with_requests_max(mut self, requests: usize) -> App {
        self.request_permits = Semaphore::new(requests);
        self
    }
}

/// A successful registration.
pub(crate) struct RegisteredName {
    pub name: Name,
    pub entry: Entry,
    /// The ID of the storage node that confirmed it, if known.
    pub node_id: Option<u64>,
}

/// Operations shared by the pages and the API.
impl App {
    /// Registers a name with the current time and the name of this host.
    pub(crate) async fn register(
        &self,
        input: &str,
        submission: Submission,
    ) -> Result<RegisteredName, Problem> {
        let name = parse_name(input)?;
        let new_entry = StoredEntry::new(
            &name,
            self.clock.now(),
            &self.host,
            // A retry recognizes its own entry by this ID.
            submission.registration_id(&name),
        );

        let mut outcome = self.registry.register(&name, &new_entry).await;
        // A store that rejects writes or is full still serves reads, so it can show whether an
        // earlier attempt has stored the name.
        if submission.may_be_stored
            && matches!(
                outcome,
                Err(StoreError::Refused(_) | StoreError::Exhausted(_))
            )
            && let Some(earlier_outcome) = self.registry.read_outcome(&name, &new_entry).await
        {
            outcome = Ok(earlier_outcome);
        }

        match outcome {
            Ok(Registration::Created { entry, node_id }) => Ok(RegisteredName {
                name,
                entry,
                node_id,
            }),
            Ok(Registration::Taken(existing)) => Err(Problem::Taken {
                name,
                existing: Box::new(existing),
            }),
            // This attempt stored nothing, but the outcome of an earlier one is still unknown.
            // `Exhausted` is not converted, so that the page can name the store's limit.
            Err(
                StoreError::NoQuorum(reason)
                | StoreError::Timeout(reason)
                | StoreError::Refused(reason),
            ) if submission.may_be_stored => Err(Problem::registration_failed(
                name,
                submission,
                StoreError::OutcomeUnknown(reason),
            )),
            Err(error) => Err(Problem::registration_failed(name, submission, error)),
        }
    }

    /// Looks up the entry of a name.
    pub(crate) async fn look_up(&self, input: &str) -> Result<(Name, Entry), Problem> {
        let name = parse_name(input)?;
        match self
            .registry
            .lookup(&name)
            .await
            .map_err(Problem::read_failed)?
        {
            Some(entry) => Ok((name, entry)),
            None => Err(Problem::NotRegistered),
        }
    }
}

/// Parses a name from user input.
pub(crate) fn parse_name(input: &str) -> Result<Name, Problem> {
    Name::parse(input).map_err(|reason| Problem::InvalidName {
        input: input.to_owned(),
        reason,
    })
}
