//! Finds books by words, as people type them.

use example_service::Problem;
use unicode_normalization::{UnicodeNormalization, char::is_combining_mark};

/// The longest search: a title and an author of 200 characters each, and a space between them.
const CHARS_MAX: usize = 401;
/// Characters that a search ignores, because people omit them or type them in several ways. Other
/// symbols, as in `C++`, must match.
const PUNCTUATION: &str = ".,:;!?()'‘’\"“”„«»-‐–—";

/// Words that must all occur, in any order. Without any, everything matches.
#[derive(Debug)]
pub(crate) struct Search(Vec<String>);

impl Search {
    pub(crate) fn new(text: &str) -> Result<Search, Problem> {
        if text.chars().count() > CHARS_MAX {
            let message = format!("a search can have up to {CHARS_MAX} characters");
            return Err(Problem::invalid("q", message));
        }

        let words = normalize(text);
        Ok(Search(
            words.split_whitespace().map(str::to_owned).collect(),
        ))
    }

    /// Whether each word is part of one of these texts.
    pub(crate) fn matches(&self, texts: &[&str]) -> bool {
        let text = normalize(&texts.join(" "));
        self.0.iter().all(|word| text.contains(word))
    }
}

/// A text without case and accents, and with spaces for punctuation: phones type `’` where
/// keyboards type `'`.
fn normalize(text: &str) -> String {
    let letters = text.nfkd().filter(|c| !is_combining_mark(*c));
    // Converting to upper case first turns `ß` into `ss`, and both `σ` and `ς` into `σ`.
    let letters = letters
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase);
    letters
        .map(|c| if PUNCTUATION.contains(c) { ' ' } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ignores_case_accents_and_punctuation() {
        for (typed, title, author, is_found) in [
            ("", "Emma", "Jane Austen", true),
            (" AUSTEN,  emm ", "Emma", "Jane Austen", true),
            ("austen persuasion", "Emma", "Jane Austen", false),
            ("emmajane", "Emma", "Jane Austen", false),
            ("bronte", "Villette", "Charlotte Brontë", true),
            ("Bronte\u{308}", "Villette", "Charlotte Brontë", true),
            ("moby dick", "Moby-Dick", "Herman Melville", true),
            ("gulliver’s", "Gulliver's Travels", "Jonathan Swift", true),
            ("strasse", "Einbahnstraße", "Walter Benjamin", true),
            ("ΟΔΥΣ", "Οδύσσεια", "Όμηρος", true),
            ("c++", "Walden", "H. Chester", false),
            ("源氏", "源氏物語", "紫式部", true),
        ] {
            let search = Search::new(typed).unwrap();
            assert_eq!(search.matches(&[title, author]), is_found, "{typed}");
        }
    }

    #[test]
    fn overlong_search_is_rejected() {
        assert!(Search::new(&"ä".repeat(CHARS_MAX)).is_ok());
        let problem = Search::new(&"a".repeat(CHARS_MAX + 1)).unwrap_err();
        assert_eq!(problem.field.as_deref(), Some("q"));
    }
}
