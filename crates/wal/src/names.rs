//! The names of the files of a log.

/// Names of the files that are ready to become segments. There are several, because purges come in
/// bursts.
pub(crate) const SPARE_NAMES: [&str; 3] = ["spare", "spare-2", "spare-3"];

/// Name of the segment with this number.
pub(crate) fn file_name(segment: u32) -> String {
    format!("{segment:010}.wal")
}

/// Number of the segment with this name; `None` for other files.
pub(crate) fn parse_segment_number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".wal")?;
    let number = digits.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_as_numbers_and_others_are_ignored() {
        assert!(file_name(9) < file_name(10));
        assert_eq!(parse_segment_number(&file_name(u32::MAX)), Some(u32::MAX));

        for name in [
            "1.wal",
            "0000000001",
            "000000000x.wal",
            "0000000001.wal.bak",
            SPARE_NAMES[1],
        ] {
            assert_eq!(parse_segment_number(name), None, "{name}");
        }
    }
}
