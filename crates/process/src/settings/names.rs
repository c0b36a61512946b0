//! Suggestions for misspelled names of settings.

/// How alike two names must be: one typo in four letters.
const SIMILARITY_MIN: f64 = 0.75;
/// No setting has a longer name, and comparing takes quadratic time.
const NAME_BYTES_MAX: usize = 100;

/// The known name that is most like this one, if any is close.
pub fn similar<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }

    let normalize = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let name = normalize(name);
    known
        .into_iter()
        .map(|known| {
            (
                strsim::normalized_damerau_levenshtein(&name, &normalize(known)),
                known,
            )
        })
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known)
}

/// Like [`similar`], for variables. Their prefix, such as `QUORATE_`, does not count, because it
/// would make all short names alike. Of two that differ only in it, the earlier one is suggested.
#[must_use]
pub fn similar_variable<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    fn without_prefix(name: &str) -> &str {
        name.split_once('_').map_or(name, |(_, stem)| stem.trim())
    }

    let best_match = similar(
        without_prefix(name),
        known.iter().map(|name| without_prefix(name)),
    )?;
    known
        .iter()
        .map(String::as_str)
        .find(|name| without_prefix(name) == best_match)
}

/// The names of this process's variables that have a value and this prefix, in any letter case and
/// also after a byte order mark.
#[must_use]
pub fn variable_names(prefix: &str) -> Vec<String> {
    let names = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let mut names: Vec<_> = names
        .map(|(name, _)| name.to_string_lossy().into_owned())
        .filter(|name| super::clean(name).to_ascii_uppercase().starts_with(prefix))
        .collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_typos_get_a_suggestion() {
        let known = [
            "QUORATE_NAME",
            "QUORATE_DATA_DIR",
            "QUORATE_CORS",
            "ETCD_NAME",
        ]
        .map(String::from);

        for (name, expected) in [
            ("QUORATE_NMAE", Some("QUORATE_NAME")),
            ("QUORATE_DATADIR", Some("QUORATE_DATA_DIR")),
            ("quorate_data-dir ", Some("QUORATE_DATA_DIR")),
            ("QUORATE_PORT", None),
        ] {
            assert_eq!(similar_variable(name, &known), expected, "{name}");
        }
    }
}
