//! How a command was started.

/// Selects the safety checks of a command, and the form of the commands that it prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A shell or a script, under one of our own names.
    Shell,
    /// The interactive prompt, whose commands have no program name.
    Prompt,
    /// Anything that calls this program `etcdctl`.
    Etcdctl,
}
