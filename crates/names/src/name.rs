//! Defines which names are valid, and which are equal.
//!
//! A [`Name`] has two forms:
//!
//! - [`Name::display_name`]: the text that the owner typed, in normalization form C, without
//!   leading and trailing white space and invisible marks, which often come along when a name is
//!   copied.
//! - [`Name::key`]: the text that is compared. Two names are equal if their keys are. The key
//!   follows Unicode's compatibility caseless matching (Unicode Standard, section 3.13, definition
//!   D146) in normalization form KC, without joiners and variation selectors, and with one space
//!   for each run of white space. So `Straße`, `STRASSE` and `ｓｔｒａｓｓｅ` are equal, and a zero-width
//!   joiner does not create a second `Ann`.
//!
//! A name has 1 to `CHARS_MAX` Unicode scalar values, counted after normalization and trimming.
//! Not allowed are:
//!
//! - control characters, line and paragraph separators;
//! - characters that change the direction of text, because they could rearrange the text around the
//!   name;
//! - invisible characters (zero-width space, word joiner, soft hyphen, fillers, ...), except
//!   joiners and variation selectors, which Persian, Indic scripts and emoji need;
//! - private-use code points, noncharacters, and U+FFFD, which replaces text that could not be
//!   decoded;
//! - names without a visible character (only joiners or combining marks), and names that start with
//!   a combining mark, which would be drawn on the preceding text;
//! - `.` and `..`, because no URL can refer to them: clients resolve them as path segments.
//!
//! Names that look alike in different scripts (Latin `a`, Cyrillic `а`) are different names. A
//! public site rejects words that mix them, see `scripts.rs`.

use caseless::Caseless;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// Maximum number of Unicode scalar values in a name, after normalization and trimming.
const CHARS_MAX: usize = 64;

/// Maximum number of bytes in a comparison key: four for each of `CHARS_MAX` scalars, times four
/// for compatibility characters that stand for several letters.
const KEY_BYTES_MAX: usize = CHARS_MAX * 4 * 4;

/// A valid name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    display_name: String,
    key: String,
}

/// Why a text is not a valid name. The message is for the user who typed it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Nothing is left after trimming.
    #[error("a name needs at least one character")]
    Empty,
    /// More than `CHARS_MAX` scalars.
    #[error("a name has at most {CHARS_MAX} characters, this one has {chars}")]
    TooLong {
        /// How many scalars it has.
        chars: usize,
    },
    /// The name's comparison key would be longer than `KEY_BYTES_MAX` bytes.
    #[error("this name is too long once its compatibility characters are expanded")]
    ExpandsTooFar,
    /// The name contains a forbidden character.
    #[error("a name cannot contain {kind} (U+{code:04X}, character {position})")]
    Forbidden {
        /// The kind of character, with its article.
        kind: &'static str,
        /// The character's code point.
        code: u32,
        /// The character's position in the trimmed text, counted from 1.
        position: usize,
    },
    /// The name has no visible character.
    #[error("a name needs at least one visible character")]
    Invisible,
    /// The name's first character is a combining mark.
    #[error("a name cannot start with a combining mark")]
    StartsWithMark,
    /// `.` or `..`.
    #[error("\".\" and \"..\" cannot be names, because no web address can contain them")]
    DotSegment,
    /// Only a public site rejects this.
    #[error(
        "“{word}” mixes scripts whose letters look alike: its “{letter}” (U+{:04X}) comes from \
         another alphabet; type the word again with one keyboard layout",
        *letter as u32
    )]
    MixedScripts {
        /// The first word that does.
        word: String,
        /// A letter of the word's rarest script.
        letter: char,
    },
}

impl Name {
    /// Parses a name from user input.
    ///
    /// # Errors
    /// [`NameError`], which says which rule of this module the text violates.
    pub fn parse(text: &str) -> Result<Name, NameError> {
        let normalised: String = text.nfc().collect();
        // White space is trimmed here, but invisible characters at the ends are still present.
        let with_invisible_ends = normalised.trim_matches(is_blank);
        if with_invisible_ends.is_empty() {
            return Err(NameError::Empty);
        }

        // A few names are valid only with the invisible characters at their ends, such as a dot
        // with a joiner. They may already be registered, and must stay reachable.
        Name::validate(trim_invisible(with_invisible_ends))
            .or_else(|error| Name::validate(with_invisible_ends).map_err(|_| error))
    }

    /// Checks a text that is already normalized and trimmed, and computes its key.
    fn validate(display_name: &str) -> Result<Name, NameError> {
        for (index, c) in display_name.chars().enumerate() {
            if let Some(kind) = forbidden_kind(c) {
                return Err(NameError::Forbidden {
                    kind,
                    code: c as u32,
                    position: index + 1,
                });
            }
        }

        let chars = display_name.chars().count();
        if chars > CHARS_MAX {
            return Err(NameError::TooLong { chars });
        }
        if display_name == "." || display_name == ".." {
            return Err(NameError::DotSegment);
        }

        let is_visible = |c| !is_blank(c) && !is_joiner_or_selector(c) && !is_combining_mark(c);
        if !display_name.chars().any(is_visible) {
            return Err(NameError::Invisible);
        }
        if display_name
            .chars()
            .find(|c| !is_joiner_or_selector(*c))
            .is_some_and(is_combining_mark)
        {
            return Err(NameError::StartsWithMark);
        }

        let key = comparison_key(display_name);
        if key.len() > KEY_BYTES_MAX {
            return Err(NameError::ExpandsTooFar);
        }
        assert!(
            !key.is_empty(),
            "the key of a visible character is not empty"
        );

        Ok(Name {
            display_name: display_name.to_owned(),
            key,
        })
    }

    /// The text to show.
    pub fn display_name(&self) -> &str {
        &self.display_name
    }

    /// The text to compare; at most `KEY_BYTES_MAX` bytes.
    pub fn key(&self) -> &str {
        &self.key
    }
}

/// Removes everything invisible from both ends, except what changes how the first or the last
/// character is drawn.
fn trim_invisible(text: &str) -> &str {
    let is_trimmable = |c| {
        is_blank(c) || is_joiner_or_selector(c) || changes_direction(c) || is_forbidden_invisible(c)
    };
    let without_prefix = text.trim_start_matches(is_trimmable);
    let visible = without_prefix.trim_end_matches(is_trimmable);

    // Keep the joiners that shape the first character.
    let mut removed_prefix = &text[..text.len() - without_prefix.len()];
    if visible.starts_with(is_shaped_by_joiners) {
        removed_prefix = removed_prefix.trim_end_matches(is_zero_width_joiner_or_non_joiner);
    }

    // Keep the joiners and variation selectors that can change the last character. None can change
    // an ASCII letter, and U+200C and U+200D change only the scripts that they shape.
    let mut removed_suffix = &without_prefix[visible.len()..];
    if !visible.ends_with(|c: char| c.is_ascii_alphabetic()) {
        let ends_with_shaped_char = visible.ends_with(is_shaped_by_joiners);
        let can_change_last_char = |c: char| {
            if is_zero_width_joiner_or_non_joiner(c) {
                ends_with_shaped_char
            } else {
                is_joiner_or_selector(c)
            }
        };
        removed_suffix = removed_suffix.trim_start_matches(can_change_last_char);
    }

    &text[removed_prefix.len()..text.len() - removed_suffix.len()]
}

/// Whether a zero-width joiner or non-joiner can change this character even at the edge of a word,
/// as in Persian or Malayalam. The ranges are generous, because a needless joiner does less harm
/// than a missing one.
fn is_shaped_by_joiners(c: char) -> bool {
    matches!(c,
        '\u{0600}'..='\u{1CFF}'         // Arabic, Syriac, Mongolian, scripts of South and Southeast Asia
        | '\u{A800}'..='\u{ABFF}'       // further Brahmic scripts
        | '\u{10000}'..='\u{1EFFF}'     // historic and recent scripts, such as Adlam
    )
}

/// Computes the key that is compared; see the module documentation.
pub fn comparison_key(text: &str) -> String {
    // Unicode defines compatibility caseless matching as this sequence, with case folding twice.
    let folded: String = text
        .chars()
        .filter(|c| !is_joiner_or_selector(*c))
        .nfd()
        .default_case_fold()
        .nfkd()
        .default_case_fold()
        .nfkc()
        .collect();

    let mut key = String::with_capacity(folded.len());
    for word in folded.split(is_blank).filter(|word| !word.is_empty()) {
        if !key.is_empty() {
            key.push(' ');
        }
        key.push_str(word);
    }
    key
}

/// White space, or the braille pattern without dots, which looks the same.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{2800}'
}

/// Invisible characters that are needed for spelling. They are kept in the name, but ignored in
/// comparisons.
pub(crate) fn is_joiner_or_selector(c: char) -> bool {
    matches!(c,
        '\u{034F}'                      // combining grapheme joiner
        | '\u{180B}'..='\u{180F}'       // Mongolian variation selectors and vowel separator
        | '\u{200C}' | '\u{200D}'       // zero-width non-joiner and joiner
        | '\u{FE00}'..='\u{FE0F}'       // variation selectors
        | '\u{E0020}'..='\u{E007F}'     // tags: the flags of England, Scotland, Wales
        | '\u{E0100}'..='\u{E01EF}'     // variation selectors supplement
    )
}

fn is_zero_width_joiner_or_non_joiner(c: char) -> bool {
    matches!(c, '\u{200C}' | '\u{200D}')
}

/// Unicode's bidirectional marks, embeddings, overrides and isolates.
fn changes_direction(c: char) -> bool {
    matches!(c, '\u{061C}' | '\u{200E}' | '\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

/// Invisible characters that no spelling needs, such as the soft hyphen and the zero-width space.
fn is_forbidden_invisible(c: char) -> bool {
    matches!(c,
        '\u{00AD}'
        | '\u{115F}'
        | '\u{1160}'
        | '\u{17B4}'
        | '\u{17B5}'
        | '\u{200B}'
        | '\u{2060}'..='\u{2065}'
        | '\u{206A}'..='\u{206F}'
        | '\u{3164}'
        | '\u{FEFF}'
        | '\u{FFA0}'
        | '\u{FFF0}'..='\u{FFFC}'
        | '\u{1BCA0}'..='\u{1BCA3}'
        | '\u{1D173}'..='\u{1D17A}'
        | '\u{E0000}'..='\u{E001F}'
        | '\u{E0080}'..='\u{E00FF}'
        | '\u{E01F0}'..='\u{E0FFF}'
    )
}

/// Describes a character if it is forbidden in names.
fn forbidden_kind(c: char) -> Option<&'static str> {
    match c {
        c if c.is_control() => Some("a control character"),
        '\u{2028}' | '\u{2029}' => Some("a line or paragraph separator"),
        c if changes_direction(c) => Some("a character that changes the direction of text"),
        '\u{FFFD}' => Some("the replacement character for unreadable text"),
        c if is_forbidden_invisible(c) => Some("an invisible character"),
        '\u{E000}'..='\u{F8FF}' | '\u{F0000}'..='\u{FFFFD}' | '\u{100000}'..='\u{10FFFD}' => {
            Some("a private-use character")
        }
        '\u{FDD0}'..='\u{FDEF}' => Some("a code point that is not a character"),
        // The last two code points of every plane.
        c if (c as u32) & 0xFFFE == 0xFFFE => Some("a code point that is not a character"),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
