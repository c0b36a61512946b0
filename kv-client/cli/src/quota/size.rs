//! Parses sizes such as `100MiB`, `1.5 GB` and `4,096`.

use kv_process::numbers::strip_thousands_separators;

/// Reads a size in bytes. As in Kubernetes, `M` is decimal and `Mi` is binary.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    to_bytes(text.trim())
        .ok_or_else(|| "expected a size below 16 EiB, such as 4096, 100MiB or 1.5GB".to_owned())
}

fn to_bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let bytes_per_unit = unit_bytes(&text[number.len()..].to_ascii_lowercase())?;

    let number = strip_thousands_separators(number);
    let (whole, fraction) = number.split_once('.').unwrap_or((&*number, ""));
    let digits = format!("{whole}{fraction}");
    // Without a unit, `1.000` more likely means a thousand bytes than one.
    if !digits.bytes().all(|byte| byte.is_ascii_digit())
        || (bytes_per_unit == 1 && !fraction.is_empty())
    {
        return None;
    }

    // Integer arithmetic keeps the result exact: `1.5k` is 15 * 1000 / 10.
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    u64::try_from(digits.parse::<u128>().ok()?.checked_mul(bytes_per_unit)? / divisor).ok()
}

fn unit_bytes(unit: &str) -> Option<u128> {
    Some(match unit.strip_suffix('b').unwrap_or(unit) {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn sizes_are_parsed_with_decimal_and_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4,096", 4096),
            ("12 B", 12),
            ("100MiB", 100 << 20),
            (" 100 mib ", 100 << 20),
            ("1.5Gi", 3 << 29),
            ("1.1 GB", 1_100_000_000),
            ("2k", 2000),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_ambiguous_and_huge_sizes_are_rejected() {
        for text in [
            "",
            "MiB",
            "-1",
            "1,5GB",
            "1.000",
            "1.2.3k",
            "1e3",
            "5 é",
            "16777216TiB",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
