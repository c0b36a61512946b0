//! Parses a PEM file with rustls.
//!
//! rustls silently skips what it does not recognize as a block. That could drop a CA or a
//! revocation list, so a file with such a part is refused.

use rustls::pki_types::pem::{self, PemObject, SectionKind};

use crate::secrets::starts_like_der_or_pem;

/// How comments begin. A certificate that is commented out must not be trusted.
const COMMENT_PREFIXES: [&str; 3] = ["#", ";", "//"];
/// The length of a full line of base64.
const LINE_CHARS: usize = 64;
/// The dashes of a marker, if UTF-8 was appended to UTF-16 and is decoded with it.
const DASHES_AS_UTF16: &str = "\u{2d2d}\u{2d2d}";
/// Labels that etcd reads and rustls does not know, each with the label to use instead.
const LABEL_SYNONYMS: [(&str, &str); 2] = [
    (" RSA PUBLIC KEY-", " PUBLIC KEY-"),
    (" X509 CERTIFICATE-", " CERTIFICATE-"),
];
const NOT_TEXT: &str = "it is binary, or mixes text encodings: convert DER with `openssl x509 \
    -inform DER -in FILE` or `openssl pkey -inform DER -in FILE`, and PKCS#12 with `openssl pkcs12 \
    -nodes -in FILE`";
const ENCRYPTED_KEY: &str =
    "an encrypted key: remove its passphrase with `openssl pkey -in FILE -out NEW`";

/// Blocks that hold certificates in a form that cannot be read: how each begins, and what it is.
const UNSUPPORTED_CERTIFICATES: [(&str, &str); 2] = [
    (
        "-----BEGIN TRUSTED CERTIFICATE-",
        "a TRUSTED CERTIFICATE of OpenSSL: convert it with `openssl x509 -in FILE`",
    ),
    (
        "-----BEGIN PKCS7-",
        "PKCS#7: convert it with `openssl pkcs7 -print_certs -in FILE`",
    ),
];
/// The same for private keys.
const UNSUPPORTED_KEYS: [(&str, &str); 3] = [
    ("-----BEGIN ENCRYPTED PRIVATE KEY-", ENCRYPTED_KEY),
    ("Proc-Type: 4,ENCRYPTED", ENCRYPTED_KEY),
    (
        "-----BEGIN OPENSSH PRIVATE KEY-",
        "a key in the format of OpenSSH: convert a copy with `ssh-keygen -p -m PKCS8 -f FILE`",
    ),
];

/// The contents of a file.
pub(super) struct PemFile {
    /// The kind and the DER of each block that rustls knows.
    pub(super) blocks: Vec<(SectionKind, Vec<u8>)>,
    /// Describes a private key that is in none of the blocks, because its format is not supported.
    pub(super) unsupported_key: Option<&'static str>,
}

impl PemFile {
    /// An error says why the file cannot be used, and never quotes it.
    pub(super) fn parse(bytes: &[u8]) -> Result<PemFile, String> {
        let text = decode(bytes)?;
        check_markers(&text)?;
        if let Some(description) = find_description(&text, &UNSUPPORTED_CERTIFICATES) {
            return Err(format!("it contains {description}"));
        }

        let unsupported_key = find_description(&text, &UNSUPPORTED_KEYS);
        let blocks = <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes());
        match (blocks.collect(), unsupported_key) {
            (Ok(blocks), _) => Ok(PemFile {
                blocks,
                unsupported_key,
            }),
            // The headers of an encrypted key are not base64.
            (Err(_), Some(description)) => Err(format!("it contains {description}")),
            (Err(pem::Error::Base64Decode(_)), None) => {
                Err("a block is damaged: it is not valid base64".to_owned())
            }
            (Err(_), None) => Err("a block has a damaged marker".to_owned()),
        }
    }
}

/// The text, without the indentation and the byte order marks that would hide a block from rustls.
fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    // As in etcd, the text between blocks may have any encoding. Within a block, a replacement
    // character is not valid base64.
    let text = kv_input::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into());
    if text.contains('\0') || text.contains(DASHES_AS_UTF16) {
        return Err(NOT_TEXT);
    }

    let mut text = text.replace('\u{feff}', "").replace("\r\n", "\n");
    for (synonym, label) in LABEL_SYNONYMS {
        text = text.replace(synonym, label);
    }
    let lines: Vec<_> = text.split(['\n', '\r']).map(str::trim).collect();
    Ok(lines.join("\n"))
}

/// Fails unless every marker has a line of its own, and BEGIN and END alternate.
fn check_markers(text: &str) -> Result<(), String> {
    let missing_end = |line| format!("the block at line {line} is damaged: it has no END marker");

    let mut open_block_line = None;
    for (line, text) in (1..).zip(text.lines()) {
        let problem = match (marker_keyword(text), open_block_line) {
            (Some("BEGIN"), Some(begin_line)) => return Err(missing_end(begin_line)),
            (Some("BEGIN"), None) => {
                open_block_line = Some(line);
                continue;
            }
            (Some("END"), Some(_)) => {
                open_block_line = None;
                continue;
            }
            (Some("END"), None) => "has an END marker without a BEGIN marker",
            _ if COMMENT_PREFIXES.iter().any(|start| text.starts_with(start)) => continue,
            _ if contains_marker(text) => {
                "has a marker that is damaged, or does not have the line to itself"
            }
            (_, None) if is_encoded_data(text) => {
                "is base64 without a BEGIN marker: add the markers, or decode it with `base64 -d`"
            }
            _ => continue,
        };
        return Err(format!("line {line} {problem}"));
    }
    open_block_line.map_or(Ok(()), |line| Err(missing_end(line)))
}

/// The keyword of a line with the form `-----KEYWORD LABEL-----`.
fn marker_keyword(line: &str) -> Option<&str> {
    let inside = line.strip_prefix("-----")?.strip_suffix("-----")?;
    let (keyword, label) = inside.split_once(' ')?;
    (!label.contains("--")).then_some(keyword)
}

/// Also recognizes the typographic dashes of word processors.
fn contains_marker(line: &str) -> bool {
    let line = line.replace(['–', '—'], "--");
    line.contains("--BEGIN") || line.contains("--END")
}

fn is_encoded_data(line: &str) -> bool {
    line.len() >= LINE_CHARS && !line.contains(' ') && starts_like_der_or_pem(line)
}

/// The description of the first line that begins like one of `blocks`.
fn find_description(text: &str, blocks: &[(&str, &'static str)]) -> Option<&'static str> {
    text.lines()
        .find_map(|line| blocks.iter().find(|(start, _)| line.starts_with(start)))
        .map(|(_, description)| *description)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: &str = "-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n";

    fn count_blocks(bytes: impl AsRef<[u8]>) -> Result<usize, String> {
        PemFile::parse(bytes.as_ref()).map(|file| file.blocks.len())
    }

    fn encode_utf16(text: &str) -> Vec<u8> {
        let text = format!("\u{feff}{text}");
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn text_between_blocks_may_be_in_latin_1() {
        let file = [BLOCK.as_bytes(), b"CN = caf\xe9\n", BLOCK.as_bytes()];
        assert_eq!(count_blocks(file.concat()), Ok(2));
    }

    #[test]
    fn a_label_of_etcd_is_read() {
        for label in ["RSA PUBLIC KEY", "X509 CERTIFICATE"] {
            assert_eq!(count_blocks(BLOCK.replace("X509 CRL", label)), Ok(1));
        }
    }

    #[test]
    fn a_block_in_another_encoding_is_not_skipped() {
        assert_eq!(count_blocks(encode_utf16(BLOCK).repeat(2)), Ok(2));

        // The length of the UTF-8 decides whether the whole file is valid UTF-16.
        for utf8 in [BLOCK.to_owned(), format!("{BLOCK}\n")] {
            let mut parts = [utf8.into_bytes(), encode_utf16(BLOCK)];
            assert_eq!(count_blocks(parts.concat()), Err(NOT_TEXT.to_owned()));
            parts.reverse();
            assert_eq!(count_blocks(parts.concat()), Err(NOT_TEXT.to_owned()));
        }
    }

    #[test]
    fn a_block_with_a_damaged_marker_is_not_skipped() {
        for (damaged, cause) in [
            (BLOCK.replacen('-', "", 1), "line 4 has a marker"),
            (BLOCK.replace("-----", "—–"), "line 4 has a marker"),
            (BLOCK.replace('\n', " "), "line 4 has a marker"),
            (BLOCK.replace('\n', "\\n"), "line 4 has a marker"),
            (BLOCK.trim_end().repeat(2), "line 6 has a marker"),
            (BLOCK.replace("-----BEGIN", ""), "line 6 has an END marker"),
            (BLOCK.replace("-----END", ""), "at line 4 is damaged"),
        ] {
            let error = count_blocks(format!("{BLOCK}{damaged}{BLOCK}")).unwrap_err();
            assert!(error.contains(cause), "{damaged}: {error}");
        }
    }
}
