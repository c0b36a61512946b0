//! Tests of [`super::Name`]: examples and properties.

use super::*;
use proptest::prelude::*;

fn key_of(text: &str) -> String {
    Name::parse(text)
        .unwrap_or_else(|error| panic!("{text:?}: {error}"))
        .key()
        .to_owned()
}

fn error_message(text: &str) -> String {
    Name::parse(text).expect_err(text).to_string()
}

#[test]
fn name_keeps_its_case_and_key_is_case_folded() {
    let name = Name::parse("  Ada  Lovelace\n").unwrap();
    assert_eq!(name.display_name(), "Ada  Lovelace");
    assert_eq!(name.key(), "ada lovelace");
}

#[test]
fn equivalent_spellings_have_the_same_key() {
    for (left, right) in [
        ("Ada", "ADA"),
        ("Straße", "STRASSE"),
        ("ｓｔｒａｓｓｅ", "Straße"),
        ("Jose\u{301}", "JOSÉ"),
        ("Σίσυφος", "ΣΊΣΥΦΟΣ"),
        ("ﬁona", "Fiona"),
        ("Ann\u{200D}", "Ann"),
        ("❤\u{FE0F}", "❤"),
        ("Ada\u{A0}Lovelace", "ada \u{3000} lovelace"),
        ("ᾳ\u{301}", "ᾴ"),
    ] {
        assert_eq!(key_of(left), key_of(right), "{left:?} and {right:?}");
    }
}

#[test]
fn distinct_names_have_different_keys() {
    for (left, right) in [
        ("Ada", "Adá"),
        ("a b", "ab"),
        // A Latin and a Cyrillic letter.
        ("a", "а"),
        ("<b>", "b"),
        ("a/b", "a%2Fb"),
    ] {
        assert_ne!(key_of(left), key_of(right), "{left:?} and {right:?}");
    }
}

/// Keys are stored, so a dependency with another version of Unicode can change the key of a
/// registered name, which is then neither found nor listed. Before you accept an update, compare
/// the keys of all characters: names may contain code points that are not assigned yet.
#[test]
fn keys_use_fixed_versions_of_unicode() {
    assert_eq!(caseless::UNICODE_VERSION, (16, 0, 0));
    assert_eq!(unicode_normalization::UNICODE_VERSION, (18, 0, 0));
}

#[test]
fn html_in_a_name_is_kept_unchanged() {
    let name = Name::parse("<script>alert('1')</script>").unwrap();
    assert_eq!(name.display_name(), "<script>alert('1')</script>");
}

#[test]
fn emoji_keep_their_joiners() {
    let family = "👩\u{200D}👩\u{200D}👧";
    assert_eq!(Name::parse(family).unwrap().display_name(), family);
}

#[test]
fn invisible_marks_around_a_name_are_trimmed() {
    for (pasted, expected) in [
        ("\u{202A}Ada Lovelace\u{202C}", "Ada Lovelace"),
        ("\u{FEFF} \u{200E}Ada\u{200B} \u{2060}\r\n", "Ada"),
        ("\u{200D}José\u{200C}", "José"),
        ("\u{FE0F}Ada\u{FE0F}", "Ada"),
        ("\u{2067}שרה\u{2069}\u{200F}", "שרה"),
        ("\u{3164}민준\u{200D}\u{AD}", "민준"),
        ("مریم \u{200C}", "مریم"),
    ] {
        assert_eq!(
            Name::parse(pasted).unwrap().display_name(),
            expected,
            "{pasted:?}"
        );
    }
    assert_eq!(Name::parse("\u{200B} \u{200E}"), Err(NameError::Invisible));
}

#[test]
fn marks_that_belong_to_the_spelling_stay() {
    for name in [
        "❤\u{FE0F}",
        "©\u{FE0F}",
        "1\u{FE0F}\u{20E3}",
        "🏃\u{200D}♀\u{FE0F}",
        "🏴\u{E0067}\u{E0062}\u{E0077}\u{E006C}\u{E0073}\u{E007F}",
        "രാമന്\u{200D}",
        "علی\u{200C}رضا",
        "\u{200D}ه\u{200D}",
        "葛\u{E0100}",
        "ᠠ\u{180B}",
    ] {
        for text in [name.to_owned(), format!("\u{200E} {name}\u{200B}")] {
            assert_eq!(Name::parse(&text).unwrap().display_name(), name, "{text:?}");
        }
    }
}

#[test]
fn errors_explain_the_reason() {
    assert_eq!(error_message(""), "a name needs at least one character");
    // An em space and the braille pattern without dots count as blank too.
    assert_eq!(
        error_message(" \t\u{2003}\u{2800}\n"),
        "a name needs at least one character"
    );
    assert_eq!(
        error_message(&"x".repeat(65)),
        "a name has at most 64 characters, this one has 65"
    );

    assert_eq!(
        error_message("a\u{7}b"),
        "a name cannot contain a control character (U+0007, character 2)"
    );
    assert_eq!(
        error_message("a\tb"),
        "a name cannot contain a control character (U+0009, character 2)"
    );
    assert_eq!(
        error_message("a\u{2028}b"),
        "a name cannot contain a line or paragraph separator (U+2028, character 2)"
    );
    assert_eq!(
        error_message("user\u{202E}nimda"),
        "a name cannot contain a character that changes the direction of text (U+202E, character 5)"
    );
    assert_eq!(
        error_message("a\u{200B}b"),
        "a name cannot contain an invisible character (U+200B, character 2)"
    );
    assert_eq!(
        error_message("a\u{3164}b"),
        "a name cannot contain an invisible character (U+3164, character 2)"
    );
    assert_eq!(
        error_message("a\u{FFFD}"),
        "a name cannot contain the replacement character for unreadable text (U+FFFD, character 2)"
    );
    assert_eq!(
        error_message("\u{E000}"),
        "a name cannot contain a private-use character (U+E000, character 1)"
    );
    assert_eq!(
        error_message("\u{1FFFF}"),
        "a name cannot contain a code point that is not a character (U+1FFFF, character 1)"
    );

    // U+200D is the zero-width joiner, and U+0301 is a combining acute accent.
    assert_eq!(
        error_message("\u{200D}\u{200D}"),
        "a name needs at least one visible character"
    );
    assert_eq!(
        error_message("\u{301}"),
        "a name needs at least one visible character"
    );
    assert_eq!(
        error_message("\u{301}a"),
        "a name cannot start with a combining mark"
    );
    assert_eq!(
        error_message("\u{200D}\u{301}a"),
        "a name cannot start with a combining mark"
    );

    assert_eq!(
        error_message(" .. "),
        "\".\" and \"..\" cannot be names, because no web address can contain them"
    );
    // U+FDFA is an Arabic ligature that expands to 18 characters.
    assert_eq!(
        error_message(&"\u{FDFA}".repeat(64)),
        "this name is too long once its compatibility characters are expanded"
    );
}

#[test]
fn length_counts_scalars_after_normalisation() {
    assert!(
        Name::parse(&"e\u{301}".repeat(64)).is_ok(),
        "composed: 64 scalars"
    );
    assert!(Name::parse(&"🦀".repeat(64)).is_ok());
    assert_eq!(
        Name::parse(&"🦀".repeat(65)),
        Err(NameError::TooLong { chars: 65 })
    );
    assert!(
        Name::parse(&format!("  {}  ", "x".repeat(64))).is_ok(),
        "white space at the ends does not count"
    );
}

/// Texts that are likely to be valid names, with many characters that folding and normalization
/// change.
fn likely_name() -> impl Strategy<Value = String> {
    let tricky_char = prop::sample::select(vec![
        'ß', 'ẞ', 'İ', 'ı', 'ſ', 'K', 'ﬁ', 'Σ', 'ς', 'ᾳ', '\u{345}', '\u{301}', '\u{327}', '¨',
        '½', '…', '㎏', '\u{200D}', '\u{FE0F}', '\u{A0}', ' ', 'ŉ', 'ǰ', '가', '\u{1100}',
        '\u{1161}', 'Ꭰ', 'ꭰ', '𝔄', '<', '&',
    ]);
    prop::collection::vec(
        prop_oneof![tricky_char, prop::char::any(), prop::char::range('!', '~')],
        1..30,
    )
    .prop_map(|chars| chars.into_iter().collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn parsing_never_panics(text in any::<String>()) {
        let _ = Name::parse(&text);
    }

    #[test]
    fn parsing_is_idempotent(text in likely_name()) {
        if let Ok(name) = Name::parse(&text) {
            prop_assert_eq!(Name::parse(name.display_name()), Ok(name.clone()));
            prop_assert!(name.display_name().chars().count() <= CHARS_MAX);
            prop_assert!(name.key().len() <= KEY_BYTES_MAX);
        }
    }

    #[test]
    fn a_name_that_was_stored_with_its_marks_keeps_its_key(text in "[a.ه❤ \u{301}\u{200C}\u{200D}\u{FE0F}]{1,5}") {
        // A name that is already stored may have been trimmed only of white space, and so have
        // invisible marks at its ends. Parsing it must yield the same key.
        let normalised: String = text.nfc().collect();
        if let Ok(stored) = Name::validate(normalised.trim_matches(is_blank)) {
            prop_assert_eq!(key_of(stored.display_name()), stored.key());
        }
    }

    #[test]
    fn folding_a_key_again_changes_nothing(text in likely_name()) {
        if let Ok(name) = Name::parse(&text) {
            let refolded = comparison_key(name.key());
            prop_assert_eq!(refolded.as_str(), name.key());
        }
    }

    #[test]
    fn every_spelling_of_one_name_has_one_key(text in likely_name()) {
        if let Ok(name) = Name::parse(&text) {
            // A joiner between two marks preserves their order; without it, normalization can swap
            // them. Joiners are therefore removed before folding, which turns the mark U+0345 into
            // a letter.
            let without_joiners: String = name.display_name().chars().filter(|c| !is_joiner_or_selector(*c)).collect();
            for spelling in [
                name.display_name().nfd().collect::<String>(),
                name.display_name().nfkc().collect(),
                name.display_name().nfkd().collect(),
                // Case folding is defined on NFD: U+0345 becomes a letter and must be in its
                // canonical position before.
                without_joiners.nfd().default_case_fold().collect(),
                format!("\u{3000} {} ", name.display_name()),
                name.display_name().chars().flat_map(|c| [c, '\u{200D}']).collect(),
            ] {
                let key = comparison_key(&spelling);
                prop_assert_eq!(key.as_str(), name.key(), "{:?}", spelling);
            }
        }
    }

    #[test]
    fn ascii_case_never_matters(text in "[ -~]{1,64}") {
        if let Ok(name) = Name::parse(&text) {
            let upper = Name::parse(&text.to_ascii_uppercase()).unwrap();
            prop_assert_eq!(upper.key(), name.key());
        }
    }
}
