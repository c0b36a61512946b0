//! Checks the parsers of what backends send, for the fuzz target `proxy`.

use super::grpc_body::fuzz::check_messages;
use super::head_scanner::HeadScanner;

/// The sizes of the parts in which a response arrives.
const PART_SIZES: [usize; 4] = [1, 3, 16, usize::MAX];

/// Reads the input as a head, as the lines after a status line, and as the body of a gRPC response.
pub(crate) fn check_response_parts(input: &[u8]) {
    let in_one_part = scan(input, usize::MAX);
    let with_status = [b"HTTP/1.1 200 OK\r\n".as_slice(), input].concat();
    let expected = search_lines(input);

    for part_bytes in PART_SIZES {
        assert_eq!(scan(input, part_bytes), in_one_part);
        assert_eq!(scan(&with_status, part_bytes), expected);
        check_messages(input, part_bytes);
    }
}

#[derive(Debug, Default, PartialEq)]
struct Head {
    has_ended: bool,
    has_content_length: bool,
}

fn scan(response: &[u8], part_bytes: usize) -> Head {
    let mut scanner = HeadScanner::default();
    let has_ended = response.chunks(part_bytes).any(|part| scanner.scan(part));
    Head {
        has_ended,
        has_content_length: scanner.has_content_length,
    }
}

/// The model of the scanner, for what follows the status line of a final response.
fn search_lines(headers: &[u8]) -> Head {
    let mut head = Head::default();
    for line in headers.split_inclusive(|byte| *byte == b'\n') {
        head.has_ended = matches!(line, b"\n" | b"\r\n");
        if head.has_ended || !line.ends_with(b"\n") {
            break;
        }
        head.has_content_length |= line.to_ascii_lowercase().starts_with(b"content-length");
    }
    head
}
