//! Splits and assembles DER structures, without changing the bytes of their elements.

use x509_parser::asn1_rs::{Any, FromDer};

/// The tag of an INTEGER.
pub(crate) const INTEGER: u8 = 0x02;
/// The tag of a BIT STRING.
pub(crate) const BIT_STRING: u8 = 0x03;
/// The tag of an OCTET STRING.
pub(crate) const OCTET_STRING: u8 = 0x04;
/// The tag of an OBJECT IDENTIFIER.
pub(crate) const OBJECT_IDENTIFIER: u8 = 0x06;
/// The tag of a SEQUENCE.
pub(crate) const SEQUENCE: u8 = 0x30;

/// An encoded value.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    /// The first byte of the element.
    pub(crate) tag: u8,
    /// The whole encoding: tag, length and contents.
    pub(crate) whole: &'a [u8],
    /// What follows its tag and length.
    pub(crate) contents: &'a [u8],
}

/// The elements that follow each other in these bytes. `None` if anything is left over.
pub(crate) fn elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut all = Vec::new();
    while let Some(&tag) = bytes.first() {
        let (rest, value) = Any::from_der(bytes).ok()?;
        all.push(Element {
            tag,
            whole: bytes.get(..bytes.len() - rest.len())?,
            contents: value.data,
        });
        bytes = rest;
    }
    Some(all)
}

/// The elements of a SEQUENCE. `None` if the bytes are anything but one SEQUENCE.
pub(crate) fn fields(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    if bytes.first() != Some(&SEQUENCE) {
        return None;
    }
    match elements(bytes)?[..] {
        [sequence] => elements(sequence.contents),
        _ => None,
    }
}

/// Encodes an element that consists of these parts.
pub(crate) fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = contents.len().to_be_bytes();
    let digits = &length[length.iter().take_while(|digit| **digit == 0).count()..];
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => [&[tag, short][..], &contents].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8][..], digits, &contents].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_read_again() {
        for length in [0, 1, 127, 128, 255, 256, 65_535, 65_536] {
            let contents = vec![7; length];
            let sequence = element(SEQUENCE, &[&element(OCTET_STRING, &[&contents])]);
            let found = fields(&sequence).unwrap();
            assert_eq!((found.len(), found[0].contents), (1, &*contents));
            assert!(fields(&sequence[..sequence.len() - 1]).is_none());
            assert!(fields(&sequence.repeat(2)).is_none());
        }
    }
}
