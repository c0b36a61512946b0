//! The text that lists a public API. It has one entry a line, except that the traits of a type are
//! folded into one: they would be most of the file.

use std::collections::BTreeMap;

/// Things that users can rely on, each as one line of text.
pub type Entries = std::collections::BTreeSet<String>;

/// What stands between a type and a trait in an entry.
pub(crate) const IMPLEMENTS: &str = " implements ";
/// Unlike `,` and `+`, this does not occur in the arguments of a trait.
const SEPARATOR: &str = " | ";

/// The sorted lines for these entries.
pub(crate) fn format_entries(entries: &Entries) -> String {
    let mut lines = Vec::new();
    let mut traits: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in entries {
        match entry.split_once(IMPLEMENTS) {
            Some((owner, name)) => traits.entry(owner).or_default().push(name),
            None => lines.push(format!("{entry}\n")),
        }
    }

    for (owner, names) in traits {
        lines.push(format!("{owner}{IMPLEMENTS}{}\n", names.join(SEPARATOR)));
    }
    lines.sort();
    lines.concat()
}

/// The entries in these lines.
pub(crate) fn parse_entries(text: &str) -> Entries {
    let mut entries = Entries::new();
    for line in text.lines() {
        match line.split_once(IMPLEMENTS) {
            Some((owner, names)) => {
                entries.extend(
                    names
                        .split(SEPARATOR)
                        .map(|name| format!("{owner}{IMPLEMENTS}{name}")),
                );
            }
            None => entries.extend([line.to_owned()]),
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_trait_on_a_line_is_an_entry() {
        let text =
            "a::B fn new() -> B\na::B implements From<(u8, u8)> | Send\na::C implements Send\n";
        let entries = parse_entries(text);
        assert_eq!(entries.len(), 4);
        assert!(entries.contains("a::B implements From<(u8, u8)>"));
        assert_eq!(format_entries(&entries), text);
    }
}
