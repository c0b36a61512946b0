//! Rejects text that is not what it looks like, by the rule that the web app has for names.

use kv_names::{Name, NameError};

use crate::Problem;

/// Checks one line of a user's text for invisible and control characters, with which two texts look
/// equal although they differ. Joiners and variation selectors pass, because some scripts and emoji
/// need them. An empty text passes too: check the length first.
///
/// # Errors
/// [`Problem::invalid`] for `field`, if the text has such a character, or nothing that is visible.
pub fn check_visible(field: &str, text: &str) -> Result<(), Problem> {
    // The underscores keep `Name` from trimming the ends of the text, which callers store as it is.
    if let Err(NameError::Forbidden {
        kind,
        code,
        position,
    }) = Name::parse(&format!("_{text}_"))
    {
        let position = position - 1;
        let message =
            format!("cannot contain {kind} (U+{code:04X}, character {position}): type it again");
        return Err(Problem::invalid(field, message));
    }

    if !text.is_empty() && !text.chars().any(is_visible) {
        return Err(Problem::invalid(field, "expected a visible character"));
    }
    Ok(())
}

fn is_visible(character: char) -> bool {
    let name = Name::parse(character.encode_utf8(&mut [0; 4]));
    !matches!(name, Err(NameError::Empty | NameError::Invisible))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_text_passes() {
        let long = "Emma ".repeat(40);
        for text in ["", ".", " Brontë ", "علی\u{200C}رضا", "👩\u{200D}💻", &long] {
            assert_eq!(check_visible("title", text), Ok(()), "{text}");
        }
    }

    #[test]
    fn invisible_characters_are_named_wherever_they_are() {
        let long = format!("{}\u{AD}", "a".repeat(199));
        let joiners = "\u{200D}".repeat(100);
        for (text, expected) in [
            ("\u{200B}Emma", "U+200B, character 1)"),
            ("Em\u{202E}ma", "U+202E, character 3)"),
            ("Emma\n", "U+000A, character 5)"),
            (&long, "U+00AD, character 200)"),
            (" \u{2800}", "a visible character"),
            (&joiners, "a visible character"),
        ] {
            let problem = check_visible("title", text).unwrap_err();
            assert_eq!(problem.field.as_deref(), Some("title"));
            assert!(problem.message.contains(expected), "{problem}");
        }
    }
}
