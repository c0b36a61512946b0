//! Everything that an entry of the log can ask for.

use crate::{Authorship, Command, Origin};

/// A command in the log. [`Command`] is released and cannot grow, so a new command is a variant here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCommand<'a> {
    /// Any [`Command`]. Its authors are unknown unless it has a [`Command::origin`].
    Plain(Command),
    /// A client's write of keys. Inside the command, its origin would cost three allocations on every node.
    Write {
        /// The write, with its caller.
        command: Command,
        /// When it was sent, and from where.
        origin: Origin<'a>,
    },
    /// A change of a standby.
    Copy {
        /// The change.
        command: Command,
        /// The authors of the records that it copies.
        authors: Vec<Authorship>,
    },
}

impl LogCommand<'_> {
    /// The [`Command`] inside, if the variant has one.
    pub fn command(&self) -> Option<&Command> {
        match self {
            Self::Plain(command) | Self::Write { command, .. } | Self::Copy { command, .. } => Some(command),
        }
    }

    /// When it was sent, and from where.
    pub fn origin(&self) -> Option<Origin<'_>> {
        match self {
            Self::Write { origin, .. } => Some(*origin),
            _ => self.command()?.origin(),
        }
    }
}
