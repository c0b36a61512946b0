//! The history of a run: one [`Record`] per operation, written as one line of JSON.
//!
//! ```
//! use quorate_checkers::history::{self, *};
//!
//! let record = Record {
//!     client: 1,
//!     endpoint: "n2".into(),
//!     start_ns: 1_000,
//!     end_ns: 2_500,
//!     request: Request::Put { key: "r/7".into(), value: "1-42".into(), lease: None },
//!     outcome: Outcome::Ok(Answer { revision: 9, reply: Reply::Put }),
//! };
//! let mut lines = Vec::new();
//! history::write(&mut lines, &record)?;
//! assert_eq!(
//!     String::from_utf8_lossy(&lines),
//!     concat!(
//!         r#"{"client":1,"endpoint":"n2","start_ns":1000,"end_ns":2500,"#,
//!         r#""request":{"put":{"key":"r/7","value":"1-42"}},"#,
//!         r#""outcome":{"ok":{"revision":9,"reply":"put"}}}"#,
//!         "\n"
//!     )
//! );
//! assert_eq!(history::read(&lines[..])?, [record]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Rules for a harness
//!
//! - **Time**: All clients use one monotonic clock, in nanoseconds since the run began. Take
//!   `start_ns` before sending the request, and `end_ns` after receiving the response or when the
//!   client gives up.
//! - **Outcomes**: Record an operation as **failed** only if it was certainly not executed. If
//!   there is any doubt, for example after a timeout, a broken connection or the loss of the
//!   leader, it is **unknown**. Such a write can take effect at any time after its start, or never.
//! - **Completeness**: Record every operation. Those still in progress when the run ends have an
//!   unknown outcome.
//! - **Retries**: Record each attempt separately. If the client retries internally, record one
//!   operation for all attempts. Its outcome is unknown unless the last response determines the
//!   outcome of every attempt.
//! - **Values**: Each value is written only once in a run, so that a value identifies the write
//!   that created it.
//! - **Keys**: A run uses its own key prefix, and no key with it exists when the run begins.
//! - **Watch everything**: Record one watch over all keys of the run, started before the first
//!   write, as a normal [`Request::Watch`]. It shows what the writes with unknown outcomes did, so
//!   the checkers can decide more cases.

mod display;
mod file;
mod reply;
mod request;

pub use file::{Error, read, write};
// An `Answer` is a whole response: its revision, and a `Reply` with the content.
pub use reply::{Answer, Event, KeyValue, OpReply, Reply, TxnReply, WatchEnd, WatchResponse};
// A `RecordedCondition` is the property of a key that a `Compare` checks for equality.
pub use request::{Compare, Keys, Op, RecordedCondition, Request, Txn};

use serde::{Deserialize, Serialize};

/// The endpoint of a client that can use any node.
pub const ANY_ENDPOINT: &str = "any";

/// One operation of one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// A number that identifies the client within the run.
    pub client: u32,
    /// The name of the node that received the request, as shown in reports; or [`ANY_ENDPOINT`].
    pub endpoint: String,
    /// When the request was sent, in nanoseconds since the run began.
    pub start_ns: u64,
    /// When the response arrived or the client gave up, in nanoseconds since the run began.
    pub end_ns: u64,
    /// The request.
    pub request: Request,
    /// The outcome.
    pub outcome: Outcome,
}

/// The outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The operation was executed; contains the response.
    Ok(Answer),
    /// The operation was not executed and never will be; contains the error.
    Failed(String),
    /// The operation may have been executed, or may still be executed later; contains the error.
    Unknown(String),
}

impl Record {
    /// The response, if there was one.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.outcome {
            Outcome::Ok(answer) => Some(answer),
            Outcome::Failed(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Whether the outcome is unknown.
    pub fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown(_))
    }
}
