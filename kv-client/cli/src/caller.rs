//! How a command was started.

/// Selects the safety checks of a command, and the form of the commands that it prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A shell or a script that has started the program under any name but `etcdctl`.
    Shell,
    /// The interactive prompt, whose commands have no program name.
    Prompt,
    /// Anything that has started the program under the name `etcdctl`, such as through a link.
    Etcdctl,
}
