//! The commands that a Raft log entry can carry.
//!
//! The *author* of a revision is the user and address that wrote it. `Command::by` wraps a command
//! with its caller, and `Command::bare` unwraps it.

use std::borrow::Cow;

use bytes::Bytes;

use crate::{
    Authorship, Caller, Command, Effects, Origin, Outcome, StandbyChange, State, Values,
    apply::{QuotaMode, WriteRules},
    derived_leases::DerivedLeases,
    ended_leases::{EndedLeases, LeaseEnding},
    large_revision::LargeRevision,
    lease_grants::Grantor,
};

/// A command in the log. [`Command`] is released and cannot grow, so a new command is a variant
/// here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCommand<'a> {
    /// Any [`Command`]. Its authors are unknown unless it has a [`Command::origin`].
    Plain(Command),
    /// A client's write of keys. The origin is a separate field, because wrapping the command with
    /// it would cost three allocations on every node.
    Write {
        /// The write, with its caller.
        command: Command,
        /// When it was sent, and from where.
        origin: Origin<'a>,
    },
    /// A change of a standby, such as a batch of records copied from its primary.
    Copy {
        /// The change.
        command: Command,
        /// The authors of the records that it copies.
        authors: Vec<Authorship>,
    },
    /// The copy of a revision that is too large for [`LogCommand::Copy`].
    CopyLarge {
        /// The revision's records.
        revision: LargeRevision,
        /// The revision's author.
        authors: Vec<Authorship>,
    },
    /// A change of the cluster's configuration. The node stores the configuration itself, so only
    /// the command inside reaches the store.
    Amend(Amendment),
    /// A write that prefix quotas apply to, or a change of a quota.
    WithQuotas {
        /// The command, with its caller.
        command: Command,
        /// When it was sent, and from where; `None` if that is unknown, or is inside the command.
        origin: Option<Origin<'a>>,
    },
    /// Revokes leases, whatever time they have left, unless they have received keys meanwhile.
    RevokeLeases {
        /// A [`Command::LeaseExpire`] that lists them, with its caller. Its timestamp is ignored.
        command: Command,
        /// A lease is revoked, with its keys, only if none of them was written after this revision.
        /// With `None`, only leases without keys are revoked.
        key_revision_max: Option<i64>,
    },
    /// A write that ends the pregranted leases which it takes from their keys.
    EndingLeases {
        /// The command, with its caller.
        command: Command,
        /// When it was sent, and from where; `None` if that is unknown, or is inside the command.
        origin: Option<Origin<'a>>,
        /// Whether prefix quotas apply to it.
        has_quotas: bool,
    },
    /// A write that derives leases from the TTLs of its puts, and ends all implicit leases which it
    /// takes from their keys.
    DerivingLeases {
        /// The command, with its caller.
        command: Command,
        /// When it was sent, and from where; `None` if that is unknown, or is inside the command.
        origin: Option<Origin<'a>>,
        /// Whether prefix quotas apply to it.
        has_quotas: bool,
        /// The cluster clock, from which the TTLs count. `None` if no put requests one.
        clock_ms: Option<u64>,
    },
}

/// Replaces the cluster configuration and applies a command, unless another amendment came first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Amendment {
    /// The encoded cluster configuration that it replaces; empty for none.
    pub expected: Bytes,
    /// The new encoded cluster configuration.
    pub cluster_config: Bytes,
    /// A command that must not be applied under any other cluster configuration, such as a fence.
    pub command: Option<Command>,
}

impl LogCommand<'_> {
    /// The [`Command`] inside, if the variant has one.
    pub fn command(&self) -> Option<&Command> {
        match self {
            Self::Plain(command)
            | Self::Write { command, .. }
            | Self::Copy { command, .. }
            | Self::WithQuotas { command, .. }
            | Self::EndingLeases { command, .. }
            | Self::DerivingLeases { command, .. }
            | Self::RevokeLeases { command, .. } => Some(command),
            Self::CopyLarge { .. } => None,
            Self::Amend(amendment) => amendment.command.as_ref(),
        }
    }

    /// The [`Command`] to apply to this state. A large revision is unpacked for that.
    ///
    /// # Panics
    /// For an amendment. The node must first check it against the cluster configuration, and pass
    /// on only the command inside.
    pub fn resolve_command(&self, state: &State) -> Cow<'_, Command> {
        match self {
            Self::Plain(command)
            | Self::Write { command, .. }
            | Self::Copy { command, .. }
            | Self::WithQuotas { command, .. }
            | Self::EndingLeases { command, .. }
            | Self::DerivingLeases { command, .. }
            | Self::RevokeLeases { command, .. } => Cow::Borrowed(command),
            Self::CopyLarge { revision, .. } => Cow::Owned(
                Command::Standby(StandbyChange::Copy(revision.unpack(state))).by(Caller::Node),
            ),
            Self::Amend(_) => panic!("an amendment has reached a store"),
        }
    }

    /// Applies `command`, which is the result of [`LogCommand::resolve_command`], and appends the
    /// authors of its revisions to `authors`.
    ///
    /// # Errors
    /// As [`State::apply`].
    pub fn apply_resolved<V: Values>(
        &self,
        state: &mut State,
        values: &V,
        command: &Command,
        effects: &mut Effects,
        authors: &mut Vec<Authorship>,
    ) -> Result<Outcome, V::Error> {
        let attribution = state.attribute(command);
        let revision_before = state.revision();
        let mut ended_leases = EndedLeases::default();
        let outcome = self.execute(state, values, command, effects, &mut ended_leases)?;

        // A standby copies the authors from its source. Other clusters derive them from the
        // command's caller and origin.
        if let Some(copied) = self.copied_authors() {
            let written = revision_before + 1..=outcome.revision;
            let new_authors = copied.iter().filter(|by| written.contains(&by.revision));
            authors.extend(new_authors.cloned());
        } else if let Some(origin) = self.origin() {
            let first_new = authors.len();
            attribution.finish(origin, &outcome, authors);
            if let Some(authorship) = authors.get_mut(first_new) {
                ended_leases.record_in(&mut authorship.author);
            }
        }
        Ok(outcome)
    }

    fn execute<V: Values>(
        &self,
        state: &mut State,
        values: &V,
        command: &Command,
        effects: &mut Effects,
        ended_leases: &mut EndedLeases,
    ) -> Result<Outcome, V::Error> {
        if let Self::RevokeLeases {
            key_revision_max, ..
        } = self
            && let (caller, Command::LeaseExpire(leases)) = command.split()
        {
            return Ok(state.apply_revocation(
                values,
                caller,
                &leases.ids,
                *key_revision_max,
                effects,
            ));
        }

        let rules = WriteRules {
            quotas: if self.has_quotas() {
                QuotaMode::Enforce
            } else {
                QuotaMode::Ignore
            },
            derived_leases: self.derived_leases(state),
            ending: self.lease_ending(),
            ended_leases,
        };
        state.apply_with_rules(values, command, rules, effects)
    }

    /// Whether prefix quotas apply to it.
    pub fn has_quotas(&self) -> bool {
        match self {
            Self::WithQuotas { .. } => true,
            Self::EndingLeases { has_quotas, .. } | Self::DerivingLeases { has_quotas, .. } => {
                *has_quotas
            }
            _ => false,
        }
    }

    /// `None` unless its puts may request a TTL.
    fn derived_leases(&self, state: &State) -> Option<DerivedLeases> {
        let Self::DerivingLeases {
            command,
            clock_ms: Some(clock_ms),
            ..
        } = self
        else {
            return None;
        };

        let (caller, _) = command.split();
        let address = self.origin().map_or("", |origin| origin.address);
        let grantor = Grantor::new(state.auth(), caller, address);
        Some(DerivedLeases::new(*clock_ms, grantor))
    }

    /// Which implicit leases it ends. That is recorded with the client's address, so a write
    /// without one ends none.
    fn lease_ending(&self) -> LeaseEnding {
        let (command, ending) = match self {
            Self::EndingLeases { command, .. } => (command, LeaseEnding::Pregranted),
            Self::DerivingLeases { command, .. } => (command, LeaseEnding::All),
            _ => return LeaseEnding::None,
        };

        let (caller, _) = command.split();
        if *caller != Caller::Node && self.origin().is_some() {
            ending
        } else {
            LeaseEnding::None
        }
    }

    /// The authors of the revisions that it copies, if it is a copy.
    fn copied_authors(&self) -> Option<&[Authorship]> {
        match self {
            Self::Copy { authors, .. } | Self::CopyLarge { authors, .. } => Some(authors),
            _ => None,
        }
    }

    /// Whether it contains a timestamp of the cluster clock, the replicated clock by which leases
    /// expire.
    pub fn is_stamped(&self) -> bool {
        match self {
            // It wraps a `LeaseExpire` command, but ignores its timestamp.
            Self::RevokeLeases { .. } => false,
            Self::DerivingLeases { clock_ms, .. } => clock_ms.is_some(),
            _ => self.command().is_some_and(Command::is_stamped),
        }
    }

    /// Whether it changes a standby.
    pub fn is_standby_change(&self) -> bool {
        match self.command() {
            Some(command) => matches!(command.bare(), Command::Standby(_)),
            None => matches!(self, Self::CopyLarge { .. }),
        }
    }

    /// When it was sent, and from where.
    pub fn origin(&self) -> Option<Origin<'_>> {
        match self {
            Self::Write { origin, .. }
            | Self::WithQuotas {
                origin: Some(origin),
                ..
            }
            | Self::EndingLeases {
                origin: Some(origin),
                ..
            }
            | Self::DerivingLeases {
                origin: Some(origin),
                ..
            } => Some(*origin),
            _ => self.command()?.origin(),
        }
    }
}
