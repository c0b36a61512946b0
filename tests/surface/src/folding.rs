//! The text that lists a public API. It has one entry per line, except that all traits of a type
//! share one line. Otherwise they would make up most of the file.

use std::collections::BTreeMap;

/// Things that users can rely on, each as one line of text.
pub type Entries = std::collections::BTreeSet<String>;

/// What stands between a type and a trait in an entry.
pub(crate) const IMPLEMENTS: &str = " implements ";
/// Separates the traits on a line. Unlike `,` and `+`, it does not occur in their arguments.
const TRAIT_SEPARATOR: &str = " | ";

/// The sorted lines for these entries.
pub(crate) fn format_entries(entries: &Entries) -> String {
    let mut lines = Vec::new();
    let mut traits_by_type: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in entries {
        match entry.split_once(IMPLEMENTS) {
            Some((type_path, trait_name)) => traits_by_type
                .entry(type_path)
                .or_default()
                .push(trait_name),
            None => lines.push(format!("{entry}\n")),
        }
    }

    for (type_path, trait_names) in traits_by_type {
        lines.push(format!(
            "{type_path}{IMPLEMENTS}{}\n",
            trait_names.join(TRAIT_SEPARATOR)
        ));
    }
    lines.sort();
    lines.concat()
}

/// The entries in these lines.
pub(crate) fn parse_entries(text: &str) -> Entries {
    let mut entries = Entries::new();
    for line in text.lines() {
        match line.split_once(IMPLEMENTS) {
            Some((type_path, trait_names)) => {
                entries.extend(
                    trait_names
                        .split(TRAIT_SEPARATOR)
                        .map(|trait_name| format!("{type_path}{IMPLEMENTS}{trait_name}")),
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
