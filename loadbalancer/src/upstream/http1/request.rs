//! Writes HTTP/1.1 requests (RFC 9112), without I/O.

use std::io::Write;

use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::PathAndQuery;

/// The length of a request body differs from the one in the head, so the backend would misread what follows.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the body does not have the announced length")]
pub(super) struct WrongLength;

/// How the body of a request is delimited.
#[derive(Debug, Clone, Copy)]
pub(super) enum Framing {
    /// By its length: this many bytes are still missing.
    Length(u64),
    Chunked,
}

/// The headers of a request, while they are being written.
#[derive(Debug)]
pub(crate) struct Headers<'a>(&'a mut Vec<u8>);

impl Headers<'_> {
    /// Adds a header. Name and value must be valid, as those of the crate `http` are.
    pub(crate) fn add(&mut self, name: &str, value: &[u8]) {
        for part in [name.as_bytes(), b": ", value, b"\r\n"] {
            self.0.extend_from_slice(part);
        }
    }
}

impl Framing {
    /// Writes a head with the method and the target of `parts`. `headers` adds all headers except those that delimit the body.
    pub(super) fn write_head(
        self,
        output: &mut Vec<u8>,
        parts: &Parts,
        headers: impl FnOnce(&mut Headers<'_>),
    ) {
        let target = parts.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        // An absolute URL can have a query without a path.
        let root = if target.starts_with('?') { "/" } else { "" };
        for part in [parts.method.as_str(), " ", root, target, " HTTP/1.1\r\n"] {
            output.extend_from_slice(part.as_bytes());
        }
        let mut added = Headers(output);
        headers(&mut added);
        match self {
            // These methods normally have no body (RFC 9110, 8.6).
            Framing::Length(0) if parts.method.is_safe() => {}
            Framing::Length(length) => added.add(CONTENT_LENGTH.as_str(), length.to_string().as_bytes()),
            Framing::Chunked => added.add(TRANSFER_ENCODING.as_str(), b"chunked"),
        }
        output.extend_from_slice(b"\r\n");
    }

    /// Writes a part of the body.
    pub(super) fn write_data(&mut self, output: &mut Vec<u8>, data: &[u8]) -> Result<(), WrongLength> {
        match self {
            Framing::Length(missing) => {
                *missing = missing.checked_sub(data.len() as u64).ok_or(WrongLength)?;
                output.extend_from_slice(data);
            }
            // An empty chunk would end the body.
            Framing::Chunked if data.is_empty() => {}
            Framing::Chunked => {
                write!(output, "{:x}\r\n", data.len()).expect("writing to memory");
                output.extend_from_slice(data);
                output.extend_from_slice(b"\r\n");
            }
        }
        Ok(())
    }

    /// Ends the body.
    pub(super) fn write_end(self, output: &mut Vec<u8>) -> Result<(), WrongLength> {
        match self {
            Framing::Length(0) => {}
            Framing::Length(_) => return Err(WrongLength),
            Framing::Chunked => output.extend_from_slice(b"0\r\n\r\n"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    /// The request as text, with `|` for line breaks.
    fn written(method: &str, url: &str, mut framing: Framing, body: &[&str]) -> Result<String, WrongLength> {
        let (parts, ()) = Request::builder()
            .method(method)
            .uri(url)
            .body(())
            .unwrap()
            .into_parts();
        let mut output = Vec::new();
        framing.write_head(&mut output, &parts, |headers| headers.add("host", b"a"));
        for data in body {
            framing.write_data(&mut output, data.as_bytes())?;
        }
        framing.write_end(&mut output)?;
        Ok(String::from_utf8(output).unwrap().replace("\r\n", "|"))
    }

    #[test]
    fn requests_are_delimited() {
        let get = written("GET", "http://a?b", Framing::Length(0), &[]);
        assert_eq!(get.unwrap(), "GET /?b HTTP/1.1|host: a||");
        let empty = written("POST", "/", Framing::Length(0), &[]);
        assert_eq!(empty.unwrap(), "POST / HTTP/1.1|host: a|content-length: 0||");
        let sized = written("GET", "/", Framing::Length(2), &["h", "i"]);
        assert_eq!(sized.unwrap(), "GET / HTTP/1.1|host: a|content-length: 2||hi");
        let chunked = written("PUT", "/", Framing::Chunked, &["", "0123456789"]);
        let expected = "PUT / HTTP/1.1|host: a|transfer-encoding: chunked||a|0123456789|0||";
        assert_eq!(chunked.unwrap(), expected);
    }

    #[test]
    fn a_body_must_have_the_announced_length() {
        for body in ["h", "hi!"] {
            assert_eq!(written("PUT", "/", Framing::Length(2), &[body]), Err(WrongLength));
        }
    }
}
