//! Suggestions for misspelled names of settings.

use super::trim_and_unquote;

/// How alike two names must be: one typo in four letters.
const SIMILARITY_MIN: f64 = 0.75;
/// No setting has a longer name, and comparing takes quadratic time.
const NAME_BYTES_MAX: usize = 100;

/// Returns the candidate that is most similar to `name`, if any is close enough.
pub fn similar<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }

    let normalize = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let name = normalize(name);
    candidates
        .into_iter()
        .map(|candidate| {
            let similarity = strsim::normalized_damerau_levenshtein(&name, &normalize(candidate));
            (similarity, candidate)
        })
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, candidate)| candidate)
}

/// Like [`similar`], for variables. Their prefix, such as `QUORATE_`, does not count, because it
/// would make all short names alike. A name that differs only in words such as `FILE` is similar
/// too. Among candidates that differ only in their prefix, the first is suggested.
#[must_use]
pub fn similar_variable<'a>(name: &str, candidates: &'a [String]) -> Option<&'a str> {
    let stems = || candidates.iter().map(|name| stem(name));
    let wanted = essential_words(stem(name));
    let synonyms = || stems().filter(|stem| essential_words(stem) == wanted);

    // Synonyms come first: `CA_FILE` means `TRUSTED_CA_FILE`, although it resembles `CRL_FILE`.
    let best_match = similar(stem(name), synonyms())
        .or_else(|| synonyms().next())
        .or_else(|| similar(stem(name), stems()))?;
    candidates
        .iter()
        .map(String::as_str)
        .find(|name| stem(name) == best_match)
}

/// The name of a variable without its prefix.
pub(super) fn stem(name: &str) -> &str {
    name.split_once('_').map_or(name, |(_, stem)| stem.trim())
}

/// A name without the words that people leave out or add, so that `CACERT`, `CA_FILE` and
/// `TRUSTED_CA_FILE` are equal.
fn essential_words(stem: &str) -> String {
    stem.to_ascii_uppercase()
        .split(['_', '-'])
        .map(|word| match word {
            "CLIENT" | "FILE" | "PATH" | "SSL" | "TLS" | "TO" | "TRUSTED" | "URL" | "URLS" => "",
            "CA" => "CACERT",
            "CERTIFICATE" => "CERT",
            "DIRECTORY" => "DIR",
            "USERNAME" => "USER",
            word => word,
        })
        .collect::<String>()
        .replace("CERTCERT", "CERT")
}

/// The names of this process's variables that have a value and this prefix, in any letter case and
/// also after a byte order mark.
#[must_use]
pub fn variable_names(prefix: &str) -> Vec<String> {
    let names = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let mut names: Vec<_> = names
        .map(|(name, _)| name.to_string_lossy().into_owned())
        .filter(|name| {
            trim_and_unquote(name)
                .to_ascii_uppercase()
                .starts_with(prefix)
        })
        .collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_typos_get_a_suggestion() {
        let candidates = [
            "QUORATE_NAME",
            "QUORATE_DATA_DIR",
            "QUORATE_CORS",
            "QUORATE_ENCRYPT_TO",
            "QUORATE_CERT_FILE",
            "QUORATE_TRUSTED_CA_FILE",
            "ETCD_NAME",
        ]
        .map(String::from);

        for (name, expected) in [
            ("QUORATE_NMAE", Some("QUORATE_NAME")),
            ("QUORATE_DATADIR", Some("QUORATE_DATA_DIR")),
            ("quorate_data-dir ", Some("QUORATE_DATA_DIR")),
            ("QUORATE_TRUSTED_CA", Some("QUORATE_TRUSTED_CA_FILE")),
            ("QUORATE_CACERT", Some("QUORATE_TRUSTED_CA_FILE")),
            ("QUORATE_CA_CERT_FILE", Some("QUORATE_TRUSTED_CA_FILE")),
            ("QUORATE_DATA_DIRECTORY", Some("QUORATE_DATA_DIR")),
            ("QUORATE_ENCRYPT", Some("QUORATE_ENCRYPT_TO")),
            ("QUORATE_CA_DIR", None),
            ("QUORATE_PORT", None),
        ] {
            assert_eq!(similar_variable(name, &candidates), expected, "{name}");
        }
    }
}
