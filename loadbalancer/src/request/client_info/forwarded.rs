//! Reads what a proxy says about a request: `X-Forwarded-*`, `Forwarded` (RFC 7239) and
//! `X-Real-IP`.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName};

use super::trusted::parse_ip;

pub(super) const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(super) const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// What the headers of a trusted proxy say about the origin of a request.
#[derive(Debug)]
pub(super) struct ForwardedHeaders<'a> {
    /// The addresses of the client and of the proxies that come before the trusted one, in this
    /// order. The client may have forged the first ones.
    pub hops: Vec<&'a [u8]>,
    /// The last address that is not that of a trusted proxy, as with nginx's `real_ip_recursive`.
    /// The search also ends at the start of the list and at a hop without an address, and then
    /// yields the last trusted address that it has passed. `None` if there is no such address.
    pub client: Option<IpAddr>,
    /// The scheme that the client has used.
    pub scheme: Option<&'a [u8]>,
    /// The host that it has asked for.
    pub host: Option<&'a [u8]>,
}

impl<'a> ForwardedHeaders<'a> {
    /// Takes the hops from `X-Forwarded-For`, or else from `Forwarded`, or else from `X-Real-IP`.
    /// `Forwarded` does not come first, because most proxies pass on the client's value unchanged.
    pub(super) fn parse(
        headers: &'a HeaderMap,
        is_trusted: impl Fn(IpAddr) -> bool,
    ) -> ForwardedHeaders<'a> {
        let mut hops: Vec<&[u8]> = list_elements(headers, &FORWARDED_FOR).collect();
        let mut forwarded_elements = Vec::new();
        if hops.is_empty() {
            forwarded_elements.extend(list_elements(headers, &FORWARDED));
            hops.extend(
                forwarded_elements
                    .iter()
                    .map(|element| find_parameter(element, "for").unwrap_or(b"unknown")),
            );
        }
        if hops.is_empty() {
            hops.extend(list_elements(headers, &REAL_IP));
        }

        // Walk back from the nearest hop to the first one that is not trusted. If the hops come
        // from `Forwarded`, the element where the walk stops also has the client's scheme and host.
        let mut client = None;
        let mut client_element = None;
        for (index, hop) in hops.iter().enumerate().rev() {
            client_element = forwarded_elements.get(index);
            let Some(address) = parse_hop_address(hop) else {
                break;
            };
            client = Some(address);
            if !is_trusted(address) {
                break;
            }
        }

        // An `X-Forwarded-*` header takes precedence over the parameter in `Forwarded`. If it is a
        // list, its first value is from the proxy that is nearest to the client.
        let first_value = |header, parameter| {
            list_elements(headers, header)
                .next()
                .or_else(|| find_parameter(client_element?, parameter))
        };
        ForwardedHeaders {
            scheme: first_value(&FORWARDED_PROTO, "proto"),
            host: first_value(&FORWARDED_HOST, "host"),
            hops,
            client,
        }
    }
}

/// The elements of a list. Quotes and invalid text get no special treatment, so that a client
/// cannot use them to hide what a proxy appends.
pub(super) fn list_elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    let elements = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    elements
        .map(<[u8]>::trim_ascii)
        .filter(|element| !element.is_empty())
}

/// A value from an element of `Forwarded`, such as `for="[::1]";proto=https`.
pub(super) fn find_parameter<'a>(element: &'a [u8], name: &str) -> Option<&'a [u8]> {
    element.split(|byte| *byte == b';').find_map(|pair| {
        let (key, rest) = pair.trim_ascii().split_at_checked(name.len())?;
        let value = rest.strip_prefix(b"=")?;
        if !key.eq_ignore_ascii_case(name.as_bytes()) {
            return None;
        }

        let unquoted = value
            .strip_prefix(b"\"")
            .and_then(|rest| rest.strip_suffix(b"\""));
        Some(unquoted.unwrap_or(value))
    })
}

/// Parses the address of a hop, and ignores the port that some proxies add.
fn parse_hop_address(hop: &[u8]) -> Option<IpAddr> {
    let hop = str::from_utf8(hop).ok()?;
    let address = parse_ip(hop).or_else(|| Some(hop.parse::<SocketAddr>().ok()?.ip()));
    address.map(|address| address.to_canonical())
}
