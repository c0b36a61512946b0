//! Which commands and flags can destroy data, interrupt service or weaken security.

/// This is an allowlist, so a new command is not suggested until it has been added here.
const SAFE_COMMANDS: &str = "\
    get, ls, edit, watch, history, export, lock, elect, status, top, health, services, repl, completion, \
    version, demo, node, balancer, web, announce, certs, alarm list, archive list, archive verify, \
    auth status, cluster autopilot, endpoint hashkv, endpoint health, endpoint status, lease grant, \
    lease keep-alive, lease list, lease timetolive, member list, names export, names list, \
    role add, role get, role list, \
    quota list, snapshot save, snapshot status, user add, user get, user list";

/// Words that mark a flag as one that overrides a safeguard.
const OVERRIDE_WORDS: [&str; 7] = [
    "force", "yes", "unsafe", "insecure", "skip", "allow", "without",
];

const DANGEROUS_FLAGS: [&str; 12] = [
    "--abandon",
    "--all-parts",
    "--auto-compact",
    "--auto-defrag",
    "--clean",
    "--cutover",
    "--ephemeral",
    "--leave-on-terminate",
    "--lost",
    "--mark-compacted",
    "--no-password",
    "--prune",
];

/// `path` is the command without the program's name, such as `member list`.
pub(super) fn is_safe_command(path: &str) -> bool {
    SAFE_COMMANDS.split(", ").any(|safe| safe == path)
}

pub(super) fn is_dangerous_flag(flag: &str) -> bool {
    DANGEROUS_FLAGS.contains(&flag) || flag.split('-').any(|word| OVERRIDE_WORDS.contains(&word))
}

/// Whether a flag widens the selection of keys. Such a flag is dangerous if its command is.
pub(super) fn selects_more_keys(flag: &str) -> bool {
    matches!(
        flag,
        "--prefix" | "--from-key" | "--range" | "--glob" | "--all"
    )
}
