//! Lists the global flags once, instead of under each of the client commands.
//!
//! The line `{client} --user=VALUE` names a global flag, and `{client} includes quorate get` names
//! a command that has all of them. Both kinds of line accumulate over the releases, so a new
//! command or a new global flag takes one line. The checks see only the expanded entries, such as
//! `quorate get --user=VALUE`.

use std::collections::BTreeMap;

use crate::Entries;

/// Stands for each command that has all global flags.
const PLACEHOLDER: &str = "{client}";
/// The beginning of a line that names such a command.
const INCLUDES: &str = "{client} includes ";

/// The global flags of the listings that have been read so far, and the commands that have them.
#[derive(Default)]
pub(crate) struct GlobalFlags {
    /// Entries with [`PLACEHOLDER`] in the place of the command.
    patterns: Entries,
    commands: Entries,
}

impl GlobalFlags {
    /// Takes in the next listing, and returns the entries that it stands for. `earlier` has the
    /// entries of the listings before it.
    pub(crate) fn expand(&mut self, listing: Entries, earlier: &Entries) -> Entries {
        let mut entries = Entries::new();
        for line in listing {
            if let Some(command) = line.strip_prefix(INCLUDES) {
                self.commands.insert(command.to_owned());
            } else if line.contains(PLACEHOLDER) {
                self.patterns.insert(line);
            } else {
                entries.insert(line);
            }
        }

        entries.extend(&self.entries() - earlier);
        entries
    }

    /// The next listing, which expands to `additions`. `current` also has the released entries.
    pub(crate) fn fold(&self, additions: &Entries, current: &Entries) -> Entries {
        let extended = self.extended_to(current);
        let new_commands = extended.commands.difference(&self.commands);

        let mut listing = additions - &extended.entries();
        listing.extend(&extended.patterns - &self.patterns);
        listing.extend(new_commands.map(|command| format!("{INCLUDES}{command}")));
        listing
    }

    /// Adds the flags that all known commands have, and then the commands that have all flags.
    fn extended_to(&self, current: &Entries) -> GlobalFlags {
        let mut patterns_by_command: BTreeMap<&str, Entries> = BTreeMap::new();
        for (command, pattern) in current.iter().filter_map(|entry| split_entry(entry)) {
            patterns_by_command
                .entry(command)
                .or_default()
                .insert(pattern);
        }

        let of_known_commands = patterns_by_command
            .iter()
            .filter(|(command, _)| self.commands.contains(**command))
            .map(|(_, patterns)| patterns.clone());
        let Some(patterns) = of_known_commands.reduce(|shared, next| &shared & &next) else {
            return GlobalFlags::default();
        };

        patterns_by_command.retain(|_, own_patterns| own_patterns.is_superset(&patterns));
        let commands = patterns_by_command.into_keys().map(str::to_owned).collect();
        GlobalFlags { patterns, commands }
    }

    /// Each flag under each command.
    fn entries(&self) -> Entries {
        let mut entries = Entries::new();
        for pattern in &self.patterns {
            let commands = self.commands.iter();
            entries.extend(commands.map(|command| pattern.replace(PLACEHOLDER, command)));
        }
        entries
    }
}

/// Splits `COMMAND FLAG` or `VARIABLE sets COMMAND FLAG` into the command and a pattern.
fn split_entry(entry: &str) -> Option<(&str, String)> {
    let command_and_flag = entry.split_once(" sets ").map_or(entry, |(_, rest)| rest);
    let variable = entry.strip_suffix(command_and_flag)?;

    let flag_start = command_and_flag
        .find(" <")
        .or(command_and_flag.find(" -"))?;
    let (command, flag) = command_and_flag.split_at(flag_start);
    Some((command, format!("{variable}{PLACEHOLDER}{flag}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Entries {
        text.split(", ").map(str::to_owned).collect()
    }

    #[test]
    fn a_command_without_all_global_flags_is_listed_in_full() {
        let mut flags = GlobalFlags::default();
        let first = lines("A sets {client} --a, {client} -b, {client} includes q get");
        let released = flags.expand(first, &Entries::new());
        assert_eq!(released, lines("A sets q get --a, q get -b"));

        let additions = lines("A sets q user add --a, q user add -b, q user add <1>, q node -b");
        let second = flags.fold(&additions, &(&released | &additions));
        assert_eq!(
            second,
            lines("q node -b, q user add <1>, {client} includes q user add")
        );
        assert_eq!(flags.expand(second, &released), additions);
    }
}
