//! Checks the parsers of forms, names and stored entries, for a fuzz target and a property test.

use http::{HeaderMap, HeaderValue, Uri};
use jiff::Timestamp;
use kv_names::{Name, NameError, Position, StoredEntry, check_scripts, comparison_key};

use crate::cursor::Cursor;
use crate::submission::Submission;
use crate::urls::{parse_form, percent_encode};
use crate::visit::path_prefix;

const NAME_CHARS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 1024;

/// Reads the input as everything that the app parses: a form, a query, a forwarded prefix, a name,
/// a cursor, a stored entry and the key of an index.
///
/// # Panics
/// If something is accepted that exceeds a limit, leads to another host, or changes when it is
/// written and read again.
pub fn form(input: &[u8]) {
    check_fields(input);
    check_prefix(input);

    let text = String::from_utf8_lossy(input);
    check_submission(&text);
    if let Ok(name) = Name::parse(&text) {
        check_name(&name);
    }
    if let Ok(cursor) = Cursor::decode(&text) {
        assert_eq!(cursor.encode(), text);
    }

    if let Ok(stored) = StoredEntry::decode(input) {
        check_row_keys(&stored);
    }
    if let Some(position) = Position::from_key(input) {
        let keys = [position.newest_first_key(), position.oldest_first_key()];
        assert!(keys.iter().any(|key| key.as_bytes() == input));
    }
}

/// Valid inputs for each parser.
pub fn seeds() -> Vec<Vec<u8>> {
    let position = Position {
        unix_ms: 1_800_000_000_000,
        id: 7,
    };
    let encoded = [
        Cursor::OlderThan(position).encode(),
        Cursor::NewerThan(position).encode(),
        position.newest_first_key(),
        position.oldest_first_key(),
    ];
    let texts = [
        "name=K%C3%B6ln+1&&empty",
        "ticket=1f&quorate-resend=unsure&unsure=1",
        "/guests/a%20b/",
        " Stra\u{df}e  \u{ff53}e\u{301}\u{200b}",
        "\u{410}da \u{5c71}\u{7530}a",
        "\u{200d}\u{645}\u{6cc}\u{200c} \u{2764}\u{fe0f}",
        ".\u{200d}",
        r#"{"name":"Ada","registered_at":"2026-11-20T10:17:57.123Z","host":"a","id":"1f"}"#,
    ];

    let all = encoded.into_iter().chain(texts.map(str::to_owned));
    all.map(String::into_bytes).collect()
}

fn check_fields(input: &[u8]) {
    let Ok(fields) = parse_form(input) else {
        return;
    };

    let encoded: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{}={}", percent_encode(name), percent_encode(value)))
        .collect();
    assert_eq!(parse_form(encoded.join("&").as_bytes()), Ok(fields));
}

/// The address of the next form continues the same submission.
fn check_submission(query: &str) {
    let submission = Submission::from_query(query);
    let action = submission.form_action();
    let (_, next_query) = action.split_once('?').expect("the address has a query");
    assert_eq!(Submission::from_query(next_query), submission);

    let marked = Submission::from_query(&format!("{next_query}&unsure=1"));
    assert!(marked.may_be_stored);
}

/// A link that begins with an accepted prefix is a path on the same host, and needs no escaping.
fn check_prefix(input: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(input) else {
        return;
    };
    let mut headers = HeaderMap::new();
    headers.insert("x-forwarded-prefix", value);
    let Some(prefix) = path_prefix(&headers) else {
        return;
    };

    let link = format!("{prefix}/names");
    assert!(link.starts_with('/') && !link.contains("//"));
    assert!(!link.contains(['\\', '"', '\'', '<', '>', '&']));
    let uri: Uri = link.parse().expect("a link is a valid URI");
    assert_eq!(uri.path(), link);
}

fn check_name(name: &Name) {
    let shown = name.display_name();
    assert!((1..=NAME_CHARS_MAX).contains(&shown.chars().count()));
    assert!((1..=KEY_BYTES_MAX).contains(&name.key().len()));
    assert!(!shown.contains(char::is_control));

    // The page of a name, and `names remove`, find it by the text that is shown.
    let reparsed = Name::parse(shown).expect("the shown text is a name");
    assert_eq!(reparsed.key(), name.key());
    assert_eq!(comparison_key(shown), name.key());

    if let Err(NameError::MixedScripts { word, letter }) = check_scripts(name) {
        assert!(!word.is_ascii() && word.contains(letter));
    }

    let stored = StoredEntry::new(name, Timestamp::UNIX_EPOCH, "host", u128::MAX);
    assert_eq!(StoredEntry::decode(&stored.encode()).ok(), Some(stored));
}

fn check_row_keys(stored: &StoredEntry) {
    for key in stored.row_keys() {
        assert_eq!(Position::from_key(key.as_bytes()), Some(stored.position()));
    }
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as a property test. `scripts/fuzz` selects it by this name.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("form", super::seeds(), super::form);
    }
}
