//! The addresses of proxies whose `X-Forwarded-*` headers are trusted.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

/// Bits that precede an IPv4 address that is written as IPv6, such as `::ffff:10.0.0.1`.
const MAPPED_PREFIX_BITS: u8 = 96;

/// An IP address, or a range of them in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange(IpNet);

/// A text that is not an [`AddressRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an IP address or a range, such as 10.0.0.7, 10.0.0.0/8 or fd00::/8, without a name or a port; \
     separate several with commas"
)]
pub struct InvalidRange;

impl AddressRange {
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for AddressRange {
    type Err = InvalidRange;

    fn from_str(text: &str) -> Result<AddressRange, InvalidRange> {
        let (address, bits) = match text.trim().split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text.trim(), None),
        };
        let address = parse_ip(address).ok_or(InvalidRange)?;

        let range = match bits {
            Some(bits) => {
                let bits = bits.parse().map_err(|_| InvalidRange)?;
                IpNet::new(address, bits).map_err(|_| InvalidRange)?
            }
            None => IpNet::from(address),
        };
        Ok(AddressRange(
            mapped_ipv4_range(range).map_or(range, IpNet::V4),
        ))
    }
}

/// Converts an IPv4-mapped IPv6 range, such as `::ffff:10.0.0.0/104`. `None` for any other range.
fn mapped_ipv4_range(range: IpNet) -> Option<Ipv4Net> {
    let IpNet::V6(range) = range else { return None };
    let address: Ipv4Addr = range.addr().to_ipv4_mapped()?;
    Ipv4Net::new(address, range.prefix_len().checked_sub(MAPPED_PREFIX_BITS)?).ok()
}

/// Parses an address, which can be in brackets as in a URL.
pub(super) fn parse_ip(text: &str) -> Option<IpAddr> {
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    unbracketed.unwrap_or(text).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_ranges_match_their_addresses_and_invalid_ones_are_rejected() {
        for (range, inside, outside) in [
            ("10.0.0.7", "::ffff:10.0.0.7", "10.0.0.8"),
            (" 10.1.2.3/8 ", "10.200.0.1", "11.0.0.1"),
            ("0.0.0.0/0", "1.1.1.1", "::1"),
            ("[::1]", "::1", "127.0.0.1"),
            ("FD00::/8", "fd12::1", "fe80::1"),
            ("::ffff:10.0.0.0/104", "10.9.9.9", "11.0.0.1"),
        ] {
            let range: AddressRange = range.parse().unwrap();
            assert!(range.contains(inside.parse().unwrap()), "{range:?}");
            assert!(!range.contains(outside.parse().unwrap()), "{range:?}");
        }

        for text in [
            "",
            "ingress",
            "10.0.0.7:80",
            "10.0.0.0/33",
            "10/8",
            "010.0.0.1",
            "::1 ::2",
        ] {
            assert_eq!(text.parse::<AddressRange>(), Err(InvalidRange), "{text}");
        }
    }
}
