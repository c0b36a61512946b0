//! What the help, the suggestions after a typo and the remedies of `status` know about a command.

/// Each heading of the help, with its commands. The table covers both `quorate` and `kv-client`.
pub(crate) const GROUPS: &[(&str, &[CommandInfo])] = &[
    (
        "Servers",
        &[
            command("demo").safe(),
            command("node").safe(),
            command("balancer").safe(),
            command("web").safe(),
            command("announce").safe(),
            command("services").safe(),
        ],
    ),
    (
        "Keys",
        &[
            command("get").safe().in_remedies(),
            command("put"),
            command("edit").safe(),
            command("ls").safe(),
            command("del"),
            command("txn"),
            command("watch").safe(),
            command("names").safe_subcommands(&["export", "list"]),
        ],
    ),
    (
        "History",
        &[
            command("history").safe(),
            command("undo"),
            command("revert"),
            command("compact").in_remedies(),
        ],
    ),
    (
        "Leases and locks",
        &[
            command("lease")
                .safe_subcommands(&["grant", "keep-alive", "list", "timetolive"])
                .in_remedies(),
            command("lock").safe(),
            command("elect").safe(),
        ],
    ),
    (
        "Cluster",
        &[
            command("status").safe(),
            command("top").safe().in_remedies(),
            command("health").safe(),
            command("endpoint").safe_subcommands(&["hashkv", "health", "status"]),
            command("member").safe_subcommands(&["list"]).in_remedies(),
            command("cluster").safe_subcommands(&["autopilot"]),
            command("move-leader"),
            command("alarm").safe_subcommands(&["list"]).in_remedies(),
            command("defrag").in_remedies(),
            command("quota").safe_subcommands(&["list"]).in_remedies(),
        ],
    ),
    (
        "Backups and migration",
        &[
            command("snapshot").safe_subcommands(&["save", "status"]),
            command("archive").safe_subcommands(&["list", "verify"]),
            command("standby"),
            command("export").safe(),
            command("import").in_remedies(),
            command("migrate"),
            command("recover"),
            command("salvage"),
        ],
    ),
    (
        "Security",
        &[
            command("user").safe_subcommands(&["add", "get", "list"]),
            command("role").safe_subcommands(&["add", "get", "list"]),
            command("auth").safe_subcommands(&["status"]),
            command("certs").safe(),
        ],
    ),
    (
        "Testing",
        &[command("bench"), command("check"), command("chaos")],
    ),
    (
        "This program",
        &[
            command("repl").safe(),
            command("completion").safe(),
            command("version").safe(),
            command("help"),
        ],
    ),
];

/// A row of [`GROUPS`].
pub(crate) struct CommandInfo {
    pub(crate) name: &'static str,
    is_safe: bool,
    safe_subcommands: &'static [&'static str],
    is_in_remedies: bool,
}

/// A command that counts as dangerous, so that a typo does not suggest it.
const fn command(name: &'static str) -> CommandInfo {
    CommandInfo {
        name,
        is_safe: false,
        safe_subcommands: &[],
        is_in_remedies: false,
    }
}

impl CommandInfo {
    /// Marks a command that cannot destroy data, interrupt service or weaken security. The mark
    /// does not extend to subcommands.
    const fn safe(self) -> CommandInfo {
        CommandInfo {
            is_safe: true,
            ..self
        }
    }

    /// Marks these subcommands as [`Self::safe`] marks a command.
    const fn safe_subcommands(self, safe_subcommands: &'static [&'static str]) -> CommandInfo {
        CommandInfo {
            safe_subcommands,
            ..self
        }
    }

    /// Marks a command that nodes suggest in `status`, and that needs connection flags.
    const fn in_remedies(self) -> CommandInfo {
        CommandInfo {
            is_in_remedies: true,
            ..self
        }
    }
}

fn find(name: &str) -> Option<&'static CommandInfo> {
    let mut commands = GROUPS.iter().flat_map(|(_, commands)| *commands);
    commands.find(|command| command.name == name)
}

/// Whether a typo may suggest a command. `path` omits the program's name, as in `member list`.
pub(crate) fn is_safe(path: &str) -> bool {
    match path.split_once(' ') {
        Some((name, subcommand)) => {
            find(name).is_some_and(|command| command.safe_subcommands.contains(&subcommand))
        }
        None => find(path).is_some_and(|command| command.is_safe),
    }
}

/// Whether a remedy with this command needs the caller's connection flags.
pub(crate) fn is_in_remedies(name: &str) -> bool {
    find(name).is_some_and(|command| command.is_in_remedies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_commands_are_safe() {
        assert!(is_safe("get") && is_safe("member list"));
        for path in [
            "del",
            "member",
            "member remove",
            "novel",
            "member novel",
            "get novel",
        ] {
            assert!(!is_safe(path), "{path}");
        }
    }
}
