//! Which flags can destroy data, interrupt service or weaken security.

/// Words that mark a flag as one that overrides a safeguard.
const OVERRIDE_WORDS: [&str; 7] = [
    "force", "yes", "unsafe", "insecure", "skip", "allow", "without",
];

const DANGEROUS_FLAGS: [&str; 13] = [
    "--abandon",
    "--all-parts",
    "--auto-compact",
    "--auto-defrag",
    "--clean",
    "--cutover",
    "--ephemeral",
    "--erase-log",
    "--leave-on-terminate",
    "--lost",
    "--mark-compacted",
    "--no-password",
    "--prune",
];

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
