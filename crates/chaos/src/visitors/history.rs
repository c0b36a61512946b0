//! What the visitors of a run observed. Times are nanoseconds since the run began.
//!
//! Visitors are simulated users who register names on the site, which is the example web app behind
//! the balancer. A live list is an open page that receives new names as events.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Everything that the checks of the site need.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SiteHistory {
    pub(crate) visits: Vec<Visit>,
    /// The updates of each live list, in the order of their arrival.
    pub(super) lists: Vec<Vec<ListUpdate>>,
    /// The periods in which connections to the site failed, or the balancer had no web app.
    #[serde(rename = "closures")]
    pub(crate) outages: Vec<Range<u64>>,
    /// The names in the store at the end. `None` if it could not be read.
    pub(super) stored: Option<StoredNames>,
    /// How the balancer distributed requests. `None` if the run was abandoned, or if the web apps
    /// were never all healthy for long enough at the end.
    pub(super) shares: Option<Vec<RequestShares>>,
    /// Whether the run was abandoned, that is, ended without waiting for the site to recover.
    pub(super) is_abandoned: bool,
}

/// One registration, from opening the form to the last page.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Visit {
    pub(super) name: String,
    pub(crate) start_ns: u64,
    pub(crate) end_ns: u64,
    /// Requests that were repeated because the connection failed.
    pub(super) connection_failures: u32,
    /// How often the web app showed "Waiting for the store".
    pub(super) outage_pages: u32,
    pub(crate) outcome: VisitOutcome,
}

impl Visit {
    /// How long the whole visit took.
    pub(crate) fn wait_ms(&self) -> f64 {
        self.end_ns.saturating_sub(self.start_ns) as f64 / 1e6
    }

    /// Whether the site told this visitor that the registration succeeded.
    pub(super) fn was_accepted(&self) -> bool {
        matches!(
            self.outcome,
            VisitOutcome::Confirmed(_) | VisitOutcome::ConfirmationMissing
        )
    }
}

/// How a visit ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VisitOutcome {
    /// The page confirmed the name, with this timestamp.
    Confirmed(String),
    /// The form was accepted, but the page that it led to did not confirm the name.
    ConfirmationMissing,
    /// The name was taken, by an entry with this timestamp.
    Taken(String),
    /// Any other page, with a description. The name may have been stored.
    ErrorPage(String),
    /// The visitor was still waiting when the run ended, for this reason. The name may have been
    /// stored.
    Unanswered(String),
}

/// A name and its timestamp. All timestamps have the same RFC 3339 format, so they sort as text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct NameEntry {
    pub(super) name: String,
    pub(super) registered_at: String,
}

/// A change to a live list. The rows include only names of this run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ListUpdate {
    pub(super) revision: u64,
    pub(super) rows: Vec<NameEntry>,
    pub(super) source: UpdateSource,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum UpdateSource {
    /// The page was loaded, and its rows replace the list.
    Page {
        /// The timestamp of its last row, if older names are on further pages.
        ends_at: Option<String>,
    },
    /// The rows were added by an event.
    Event,
}

/// The names of this run in the store, read directly from the nodes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct StoredNames {
    /// The revision at which they were read.
    pub(super) revision: u64,
    /// The entries by name.
    pub(super) names: BTreeMap<String, StoredName>,
    /// The rows of the index that orders the list. Each registration that took effect adds one.
    pub(super) index: Vec<NameEntry>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StoredName {
    pub(super) registered_at: String,
    /// The revision that created the entry.
    pub(super) revision: u64,
    /// How often it was written.
    pub(super) version: u64,
}

/// How a series of requests was distributed while all web apps were healthy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RequestShares {
    /// The kind of request, for messages: "pages" or "forms".
    pub(super) requests: String,
    /// The number of responses by host name, including web apps without any.
    pub(super) served: BTreeMap<String, u64>,
    /// An upper bound on how often other clients advanced the balancer's round robin during the
    /// series. Each time can add one to the difference between the counts in `served`.
    pub(super) other_turns: u64,
}
