//! Counts, lists and errors in messages.

use std::error::Error;

/// Formats a count with its noun: `1 fault` or `2 faults`. The plural must be formed by adding s.
#[must_use]
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Joins items as `a`, `a and b`, or `a, b and c`.
#[must_use]
pub fn join_with_and(items: &[impl AsRef<str>]) -> String {
    let items: Vec<&str> = items.iter().map(AsRef::as_ref).collect();
    match &items[..] {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

/// Formats an error followed by its sources, separated by colons. A source is left out if the text
/// before it already quotes it.
#[must_use]
pub fn format_with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&error| error.source());
    causes.fold(error.to_string(), |text, cause| match cause.to_string() {
        cause if text.contains(&cause) => text,
        cause => format!("{text}: {cause}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct ChainedError(&'static str, Option<Box<ChainedError>>);

    impl std::fmt::Display for ChainedError {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(self.0)
        }
    }

    impl Error for ChainedError {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(self.1.as_deref()?)
        }
    }

    #[test]
    fn with_causes_omits_causes_that_are_already_quoted() {
        let system = ChainedError("no such file", None);
        let file = ChainedError("a.pem: no such file", Some(system.into()));
        let flag = ChainedError("--cert-file", Some(file.into()));
        assert_eq!(
            format_with_causes(&flag),
            "--cert-file: a.pem: no such file"
        );
    }

    #[test]
    fn count_pluralizes_and_list_joins_with_and() {
        assert_eq!(
            [0, 1, 2].map(|n| count(n, "key")),
            ["0 keys", "1 key", "2 keys"]
        );
        let lists = [0, 1, 2, 3].map(|n| join_with_and(&["a", "b", "c"][..n]));
        assert_eq!(lists, ["", "a", "a and b", "a, b and c"]);
    }
}
