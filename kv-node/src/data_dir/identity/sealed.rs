//! JSON with a checksum and a serial number. Both are in its first field, `seal`, which earlier
//! releases ignore, and leave out when they write the file. No I/O.

const SEAL_PREFIX: &[u8] = b"{\n  \"seal\": \"";
const SEAL_SUFFIX: &[u8] = b"\",";

/// What the seal says about a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SealStatus {
    /// The text is unchanged, and has this serial number.
    Intact(u64),
    /// The seal is malformed, or the text has changed but kept its length.
    Broken,
    /// There is no seal, or the length differs from the one in the seal. That counts as an edit by
    /// hand, because disk damage that changes the length leaves no valid JSON.
    Absent,
}

/// Seals a JSON object that has fields.
pub(super) fn seal(object: &[u8], serial: u64) -> Vec<u8> {
    // Skip the opening brace, which `SEAL_PREFIX` supplies.
    let fields = &object[1..];
    [
        SEAL_PREFIX,
        format_seal(fields, serial).as_bytes(),
        SEAL_SUFFIX,
        fields,
    ]
    .concat()
}

/// The value of the seal: `SERIAL LENGTH CHECKSUM`, where the length is that of `fields`.
fn format_seal(fields: &[u8], serial: u64) -> String {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&serial.to_le_bytes()), fields);
    format!("{serial} {} {checksum:08x}", fields.len())
}

pub(super) fn verify(text: &[u8]) -> SealStatus {
    let Some((seal, fields)) = split_seal(text) else {
        return SealStatus::Absent;
    };

    let mut numbers = seal
        .split(' ')
        .map_while(|number| number.parse::<u64>().ok());
    let stated_serial = numbers.next();
    let stated_length = numbers.next();
    match (stated_serial, stated_length) {
        (Some(serial), _) if seal == format_seal(fields, serial) => SealStatus::Intact(serial),
        (_, Some(length)) if length != fields.len() as u64 => SealStatus::Absent,
        _ => SealStatus::Broken,
    }
}

/// Splits a sealed text into its seal and the remaining fields.
fn split_seal(text: &[u8]) -> Option<(&str, &[u8])> {
    let rest = text.strip_prefix(SEAL_PREFIX)?;
    let (seal, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'"')?);
    Some((str::from_utf8(seal).ok()?, rest.strip_prefix(SEAL_SUFFIX)?))
}
