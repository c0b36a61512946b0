//! Parses HTTP/1.1 responses (RFC 9112), without I/O. Each function consumes what it has parsed from a buffer, and returns `None` if it needs
//! more.
//!
//! Connections are shared by clients, so a response that could be delimited in two ways is an error: its rest would reach the next client.

use std::mem::MaybeUninit;

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body::Frame;
use httparse::{EMPTY_HEADER, Header, ParserConfig, Status};
use hyper::ext::ReasonPhrase;

use crate::headers::tokens;

/// Maximum size of a head, of the trailers, and of the line with the size of a chunk.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers, and of trailers.
const HEADERS_MAX: usize = 100;

/// Why a response is not valid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("{0}")]
    Syntax(#[from] httparse::Error),
    #[error("the head is larger than {HEAD_BYTES_MAX} bytes")]
    TooLarge,
    #[error("unexpected status {0}")]
    Status(u16),
    #[error("invalid Content-Length")]
    Length,
    #[error("unsupported Transfer-Encoding")]
    Encoding,
    #[error("invalid chunk")]
    Chunk,
}

/// The head of a response, and how its body is delimited.
#[derive(Debug)]
pub(super) struct Head {
    pub response: Response<()>,
    pub rest: Rest,
    /// Whether another request may follow on the connection.
    pub keeps_alive: bool,
}

/// What is left of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    /// This many bytes. With 0, the body has ended.
    Bytes(u64),
    /// Everything until the connection is closed.
    UntilClosed,
    /// Chunks, starting with the size of the next one.
    Chunks,
    /// This many bytes of a chunk, its line break, and more chunks.
    Chunk(u64),
    /// The trailers after the last chunk.
    Trailers,
}

/// Parses the head of the response to a request with this method. Interim responses (1xx) are skipped.
pub(super) fn parse_head(input: &mut BytesMut, method: &Method) -> Result<Option<Head>, Malformed> {
    loop {
        let mut fields = [MaybeUninit::uninit(); HEADERS_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        let status =
            ParserConfig::default().parse_response_with_uninit_headers(&mut parsed, input, &mut fields)?;
        let Status::Complete(length) = status else {
            return incomplete(input);
        };
        let code = parsed.code.unwrap_or_default();
        // The balancer never asks for another protocol.
        let status = StatusCode::from_u16(code).ok().filter(|_| code != 101);
        let status = status.ok_or(Malformed::Status(code))?;
        let is_http11 = parsed.version == Some(1);
        let reason = parsed
            .reason
            .filter(|reason| Some(*reason) != status.canonical_reason());
        let reason = reason.and_then(|reason| ReasonPhrase::try_from(reason.as_bytes()).ok());
        let headers = header_map(parsed.headers, &input[..length])?;
        input.advance(length);
        if status.is_informational() {
            continue;
        }
        let is_empty = method == Method::HEAD || matches!(code, 204 | 304);
        let rest = match is_empty {
            true => Rest::Bytes(0),
            false => delimit(&headers, is_http11)?,
        };
        let keeps_alive = rest != Rest::UntilClosed && keeps_alive(&headers, is_http11);
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        if let Some(reason) = reason {
            response.extensions_mut().insert(reason);
        }
        return Ok(Some(Head {
            response,
            rest,
            keeps_alive,
        }));
    }
}

fn incomplete<T>(input: &[u8]) -> Result<Option<T>, Malformed> {
    match input.len() < HEAD_BYTES_MAX {
        true => Ok(None),
        false => Err(Malformed::TooLarge),
    }
}

/// Converts fields that were parsed from `text`. Their values share one copy of it.
fn header_map(fields: &[Header<'_>], text: &[u8]) -> Result<HeaderMap, Malformed> {
    if text.len() > HEAD_BYTES_MAX {
        return Err(Malformed::TooLarge);
    }
    let copy = Bytes::copy_from_slice(text);
    // The balancer adds one header.
    let mut headers = HeaderMap::with_capacity(fields.len() + 1);
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| httparse::Error::HeaderName)?;
        let value = match field.value.len() {
            0 => Bytes::new(),
            length => {
                let start = field.value.as_ptr().addr() - text.as_ptr().addr();
                copy.slice(start..start + length)
            }
        };
        let value = HeaderValue::from_maybe_shared(value).map_err(|_| httparse::Error::HeaderValue)?;
        headers.append(name, value);
    }
    Ok(headers)
}

/// RFC 9112, 6.3.
fn delimit(headers: &HeaderMap, is_http11: bool) -> Result<Rest, Malformed> {
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter();
    if let Some(encoding) = encodings.next() {
        // The balancer offers no other encoding, and could not pass one on.
        let is_chunked = encoding.as_bytes().eq_ignore_ascii_case(b"chunked") && encodings.next().is_none();
        return (is_chunked && is_http11)
            .then_some(Rest::Chunks)
            .ok_or(Malformed::Encoding);
    }
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let Some(length) = lengths.next() else {
        return Ok(Rest::UntilClosed);
    };
    let is_valid = length.as_bytes().iter().all(u8::is_ascii_digit) && lengths.all(|other| other == length);
    let length = length.to_str().ok().and_then(|length| length.parse::<i64>().ok());
    let rest = length
        .filter(|_| is_valid)
        .map(|length| Rest::Bytes(length.unsigned_abs()));
    rest.ok_or(Malformed::Length)
}

/// RFC 9112, 9.3.
fn keeps_alive(headers: &HeaderMap, is_http11: bool) -> bool {
    let says = |option: &str| tokens(headers, &CONNECTION).any(|token| token.eq_ignore_ascii_case(option));
    let is_ambiguous = headers.contains_key(TRANSFER_ENCODING) && headers.contains_key(CONTENT_LENGTH);
    !says("close") && (is_http11 || says("keep-alive")) && !is_ambiguous
}

impl Rest {
    /// Whether the body has ended.
    pub(super) fn is_empty(self) -> bool {
        self == Rest::Bytes(0)
    }

    /// Parses the next part of the body. `None` also if the body has ended.
    pub(super) fn parse(&mut self, input: &mut BytesMut) -> Result<Option<Frame<Bytes>>, Malformed> {
        while !input.is_empty() {
            match self {
                Rest::Bytes(0) => break,
                Rest::UntilClosed => return Ok(Some(Frame::data(input.split().freeze()))),
                Rest::Bytes(left) | Rest::Chunk(left @ 1..) => {
                    let length = usize::try_from(*left).map_or(input.len(), |left| left.min(input.len()));
                    *left -= length as u64;
                    return Ok(Some(Frame::data(input.split_to(length).freeze())));
                }
                Rest::Chunk(0) => match input[..] {
                    [b'\r'] => break,
                    [b'\r', b'\n', ..] => {
                        input.advance(2);
                        *self = Rest::Chunks;
                    }
                    _ => return Err(Malformed::Chunk),
                },
                Rest::Chunks => match parse_chunk_size(input)? {
                    Some(0) => *self = Rest::Trailers,
                    Some(size) => *self = Rest::Chunk(size),
                    None => break,
                },
                Rest::Trailers => {
                    let Some(trailers) = parse_trailers(input)? else {
                        break;
                    };
                    *self = Rest::Bytes(0);
                    return Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)));
                }
            }
        }
        Ok(None)
    }
}

fn parse_chunk_size(input: &mut BytesMut) -> Result<Option<u64>, Malformed> {
    // httparse takes a line without digits for the last chunk.
    if !input.first().is_some_and(u8::is_ascii_hexdigit) {
        return Err(Malformed::Chunk);
    }
    match httparse::parse_chunk_size(input).map_err(|_| Malformed::Chunk)? {
        // Other parsers would end the line there.
        Status::Complete((length, _)) if input[..length - 1].contains(&b'\n') => Err(Malformed::Chunk),
        Status::Complete((length, size)) => {
            input.advance(length);
            Ok(Some(size))
        }
        Status::Partial => incomplete(input),
    }
}

fn parse_trailers(input: &mut BytesMut) -> Result<Option<HeaderMap>, Malformed> {
    let mut fields = [EMPTY_HEADER; HEADERS_MAX];
    let Status::Complete((length, fields)) = httparse::parse_headers(input, &mut fields)? else {
        return incomplete(input);
    };
    let trailers = header_map(fields, &input[..length])?;
    input.advance(length);
    Ok(Some(trailers))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses a response that arrives in parts of this size, and describes it.
    fn read(method: &Method, response: &[u8], part_bytes: usize) -> Result<String, Malformed> {
        let (mut input, mut head, mut body) = (BytesMut::new(), None, Vec::new());
        for part in response.chunks(part_bytes) {
            input.extend_from_slice(part);
            if head.is_none() {
                head = parse_head(&mut input, method)?;
            }
            let Some(head) = &mut head else { continue };
            while let Some(frame) = head.rest.parse(&mut input)? {
                match frame.into_data() {
                    Ok(data) => body.extend(data),
                    Err(frame) => body.extend(format!(" {:?}", frame.trailers_ref().unwrap()).bytes()),
                }
            }
        }
        let Some(head) = head else {
            return Ok("no head".to_owned());
        };
        let end = match (head.rest.is_empty(), head.keeps_alive) {
            (true, true) => "reusable",
            (true, false) => "complete",
            (false, _) => "open",
        };
        let (status, body, left) = (head.response.status().as_u16(), body.escape_ascii(), input.len());
        Ok(format!("{status} [{body}] {end}, {left} left"))
    }

    /// `|` stands for a line break. The result must not depend on how the response is split.
    fn get(response: &str) -> Result<String, Malformed> {
        let response = response.replace('|', "\r\n");
        let whole = read(&Method::GET, response.as_bytes(), usize::MAX);
        assert_eq!(read(&Method::GET, response.as_bytes(), 1), whole, "{response}");
        whole
    }

    #[test]
    fn bodies_are_delimited_as_rfc_9112_says() {
        for (response, expected) in [
            (
                "HTTP/1.1 200 OK|Content-Length: 2|Empty:||hi!",
                "200 [hi] reusable, 1 left",
            ),
            ("HTTP/1.1 200 OK|Content-Length: 3||hi", "200 [hi] open, 0 left"),
            (
                "HTTP/1.1 200|content-length: 2|content-length: 2||hi",
                "200 [hi] reusable, 0 left",
            ),
            ("HTTP/1.1 200 OK||hi", "200 [hi] open, 0 left"),
            ("HTTP/1.1 204 No Content||", "204 [] reusable, 0 left"),
            (
                "HTTP/1.1 304 Not Modified|Content-Length: 9||",
                "304 [] reusable, 0 left",
            ),
            (
                "HTTP/1.1 103 Early Hints|Link: </a>||HTTP/1.1 204 ||",
                "204 [] reusable, 0 left",
            ),
            ("HTTP/1.1 204 |Connection: a, Close||", "204 [] complete, 0 left"),
            ("HTTP/1.0 204 ||", "204 [] complete, 0 left"),
            (
                "HTTP/1.0 204 |Connection: Keep-Alive||",
                "204 [] reusable, 0 left",
            ),
            (
                "HTTP/1.1 200 OK|Transfer-Encoding: Chunked||1;a=b|h|01|i|0||",
                "200 [hi] reusable, 0 left",
            ),
            (
                "HTTP/1.1 200 OK|Transfer-Encoding: chunked||2|hi|0|",
                "200 [hi] open, 0 left",
            ),
            (
                "HTTP/1.1 200 OK|Transfer-Encoding: chunked||0|Sum: 1||",
                r#"200 [ {\"sum\": \"1\"}] reusable, 0 left"#,
            ),
            (
                "HTTP/1.1 200 OK|Content-Length: 1|Transfer-Encoding: chunked||2|hi|0||",
                "200 [hi] complete, 0 left",
            ),
        ] {
            assert_eq!(get(response).as_deref(), Ok(expected), "{response}");
        }
        let head = read(&Method::HEAD, b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", 1);
        assert_eq!(head.unwrap(), "200 [] reusable, 0 left");
    }

    #[test]
    fn malformed_responses_are_errors() {
        let chunked = |body| format!("HTTP/1.1 200 OK|Transfer-Encoding: chunked||{body}");
        for (response, expected) in [
            ("SSH-2.0|", Malformed::Syntax(httparse::Error::Version)),
            ("HTTP/1.1 101 Switching Protocols||", Malformed::Status(101)),
            ("HTTP/1.1 099 Unknown||", Malformed::Status(99)),
            ("HTTP/1.1 200 OK|Content-Length: +2||hi", Malformed::Length),
            ("HTTP/1.1 200 OK|Content-Length:||", Malformed::Length),
            (
                "HTTP/1.1 200 OK|Content-Length: 1|Content-Length: 2||hi",
                Malformed::Length,
            ),
            (
                "HTTP/1.1 200 OK|Transfer-Encoding: gzip, chunked||",
                Malformed::Encoding,
            ),
            (
                "HTTP/1.0 200 OK|Transfer-Encoding: chunked||",
                Malformed::Encoding,
            ),
            (&chunked("1|hi|0||"), Malformed::Chunk),
            (&chunked("||"), Malformed::Chunk),
            (&chunked("2;a\n|hi|0||"), Malformed::Chunk),
        ] {
            assert_eq!(get(response), Err(expected), "{response}");
        }
    }

    #[test]
    fn what_is_buffered_is_limited() {
        let long = "a".repeat(HEAD_BYTES_MAX);
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        for response in [
            format!("HTTP/1.1 200 OK\r\nLong: {long}"),
            format!("HTTP/1.1 200 OK\r\nLong: {long}\r\n\r\n"),
            format!("{chunked}1;{long}"),
            format!("{chunked}0\r\nLong: {long}"),
        ] {
            assert_eq!(
                read(&Method::GET, response.as_bytes(), 4096),
                Err(Malformed::TooLarge)
            );
        }
    }

    proptest! {
        #[test]
        fn chunks_are_joined_however_they_arrive(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 0..6),
            part_bytes in 1..80usize,
        ) {
            let mut response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
            for chunk in &chunks {
                response.extend([format!("{:X}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
            }
            response.extend(b"0\r\n\r\nnext");
            let expected = format!("200 [{}] reusable, 4 left", chunks.concat().escape_ascii());
            prop_assert_eq!(read(&Method::GET, &response, part_bytes), Ok(expected));
        }
    }
}
