//! The state of a whole cluster as JSON: the response of `GET /v1/cluster`, and each event of
//! `/v1/cluster/events`.
//!
//! IDs are hexadecimal, indexes are those of the Raft log. Later releases may add fields, and
//! values to fields that are text.

use serde::{Deserialize, Serialize};

/// A cluster as one of its members sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// The ID of the cluster.
    pub cluster_id: String,
    /// The ID of the member that made this report.
    pub reported_by: String,
    /// When it was made, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// The leader; `None` if there is none that reaches a quorum, as far as the reporting member
    /// knows.
    pub leader: Option<String>,
    /// The latest term that any member has reported.
    pub term: u64,
    /// The number of voters.
    pub voters: usize,
    /// How many more voters can fail without losing the quorum; `None` without a leader, negative
    /// if too many are stalled.
    pub failure_tolerance: Option<i64>,
    /// The state in a sentence.
    pub summary: String,
    /// What needs attention, the most urgent first. The JSON has the further fields of
    /// [`crate::diagnosis::Finding`].
    pub problems: Vec<Problem>,
    /// Raised alarms.
    pub alarms: Vec<Alarm>,
    /// The members, by name.
    pub members: Vec<Member>,
    /// What happened, the newest first.
    pub timeline: Vec<Event>,
    /// The key prefixes with the most writes.
    pub busiest: Vec<Busy>,
    /// Whether `busiest` is left out, because only users with the role root may see it.
    pub hides_busiest: bool,
}

/// How far a standby has copied another cluster: the response of `GET /v1/cluster/standby`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// The ID of the cluster that is copied; `None` if this one is not a standby.
    pub source: Option<String>,
    /// The revision of the backup with which the copy began. Below it, the copy is incomplete.
    pub backup_revision: i64,
    /// Whether a cutover, the planned switch from the source to this cluster, is in progress.
    pub has_cutover: bool,
    /// The revision that the copy has reached.
    pub revision: i64,
    /// The revision of its users and roles.
    pub auth_revision: u64,
    /// Whether it has authentication enabled.
    pub auth_enabled: bool,
}

/// Something that needs attention.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// `error` if requests fail, else `warning`.
    pub severity: String,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub fix: String,
    /// A command that does it, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The IDs of the members that do not respond, if the problem ends when they do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
}

/// A raised alarm.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alarm {
    /// The ID of the member.
    pub member: String,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// A member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID.
    pub id: String,
    /// The member's name; empty until it has started once.
    pub name: String,
    /// The member's failure domain.
    pub zone: String,
    /// `leader`, `voter` or `learner`.
    pub role: String,
    /// One of `healthy`, `impaired` (it is the cause of a reported problem), `catching_up`,
    /// `stalled` (it stores no new entries), `silent` (it does not respond), `unstarted`, or
    /// `no_leader` (it responds, but knows no leader).
    pub health: String,
    /// For how many milliseconds it has not responded, as far as is known; `None` if it responds,
    /// or has only just stopped.
    pub silent_for_ms: Option<u64>,
    /// Whether `silent_for_ms` is only a lower bound, because the reporting member did not observe
    /// when this member stopped responding.
    pub silent_for_at_least: bool,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// URLs for other members.
    pub peer_urls: Vec<String>,
    /// The change that autopilot plans, such as "replaced by n4 in 9 min".
    pub next: Option<String>,
    /// Whether it voted for the current leader; `None` if that is not known.
    pub voted_for_leader: Option<bool>,
    /// Round trip of a heartbeat from the leader, in microseconds; `None` if the leader has
    /// reported none.
    pub round_trip_us: Option<u64>,
    /// How many entries it lacks that the leader has; `None` if that is not known.
    pub lag: Option<u64>,
    /// Age of the fields below, in milliseconds; `None` if the member has never responded.
    pub age_ms: Option<u64>,
    /// The status that it last reported; `None` if it has never responded.
    pub node: Option<Node>,
    /// Requests from clients in the last second. `None` until it has responded twice, and while it
    /// does not respond.
    pub load: Option<Load>,
}

/// The status that a member reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// The release.
    pub version: String,
    /// Time since it was started.
    pub uptime_ms: u64,
    /// The member's Raft term.
    pub term: u64,
    /// The leader, as far as it knows.
    pub leader: Option<String>,
    /// The member's Raft log.
    pub log: Log,
    /// Revision of its store.
    pub revision: i64,
    /// Number of keys.
    pub keys: u64,
    /// Size of the store on disk, in bytes.
    pub db_bytes: u64,
    /// Bytes of the store that are in use.
    pub db_used_bytes: u64,
    /// Maximum number of bytes in use.
    pub quota_bytes: u64,
    /// Size of the log on disk, in bytes.
    pub log_bytes: u64,
    /// Free space on the disk in bytes, if known.
    pub free_bytes: Option<u64>,
    /// Resident memory of the process in bytes, if known.
    pub memory_bytes: Option<u64>,
    /// Number of pending writes.
    pub pending: u64,
    /// Number of watches.
    pub watches: u64,
    /// The failing readiness checks with their reasons. Damage to the store is listed as `damage`.
    pub failing: Vec<String>,
    /// Why the last attempt to save a scheduled backup has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_failure: Option<String>,
}

/// The log of a member. Indexes are 0 if there is no such entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Log {
    /// The first entry that has not been purged.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// The last entry that is known to be committed.
    pub committed: u64,
    /// The last applied entry.
    pub applied: u64,
    /// The last entry in the latest snapshot.
    pub snapshot: u64,
    /// The latest terms in the log, each with its first entry, in ascending order.
    pub terms: Vec<Term>,
}

/// Where a term begins in a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Term {
    /// The term.
    pub term: u64,
    /// The index of the term's first entry in this log.
    pub from: u64,
}

/// A change to a member that autopilot plans.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Next {
    /// `promote`, `replace`, `remove` or `keep`.
    pub action: String,
    /// Time until the change in milliseconds; absent if it does not only depend on time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_ms: Option<u64>,
    /// The ID of the member that replaces it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Why it is kept, or the condition for the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl Next {
    /// Describes the change, such as "will be replaced by n4 in 9 min". `replacement_name` is the
    /// name of the member in `by`.
    #[must_use]
    pub fn in_words(&self, replacement_name: Option<&str>) -> String {
        let mut text = match self.action.as_str() {
            "promote" => "becomes a voter",
            "replace" => "will be replaced",
            "remove" => "will be removed",
            _ => "stays a member",
        }
        .to_owned();

        if let Some(id) = &self.by {
            text += &format!(" by {}", replacement_name.unwrap_or(id));
        }
        match (self.in_ms, &self.why) {
            (Some(0), _) => text += " now",
            (Some(wait_ms), _) => text += &format!(" in {}", duration(wait_ms)),
            (None, Some(why)) if self.action == "keep" => text += &format!(": {why}"),
            (None, Some(why)) => text += &format!(" {why}"),
            (None, None) => {}
        }
        text
    }
}

/// Formats [`Member::health`] for display: `catching up`, `unreachable`.
#[must_use]
pub fn health(value: &str) -> String {
    match value {
        "silent" => "unreachable".to_owned(),
        _ => value.replace('_', " "),
    }
}

/// Formats a duration in milliseconds for display: `12 s`, `9 min`, `2 h`, `3 days`. It uses the
/// largest unit of which there are at least two, and rounds down.
#[must_use]
pub fn duration(ms: u64) -> String {
    match ms / 1000 {
        s @ ..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}

/// Requests that clients sent to a member. A duration is `None` if there were no such requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Writes per second.
    pub writes_per_s: f64,
    /// Reads per second.
    pub reads_per_s: f64,
    /// Median duration of a write in microseconds.
    pub write_p50_us: Option<u64>,
    /// The duration that 1 % of the writes exceed.
    pub write_p99_us: Option<u64>,
    /// Median duration of a read in microseconds.
    pub read_p50_us: Option<u64>,
    /// The duration that 1 % of the reads exceed.
    pub read_p99_us: Option<u64>,
}

/// An event in the cluster's timeline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When, in milliseconds since 1970, by the clock of the member that noticed it first.
    pub at_unix_ms: u64,
    /// `election`, `member`, `health`, `outage`, `recovery`, `alarm`, `backup`, `start` or
    /// `autopilot`.
    pub kind: String,
    /// What happened.
    pub text: String,
    /// Only for `outage` and `recovery`: the ID of the member that stopped responding to the
    /// leader, or responds again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
}

/// How old a revision is: an item of the response of `GET /v1/cluster/revisions`, which begins with
/// the oldest. A key was written after the last item with a lower revision than its own, and before
/// the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Age {
    /// The revision.
    pub revision: i64,
    /// How long ago it was the latest one, in milliseconds.
    pub age_ms: u64,
}

/// A key prefix with many writes, and its write rate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Busy {
    /// The prefix, which ends with a slash, or the whole key.
    pub prefix: String,
    /// Writes per second, estimated from a sample.
    pub writes_per_s: f64,
}

/// The trace of one write: the response of `POST /v1/cluster/trace`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The key that was written.
    pub key: String,
    /// The revision of the write.
    pub revision: i64,
    /// The entry in the log, or the last one of the batch that contained it.
    pub index: u64,
    /// The name of the member that received the request.
    pub received_by: String,
    /// From the arrival of the request to the response, in microseconds.
    pub total_us: u64,
    /// The stages in the order of their times.
    pub steps: Vec<TraceStep>,
}

/// A stage of a write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceStep {
    /// Microseconds since the request arrived. Times of other members than `received_by` are
    /// estimated, but no step is earlier than its causes.
    pub at_us: u64,
    /// The name of the member.
    pub member: String,
    /// `received`, `forwarded` (to the leader), `appended`, `synced`, `committed`, `applied`,
    /// `watched` or `answered`.
    pub stage: String,
}
