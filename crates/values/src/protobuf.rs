//! Decodes protocol buffers without a schema.

use prost::encoding::{WireType, decode_key, decode_varint};

/// What a field holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValue<'a> {
    Number(i64),
    /// Text, bytes, a nested message or a fixed-width number. Only the schema can tell them apart.
    Bytes(&'a [u8]),
}

/// A message whose schema is unknown.
#[derive(Debug, Default)]
pub(crate) struct RawMessage<'a> {
    /// The number and value of each field, in the order of the encoding.
    pub(crate) fields: Vec<(u32, FieldValue<'a>)>,
}

impl<'a> RawMessage<'a> {
    /// `None` if the bytes are not a valid message.
    pub(crate) fn parse(mut rest: &'a [u8]) -> Option<RawMessage<'a>> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let length = match wire_type {
                WireType::Varint => {
                    fields.push((
                        number,
                        FieldValue::Number(decode_varint(&mut rest).ok()?.cast_signed()),
                    ));
                    continue;
                }
                WireType::LengthDelimited => {
                    usize::try_from(decode_varint(&mut rest).ok()?).ok()?
                }
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => return None,
            };
            fields.push((number, FieldValue::Bytes(rest.split_off(..length)?)));
        }
        Some(RawMessage { fields })
    }

    /// All occurrences of a field that has bytes.
    pub(crate) fn repeated_field(&self, field_number: u32) -> impl Iterator<Item = &'a [u8]> {
        self.fields.iter().filter_map(move |field| match *field {
            (number, FieldValue::Bytes(bytes)) if number == field_number => Some(bytes),
            _ => None,
        })
    }

    /// A field that has bytes; empty if it is missing. As usual in protobuf, the last one counts.
    pub(crate) fn bytes_field(&self, number: u32) -> &'a [u8] {
        self.repeated_field(number).last().unwrap_or_default()
    }

    pub(crate) fn text_field(&self, number: u32) -> String {
        String::from_utf8_lossy(self.bytes_field(number)).into_owned()
    }
}
