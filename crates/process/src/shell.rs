//! Quotes the arguments of commands that people paste into a shell. `kv-node/console/shell.js` does
//! the same for the console.
//!
//! The crate `shlex` would leave control characters and bytes that are not UTF-8 in its quotes.
//! Terminals act on the former, and neither survives being copied from a screen.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

use crate::plain::is_control;

/// Quotes the text as one word for any POSIX shell. No word can contain the byte 0.
#[must_use]
pub fn shell_quote(text: impl AsRef<OsStr>) -> String {
    let bytes = text.as_ref().as_bytes();
    let is_shell_safe = bytes
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_@%+=:,./-".contains(byte));

    match std::str::from_utf8(bytes) {
        // zsh expands a word that begins with `=`.
        Ok(text) if is_shell_safe && !text.is_empty() && !text.starts_with('=') => text.to_owned(),
        Ok(text) if !text.contains(is_hidden) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => quote_with_printf(bytes),
    }
}

/// Whether a character is invisible on a screen, and could be lost or changed when it is copied.
#[must_use]
pub fn is_hidden(c: char) -> bool {
    is_control(c) || (c.is_whitespace() && c != ' ')
}

/// Quotes the bytes as a `$(printf …)` substitution, because dash does not support `$'…'`.
fn quote_with_printf(bytes: &[u8]) -> String {
    // The shell drops newlines at the end of a command's output.
    let trailing_newlines = bytes
        .iter()
        .rev()
        .take_while(|byte| **byte == b'\n')
        .count();

    let escape_octal =
        |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("\\{byte:03o}")).collect() };
    let mut format = String::new();
    for chunk in bytes[..bytes.len() - trailing_newlines].utf8_chunks() {
        for c in chunk.valid().chars() {
            // Quotes and `!` are special to the shell, and `\` and `%` to `printf`, which would
            // also take a leading `-` for an option.
            if is_hidden(c) || r#"'"\%!"#.contains(c) || (c == '-' && format.is_empty()) {
                format += &escape_octal(c.to_string().as_bytes());
            } else {
                format.push(c)
            }
        }
        format += &escape_octal(chunk.invalid());
    }

    match trailing_newlines {
        0 => format!("\"$(printf '{format}')\""),
        _ => format!(
            "\"$(printf '{format}')\"'{}'",
            "\n".repeat(trailing_newlines)
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    #[test]
    fn word_uses_the_simplest_quoting() {
        assert_eq!(shell_quote("/var/lib/n1"), "/var/lib/n1");
        assert_eq!(shell_quote("Zoë's $HOME"), r"'Zoë'\''s $HOME'");
        assert_eq!(
            shell_quote(OsStr::from_bytes(b"caf\xe9")),
            r#""$(printf 'caf\351')""#
        );
    }

    fn arb_fragment() -> impl Strategy<Value = Vec<u8>> {
        let text = "[ -~]|[-'\"\\\\%\n$`!~=]|[é名\u{a0}\u{202e}]".prop_map(String::into_bytes);
        prop_oneof![4 => text, 1 => (1..=255u8).prop_map(|byte| vec![byte])]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn quoted_words_round_trip_through_a_shell(texts in prop::collection::vec(prop::collection::vec(arb_fragment(), 0..6), 1..40)) {
            let texts: Vec<Vec<u8>> = texts.iter().map(|pieces| pieces.concat()).collect();
            let words: Vec<String> = texts.iter().map(|text| shell_quote(OsStr::from_bytes(text))).collect();
            let script = format!("printf '%s\\0' {}", words.join(" "));
            prop_assert!(!script.contains(|c| is_control(c) && c != '\n'));

            let expected: Vec<u8> = texts.iter().flat_map(|text| text.iter().copied().chain([0])).collect();
            for shell in ["sh", "bash"] {
                let output = Command::new(shell).args(["-c", &script]).output().unwrap();
                prop_assert_eq!(&output.stdout, &expected, "{}: {}", shell, script);
            }
        }
    }
}
