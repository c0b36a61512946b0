//! Removes secrets from messages that quote user input: a password in a URL, or a private key that
//! was given instead of its path.

/// What a message shows in the place of a secret.
pub const HIDDEN: &str = "(hidden)";

/// The end of both the BEGIN and the END marker of every private key in PEM.
const KEY_MARKER_SUFFIX: &str = "PRIVATE KEY-----";
/// `-----BEGIN` in base64. A Kubernetes secret holds PEM that is encoded again in this way.
const BASE64_PEM_PREFIX: &str = "LS0tLS1CRUdJTi";
/// The length of the shortest private key in base64, which is one for Ed25519.
const BASE64_KEY_CHARS_MIN: usize = 64;

/// The text without private keys, and without the passwords of URLs.
#[must_use]
pub fn redact_secrets(text: &str) -> String {
    let text = hide_keys(text);
    let words = text.split_inclusive(|c: char| c.is_whitespace());
    words.map(hide_in_url).collect()
}

/// A URL or a list of them without passwords. The scheme may be missing, and a password may contain
/// any character.
#[must_use]
pub fn hide_in_url(url: &str) -> String {
    let parts = url.split("://").map(|part| {
        if let Some((user_info, host)) = part.rsplit_once('@')
            && let Some((name, _password)) = user_info.split_once(':')
        {
            format!("{name}:{HIDDEN}@{host}")
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join("://")
}

/// The text without private keys in PEM or base64.
pub(crate) fn hide_keys(text: &str) -> String {
    // Every second part lies between BEGIN and END, or is a key whose end has been cut off.
    let parts = text
        .split(KEY_MARKER_SUFFIX)
        .enumerate()
        .map(|(index, part)| {
            if index.is_multiple_of(2) {
                return hide_base64_keys(part);
            }

            // The start of the END marker is hidden with the key, so put it back.
            let end_marker = if part.contains("-----END") {
                "-----END "
            } else {
                ""
            };
            format!("{HIDDEN}{end_marker}")
        });
    parts.collect::<Vec<_>>().join(KEY_MARKER_SUFFIX)
}

/// Hides keys in base64 that have no PEM markers. A key may span several lines.
///
/// The text is split into runs of base64 digits, each with the separator that follows it. The first
/// run of a key is replaced with [`HIDDEN`], and its other runs are dropped.
fn hide_base64_keys(text: &str) -> String {
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/".contains(c);
    let mut is_in_key = false;
    let runs = text.split_inclusive(|c| !is_base64(c)).map(|run| {
        let (digits, separator) = run.split_at(run.trim_end_matches(|c| !is_base64(c)).len());
        let begins_key = digits.len() >= BASE64_KEY_CHARS_MIN && starts_like_der_or_pem(digits);
        let replacement = match (is_in_key, begins_key) {
            (true, _) => "",
            (false, true) => HIDDEN,
            (false, false) => digits,
        };

        // A key continues only after a full line. A run of at most one character is a part of a
        // line end: the `n` or `r` of an escape, or the empty run between two separators.
        let may_continue = digits.len() >= BASE64_KEY_CHARS_MIN || digits.len() <= 1;
        // A line break may have been escaped, or replaced with a space.
        let is_line_break = matches!(separator, "\n" | "\r" | "\\" | " ");
        is_in_key = (is_in_key || begins_key) && may_continue && is_line_break;

        let visible_separator = if is_in_key { "" } else { separator };
        [replacement, visible_separator].concat()
    });
    runs.collect()
}

/// Whether base64 begins as a SEQUENCE of DER does, or as PEM. The tag of a SEQUENCE is encoded as
/// `M`, and the second letter depends on the length. These letters occur in common key formats.
pub(crate) fn starts_like_der_or_pem(base64: &str) -> bool {
    ["MC", "ME", "MF", "MH", "MI", BASE64_PEM_PREFIX]
        .iter()
        .any(|start| base64.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_of_urls_are_hidden() {
        for (text, expected) in [
            (
                "value 'http://me:s3@a:1' is",
                "value 'http://me:(hidden)@a:1' is",
            ),
            ("me:s:3/@x@a:1", "me:(hidden)@a:1"),
            (
                "a=http://a:1,b=http://me:s3@b:1",
                "a=http://a:1,b=http://me:(hidden)@b:1",
            ),
            (
                "error: me@a:1 and http://a:1/",
                "error: me@a:1 and http://a:1/",
            ),
        ] {
            assert_eq!(redact_secrets(text), expected);
        }
    }

    #[test]
    fn keys_are_hidden() {
        let line = format!("MIGH{}", "s3cr3t".repeat(10));
        let pem =
            format!("-----BEGIN EC PRIVATE KEY-----\n{line}\ns3==\n-----END EC PRIVATE KEY-----");
        let hidden = "-----BEGIN EC PRIVATE KEY-----(hidden)";

        assert_eq!(
            redact_secrets(&format!("'{pem}' is")),
            format!("'{hidden}-----END PRIVATE KEY-----' is")
        );
        assert_eq!(redact_secrets(&pem[..70]), hidden);

        for end in ["\n", "\r\n", "\\n", "\\r\\n", " "] {
            assert_eq!(
                redact_secrets(&format!("'{line}{end}{line}{end}s3' is")),
                "'(hidden)' is"
            );
        }

        let harmless = format!("/{line}/MIGH.pem: no such file");
        assert_eq!(redact_secrets(&harmless), harmless);
    }
}
