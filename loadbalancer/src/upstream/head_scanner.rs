//! Finds `Content-Length` in the bytes of an HTTP/1.1 response's head.
//!
//! A connection must not be reused after a response with both that header and `Transfer-Encoding`
//! (RFC 9112, 6.3). hyper removes the first, and does not tell its caller.

const CONTENT_LENGTH: &[u8] = b"content-length";
/// Where the status begins in `HTTP/1.1 200 OK`.
const STATUS_OFFSET: usize = 9;

/// Reads one head, and the interim responses before it, in parts of any size.
#[derive(Debug, Default)]
pub(super) struct HeadScanner {
    /// The first bytes of the current line.
    line_start: [u8; CONTENT_LENGTH.len()],
    line_bytes: usize,
    /// The first digit of the status. `None` before the end of the status line.
    status_class: Option<u8>,
    pub has_content_length: bool,
}

impl HeadScanner {
    /// Reads the next bytes. Returns whether the head has ended in them.
    pub(super) fn scan(&mut self, bytes: &[u8]) -> bool {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let room = &mut self.line_start[self.line_bytes..];
            let count = room.len().min(part.len());
            room[..count].copy_from_slice(&part[..count]);
            self.line_bytes += count;

            if part.ends_with(b"\n") && self.end_line() {
                return true;
            }
        }
        false
    }

    /// Returns whether the line was the last of the head.
    fn end_line(&mut self) -> bool {
        let line = &self.line_start[..std::mem::take(&mut self.line_bytes)];
        match (self.status_class, line) {
            (None, _) => self.status_class = line.get(STATUS_OFFSET).copied(),
            (Some(b'1'), b"\n" | b"\r\n") => self.status_class = None,
            (Some(_), b"\n" | b"\r\n") => return true,
            (Some(_), _) => self.has_content_length |= line.eq_ignore_ascii_case(CONTENT_LENGTH),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_head_is_searched_however_it_is_split() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK|a: b|Content-Length: 1||x", true),
            (
                "HTTP/1.1 103 Early Hints||HTTP/1.1 200|content-length:1||x",
                true,
            ),
            (
                "HTTP/1.1 200 OK|a: content-length||content-length: 1||",
                false,
            ),
        ] {
            for (line_end, part_bytes) in [("\r\n", 1), ("\r\n", 7), ("\n", 100)] {
                let response = response.replace('|', line_end);
                let mut scanner = HeadScanner::default();
                let mut parts = response.as_bytes().chunks(part_bytes);

                assert!(parts.any(|part| scanner.scan(part)), "{response}");
                assert_eq!(scanner.has_content_length, expected, "{response}");
            }
        }
    }
}
