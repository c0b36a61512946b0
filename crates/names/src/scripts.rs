//! Detects words that mix look-alike scripts, such as `Ada` with a Cyrillic `А`, with the data of
//! Unicode Technical Standard #39.
//!
//! Each word is checked alone, so a name can have a Latin word beside a Cyrillic one. A word passes
//! if it has a single script in the standard's sense, in which Han with Hiragana and Katakana, or
//! Han with Hangul, is one script. Latin letters can join the Chinese, Japanese and Korean scripts,
//! which put no spaces between words. They can join one other script, except Cyrillic and Greek,
//! unless a letter of that script looks like a Latin one.
//!
//! Letters that an alphabet customarily borrows from another script are exempt.
//!
//! A word that is written entirely in look-alikes from one script is not detected.

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;
use unicode_security::mixed_script::AugmentedScriptSet;
use unicode_security::{MixedScript, skeleton};

use crate::name::{Name, NameError, is_joiner_or_selector};

/// Greek letters that some Latin alphabets use, such as those of Halkomelem and Kabyle.
const BORROWED_GREEK_LETTERS: [char; 4] = ['θ', 'λ', 'χ', 'ε'];
/// Latin letters that people customarily type in Cyrillic words: those of Ossetian and Chuvash,
/// which keyboards lack, and the capital I for the palochka of Caucasian languages.
const BORROWED_LATIN_LETTERS: &str = "æÆăĂĕĔçÇÿŸI";

// A letter of each script, to name the script.
const LATIN: char = 'a';
const CYRILLIC: char = 'я';
const GREEK: char = 'ω';

/// Checks that no word of a name mixes look-alike scripts.
///
/// # Errors
/// [`NameError::MixedScripts`], with the first such word.
pub fn check_scripts(name: &Name) -> Result<(), NameError> {
    // Compatibility characters, such as the mathematical bold capital alpha, have no script.
    let normalized: String = name.display_name().nfkc().collect();

    let mut words = normalized.split(|c| !is_part_of_word(c));
    match words.find(|word| mixes_look_alikes(word)) {
        Some(word) => Err(NameError::MixedScripts {
            word: word.to_owned(),
            letter: rarest_letter(word),
        }),
        None => Ok(()),
    }
}

fn is_part_of_word(c: char) -> bool {
    c.is_alphanumeric()
        || is_combining_mark(c)
        || is_joiner_or_selector(c)
        || matches!(c, '\'' | '’')
}

fn mixes_look_alikes(word: &str) -> bool {
    // The standard lists the scripts that commonly use a mark, but rarer alphabets use it too.
    let letters: String = word.chars().filter(|c| !is_combining_mark(*c)).collect();
    if letters.is_single_script() || is_cyrillic_with_borrowed_letters(&letters) {
        return false;
    }

    let other_letters: String = letters
        .chars()
        .filter(|c| !has_script_of(*c, LATIN) && !BORROWED_GREEK_LETTERS.contains(c))
        .collect();
    let other_scripts = other_letters.resolve_script_set();
    // The set of an empty text contains all scripts.
    if other_scripts.hanb || other_scripts.jpan || other_scripts.kore {
        return false;
    }
    other_scripts.is_empty() || other_letters.chars().any(can_pass_for_latin)
}

/// The word needs a letter that is unmistakably Cyrillic, or it could imitate a Latin one.
fn is_cyrillic_with_borrowed_letters(letters: &str) -> bool {
    let own_letters = || {
        letters
            .chars()
            .filter(|c| !BORROWED_LATIN_LETTERS.contains(*c))
    };
    own_letters().all(|c| has_script_of(c, CYRILLIC))
        && own_letters().any(|c| c.is_alphabetic() && !looks_like_ascii(c))
}

fn can_pass_for_latin(letter: char) -> bool {
    has_script_of(letter, CYRILLIC) || has_script_of(letter, GREEK) || looks_like_ascii(letter)
}

fn looks_like_ascii(letter: char) -> bool {
    skeleton(letter.encode_utf8(&mut [0; 4])).all(|c| c.is_ascii_alphabetic())
}

/// The first letter that shares its script with the fewest others in a word that is not empty.
fn rarest_letter(word: &str) -> char {
    let relatives = |letter: &char| word.chars().filter(|c| has_script_of(*c, *letter)).count();
    word.chars().min_by_key(relatives).unwrap_or_default()
}

/// Characters that all scripts share, such as digits, have the script of any letter.
fn has_script_of(c: char, letter: char) -> bool {
    let mut scripts = AugmentedScriptSet::for_char(c);
    scripts.intersect_with(AugmentedScriptSet::for_char(letter));
    !scripts.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<(), NameError> {
        check_scripts(&Name::parse(text).unwrap())
    }

    #[test]
    fn real_names_pass_in_any_script() {
        for name in [
            "Ada Lovelace",
            "José O’Brien-Müller Jr.",
            "Nguyễn Thị Minh Khai",
            "Ọláolúwa Adébáyọ̀",
            "Keʻalohi",
            "Xʷməθkʷəy̓əm",
            "Софья Ковалевская",
            "Мар'яна",
            "Хетæгкаты Къоста",
            "Çеçпĕл Мишши",
            "ХIажи",
            "Aεrab",
            "ᠨᠠᠷ\u{180E}ᠠ",
            "Sofia (Софья)",
            "Anna-Мария",
            "Ὑπατία",
            "山田 さくら",
            "佐々木ケンジ",
            "ジョン・スミス",
            "つのだ☆ひろ",
            "マイケルJフォックス",
            "Bruce 李小龍",
            "李小龍Bruce",
            "김民준",
            "BTS정국",
            "สมชายJohn",
            "محمد بن موسى",
            "علی\u{200C}رضا",
            "דוד בן־גוריון",
            "श्रीनिवास रामानुजन्",
            "Արամ",
            "ნინო",
            "ᏎᏉᏯ",
            "አበበ",
            "R2-D2",
            "Ada 👩\u{200D}💻",
        ] {
            assert_eq!(check(name), Ok(()), "{name}");
        }
    }

    #[test]
    fn a_word_with_look_alikes_from_another_script_is_named() {
        for (name, word, letter) in [
            // Cyrillic in Latin, and the reverse.
            ("\u{410}da", "\u{410}da", '\u{410}'),
            ("Ada L\u{43E}velace", "L\u{43E}velace", '\u{43E}'),
            ("Ив\u{61}н", "Ив\u{61}н", 'a'),
            ("\u{41E}'Brien", "\u{41E}'Brien", '\u{41E}'),
            ("\u{410}\u{200D}da", "\u{410}\u{200D}da", '\u{410}'),
            ("\u{410}da李李", "\u{410}da李李", '\u{410}'),
            ("I\u{501}\u{430}", "I\u{501}\u{430}", 'I'),
            // Greek, also as a mathematical letter, and in Cyrillic.
            ("\u{391}da", "\u{391}da", '\u{391}'),
            ("\u{1D6A8}da", "\u{391}da", '\u{391}'),
            ("\u{391}нна", "\u{391}нна", '\u{391}'),
            // Armenian and Cherokee.
            ("B\u{585}b", "B\u{585}b", '\u{585}'),
            ("\u{13AA}da", "\u{13AA}da", '\u{13AA}'),
        ] {
            let word = word.to_owned();
            let expected = NameError::MixedScripts { word, letter };
            assert_eq!(check(name), Err(expected), "{name}");
        }
    }
}
