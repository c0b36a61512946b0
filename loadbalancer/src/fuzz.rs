//! Checks the balancer's own parsers, for a fuzz target and a property test.

use crate::{request, services, upstream};

/// Reads the input as each part of a request and of a response that the balancer parses itself, and
/// as an announcement.
///
/// # Panics
/// If a result depends on how the input is split, differs from that of a simple model, exceeds a
/// limit, or changes when it is written and read again.
pub fn proxy(input: &[u8]) {
    request::fuzz::check_request_parts(input);
    upstream::fuzz::check_response_parts(input);
    services::fuzz::check_announcement(input);
}

/// Targets, forms, credentials, heads, gRPC messages and announcements.
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: &[&[u8]] = &[
        b"/names?ticket=1f&quorate-resend=unsure",
        b"http://a:1/names?quorate-resend=unsure&unsure=1&b",
        b"name=K%C3%B6ln+1&empty=&a=b=c&",
        b" Negotiate YII=",
        b"ntlm TlRM",
        b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nx",
        b"transfer-encoding: chunked\n\ncontent-length: 1\n",
        b"\0\0\0\0\x02ab\x01\0\0\0\0\0\0\0\0\x09part",
        b"\0\0\0\0\x01a\0\x02\0\0\0large",
        b"\0\0\0\0\0<html>",
        br#"{"address": "http://a:1", "path": ["/a", "/b/"], "timeout": "5s", "host": "a"}"#,
        br#"{"name": "a", "health": "/up?full=1", "protocol": "http2", "adress": 1}"#,
        br#"{"protocol": "grpc", "check_timeout": "1m30s", "idle_timeout": "500ms"}"#,
        b"\xef\xbb\xbf{\"path\": \"/\", \"claimed_at\": {\"/\": 3, \"/a/b\": 12}}",
        b"\xff\xfe{\0}\0",
    ];
    seeds.iter().map(|seed| seed.to_vec()).collect()
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as a property test. `scripts/fuzz` selects it by this name.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("proxy", super::seeds(), super::proxy);
    }
}
