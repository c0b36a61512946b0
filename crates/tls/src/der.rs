//! Splits and assembles DER structures, without changing the bytes of their elements.

use x509_parser::asn1_rs::{Any, FromDer};

/// The tag of an INTEGER.
pub(crate) const INTEGER: u8 = 0x02;
/// The tag of a BIT STRING.
pub(crate) const BIT_STRING: u8 = 0x03;
/// The tag of an OCTET STRING.
#[cfg(test)]
pub(crate) const OCTET_STRING: u8 = 0x04;
/// The tag of an OBJECT IDENTIFIER.
#[cfg(test)]
pub(crate) const OBJECT_IDENTIFIER: u8 = 0x06;
/// The tag of a SEQUENCE.
pub(crate) const SEQUENCE: u8 = 0x30;

/// An encoded value.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    /// The first byte of the element.
    pub(crate) tag: u8,
    /// The whole encoding: tag, length and contents.
    pub(crate) encoded: &'a [u8],
    /// What follows its tag and length.
    pub(crate) contents: &'a [u8],
}

/// The elements that follow each other in these bytes. `None` if anything is left over.
pub(crate) fn parse_elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while let Some(&tag) = bytes.first() {
        let (rest, value) = Any::from_der(bytes).ok()?;
        elements.push(Element {
            tag,
            encoded: bytes.get(..bytes.len() - rest.len())?,
            contents: value.data,
        });
        bytes = rest;
    }
    Some(elements)
}

/// The elements of a SEQUENCE. `None` if the bytes are anything but one SEQUENCE.
pub(crate) fn parse_sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    if bytes.first() != Some(&SEQUENCE) {
        return None;
    }
    match parse_elements(bytes)?[..] {
        [sequence] => parse_elements(sequence.contents),
        _ => None,
    }
}

/// Encodes an element that consists of these parts.
pub(crate) fn encode_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = contents.len().to_be_bytes();
    let leading_zeros = length.iter().take_while(|byte| **byte == 0).count();
    let length_bytes = &length[leading_zeros..];

    // A length below 128 takes one byte. Otherwise that byte has its top bit set, and counts the
    // bytes of the length, which follow it.
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => [&[tag, short][..], &contents].concat(),
        _ => [
            &[tag, 0x80 | length_bytes.len() as u8][..],
            length_bytes,
            &contents,
        ]
        .concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 65_535, 65_536] {
            let contents = vec![7; length];
            let sequence = encode_element(SEQUENCE, &[&encode_element(OCTET_STRING, &[&contents])]);

            let parsed = parse_sequence(&sequence).unwrap();
            assert_eq!((parsed.len(), parsed[0].contents), (1, &*contents));
            assert!(parse_sequence(&sequence[..sequence.len() - 1]).is_none());
            assert!(parse_sequence(&sequence.repeat(2)).is_none());
        }
    }
}
