//! JSON with a checksum and a serial number. Both are in its first field, which earlier releases
//! ignore, and leave out when they write the file. No I/O.

const BEFORE_SEAL: &[u8] = b"{\n  \"seal\": \"";
const AFTER_SEAL: &[u8] = b"\",";

/// What the seal says about a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Seal {
    /// The text is unchanged, and has this serial number.
    Intact(u64),
    Broken,
    /// There is no seal, or the length has changed. An editor changes the length and leaves valid
    /// JSON, but disk damage does not.
    Absent,
}

/// Seals a JSON object that has fields.
pub(super) fn seal(object: &[u8], serial: u64) -> Vec<u8> {
    let fields = &object[1..];
    [
        BEFORE_SEAL,
        seal_of(fields, serial).as_bytes(),
        AFTER_SEAL,
        fields,
    ]
    .concat()
}

fn seal_of(fields: &[u8], serial: u64) -> String {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&serial.to_le_bytes()), fields);
    format!("{serial} {} {checksum:08x}", fields.len())
}

pub(super) fn check(text: &[u8]) -> Seal {
    let Some((seal, fields)) = split(text) else {
        return Seal::Absent;
    };
    let mut numbers = seal
        .split(' ')
        .map_while(|number| number.parse::<u64>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(serial), _) if seal == seal_of(fields, serial) => Seal::Intact(serial),
        (_, Some(length)) if length != fields.len() as u64 => Seal::Absent,
        _ => Seal::Broken,
    }
}

fn split(text: &[u8]) -> Option<(&str, &[u8])> {
    let rest = text.strip_prefix(BEFORE_SEAL)?;
    let (seal, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'"')?);
    Some((str::from_utf8(seal).ok()?, rest.strip_prefix(AFTER_SEAL)?))
}
