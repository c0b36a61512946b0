//! Public types that are frozen because they were released, and their conversion into the store's
//! internal types.
//!
//! The author of a revision is the user and the client address that wrote it. An `Origin` is the
//! time and the client address of a request.

use kv_core::{Authorship, Command, Origin, internals::LogCommand};

use crate::apply::LogEntry;

/// A log index and its command; `None` for Raft's own entries.
pub type Entry = (u64, Option<Command>);

/// Where the authors of an entry's revisions come from.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provenance<'a> {
    /// From [`Command::origin`]. Without one, they are unknown.
    InCommand,
    /// From this origin, which was sent separately from its command. Only commands that do nothing
    /// but write keys are sent this way.
    Sent(Origin<'a>),
    /// A standby has copied them with the records.
    Copied(Vec<Authorship>),
}

impl<'a> Provenance<'a> {
    /// The origin of `command`, whether it is still in the command or was taken out of it.
    pub fn origin(&self, command: &'a Command) -> Option<Origin<'a>> {
        match self {
            Provenance::Sent(origin) => Some(*origin),
            Provenance::InCommand | Provenance::Copied(_) => command.origin(),
        }
    }
}

/// Joins each entry with the provenance at the same position, if there is one.
pub(crate) fn to_log_entries<'a>(
    entries: &[Entry],
    provenances: &[Provenance<'a>],
) -> Vec<LogEntry<'a>> {
    let mut converted = Vec::with_capacity(entries.len());
    for (position, (index, command)) in entries.iter().cloned().enumerate() {
        let command = command.map(|command| match provenances.get(position).cloned() {
            None | Some(Provenance::InCommand) => LogCommand::Plain(command),
            Some(Provenance::Sent(origin)) => LogCommand::Write { command, origin },
            Some(Provenance::Copied(authors)) => LogCommand::Copy { command, authors },
        });
        converted.push((index, command));
    }
    converted
}
