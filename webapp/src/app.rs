//! The state shared by all requests, and the operations shared by the pages and the API.
//!
//! The `Registry` reads and writes names in the store. A `Submission` is one submission of a name
//! with all its retries, of which an earlier one may have stored the name. A `Problem` says why a
//! request failed.

use crate::capacity::{LastRejection, NameLimit};
use crate::clock::Clock;
use crate::first_page::FirstPageCache;
use crate::list::{StoreVersion, read_version};
use crate::live::Names;
use crate::problem::Problem;
use crate::registry::{Registration, Registry, StoreError};
use crate::request_metrics::RequestMetrics;
use crate::shared_read::SharedRead;
use crate::submission::Submission;
use kv_names::{Entry, Name, StoredEntry, check_scripts};
use kv_proto::internals::ErrorCode;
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
    /// Shared by the event streams and registrations, which may all check the store at the same
    /// moment.
    pub(crate) store_version: SharedRead<StoreVersion>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) host: String,
    pub(crate) console_url: Option<String>,
    /// Whether anyone can reach the app. It then hides everything that is meant for operators, and
    /// rejects names that mix scripts.
    pub(crate) is_public: bool,
    pub(crate) name_limit: Option<Arc<NameLimit>>,
    pub(crate) quota_rejection: LastRejection,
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
            is_public: false,
            name_limit: None,
            quota_rejection: LastRejection::default(),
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
        let name = self.parse_new_name(input)?;
        let new_entry = StoredEntry::new(
            &name,
            self.clock.now(),
            &self.host,
            // A retry recognizes its own entry by this ID.
            submission.registration_id(&name),
        );

        let outcome = match self.store_entry(&name, &new_entry, submission).await {
            Ok(Some(registration)) => Ok(registration),
            Ok(None) => return Err(Problem::Closed { name, submission }),
            Err(error) => Err(error),
        };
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
            Ok(Registration::Blocked) => Err(Problem::Blocked { name }),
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

    /// Parses a name for a registration. Lookups do not apply the stricter rules of a public site,
    /// because a name may have been registered without them.
    fn parse_new_name(&self, input: &str) -> Result<Name, Problem> {
        let name = parse_name(input)?;
        if self.is_public {
            check_scripts(&name).map_err(|reason| Problem::InvalidName {
                input: input.to_owned(),
                reason,
            })?;
        }
        Ok(name)
    }

    /// Writes an entry, or finds the existing one. `None` if there is no room for another name.
    async fn store_entry(
        &self,
        name: &Name,
        entry: &StoredEntry,
        submission: Submission,
    ) -> Result<Option<Registration>, StoreError> {
        let names = match &self.name_limit {
            Some(limit) if limit.take_place_without_count() => None,
            _ => self.count_names_if_limited().await?,
        };
        // The name may be taken, also by an earlier attempt that got the last place.
        if names.is_some_and(|names| self.is_limit_reached(names)) {
            return self.registry.read_outcome(name, entry).await;
        }

        let error = match self.registry.register(name, entry).await {
            Err(error @ (StoreError::Refused(_) | StoreError::Exhausted(_))) => error,
            outcome => return outcome.map(Some),
        };
        if self.is_public && is_prefix_quota_error(&error) {
            if let Some(names) = names {
                self.quota_rejection.record(names);
            }
            return self.registry.read_outcome(name, entry).await;
        }

        // A store that rejects writes or is full still serves reads, so it can show whether an
        // earlier attempt has stored the name.
        if submission.may_be_stored
            && let Ok(Some(earlier_outcome)) = self.registry.read_outcome(name, entry).await
        {
            return Ok(Some(earlier_outcome));
        }
        Err(error)
    }

    /// The number of names. `None` if they have no limit, which `quorate web` always sets.
    async fn count_names_if_limited(&self) -> Result<Option<u64>, StoreError> {
        let Some(limit) = &self.name_limit else {
            return Ok(None);
        };

        let version = self.store_version.get(|_| read_version(&self.registry));
        let names = version.await?.total();
        limit.record_count(names);
        Ok(Some(names))
    }

    /// Like [`App::is_closed_at`], with the current number of names.
    pub(crate) async fn is_closed(&self) -> Result<bool, StoreError> {
        let names = self.count_names_if_limited().await?;
        Ok(names.is_some_and(|names| self.is_closed_at(names)))
    }

    /// Whether pages say that registration is closed. After a rejection by a prefix quota, a
    /// registration is still tried, because only the store knows whether there is room again.
    pub(crate) fn is_closed_at(&self, names: u64) -> bool {
        self.is_limit_reached(names) || self.quota_rejection.applies_to(names)
    }

    fn is_limit_reached(&self, names: u64) -> bool {
        let limit = self.name_limit.as_ref();
        limit.is_some_and(|limit| limit.is_reached(names))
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

/// Whether the names have reached a quota of their own, which an operator has set for their prefix.
fn is_prefix_quota_error(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused(message) | StoreError::Exhausted(message)
        if ErrorCode::find_in(message) == Some(ErrorCode::PrefixQuotaExceeded))
}

/// Parses a name from user input.
pub(crate) fn parse_name(input: &str) -> Result<Name, Problem> {
    Name::parse(input).map_err(|reason| Problem::InvalidName {
        input: input.to_owned(),
        reason,
    })
}
