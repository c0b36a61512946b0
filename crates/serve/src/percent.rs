//! Decodes the percent-encoded text of URLs and forms.

/// Decodes percent-encoded text; `None` if a `%` is not followed by two hexadecimal digits.
#[must_use]
pub fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let decoded: Vec<u8> = percent_encoding::percent_decode_str(text).collect();
    // The library leaves an invalid escape as it is. Each valid one saves two bytes.
    (decoded.len() + 2 * text.matches('%').count() == text.len()).then_some(decoded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn percent_escapes_are_decoded_and_invalid_ones_rejected() {
        assert_eq!(
            percent_decode("a%2Fb/c%ff%00+"),
            Some(b"a/b/c\xff\0+".to_vec())
        );
        for bad in ["%", "%4", "a%4x", "%+1", "%%41", "%é"] {
            assert_eq!(percent_decode(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn percent_encoded_key_round_trips(key: Vec<u8>) {
            let encoded: String = key.iter().map(|byte| format!("%{byte:02x}")).collect();
            prop_assert_eq!(percent_decode(&encoded), Some(key));
        }

        #[test]
        fn decoding_never_panics(text: String) {
            let _ = percent_decode(&text);
        }
    }
}
