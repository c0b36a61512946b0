//! Finds the certificates, keys and revocation lists in a file.
//!
//! The PEM parsers of rustls and Go recognize a BEGIN or END marker only at the start of a line.
//! They silently skip a block that follows a byte order mark, is indented, or was appended without
//! a newline. This parser finds such markers too, and lets rustls decode the base64.

use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, revocation_list::CertificateRevocationList,
};

use crate::{
    der::{self, BIT_STRING, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE},
    secrets::{BASE64_PEM_PREFIX, starts_like_der_or_pem},
};

/// What surrounds a marker.
const DASHES: &str = "-----";
/// How comments begin. A certificate that is commented out must not be trusted.
const COMMENT_PREFIXES: [&str; 3] = ["#", ";", "//"];
/// The length of a full line of base64.
const LINE_CHARS: usize = 64;
/// The length byte of a BER element that ends with a terminator instead of stating its length.
const INDEFINITE_LENGTH: u8 = 0x80;

/// What a block contains, according to its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockKind {
    Certificate,
    /// A certificate followed by OpenSSL's trust settings, which may also mark it as distrusted.
    TrustedCertificate,
    CertificateRequest,
    RevocationList,
    PrivateKey,
    EncryptedKey,
    SshKey,
    PublicKey,
    Pkcs7,
    Pkcs12,
    Other,
}

impl BlockKind {
    fn from_label(label: &str) -> BlockKind {
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => BlockKind::Certificate,
            "TRUSTED CERTIFICATE" => BlockKind::TrustedCertificate,
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => BlockKind::CertificateRequest,
            "X509 CRL" => BlockKind::RevocationList,
            "ENCRYPTED PRIVATE KEY" => BlockKind::EncryptedKey,
            "OPENSSH PRIVATE KEY" => BlockKind::SshKey,
            "PKCS7" | "CMS" => BlockKind::Pkcs7,
            "PKCS12" => BlockKind::Pkcs12,
            _ if label.ends_with("PRIVATE KEY") => BlockKind::PrivateKey,
            _ if label.ends_with("PUBLIC KEY") => BlockKind::PublicKey,
            _ => BlockKind::Other,
        }
    }

    /// DER has no label, but the first fields tell the kinds apart.
    fn from_der(bytes: &[u8]) -> Option<BlockKind> {
        let fields = der::parse_sequence(bytes)?;
        let [first, second, ..] = fields[..] else {
            return None;
        };

        Some(match (first.tag, second.tag) {
            // PKCS #12 begins with its version, 3, and a private key with another one-byte version.
            (INTEGER, SEQUENCE) if first.contents == [3] => BlockKind::Pkcs12,
            (INTEGER, _) if first.contents.len() == 1 => BlockKind::PrivateKey,
            // An RSA modulus and exponent, or an algorithm and a key.
            (INTEGER, INTEGER) | (SEQUENCE, BIT_STRING) => BlockKind::PublicKey,
            // An encryption algorithm and the ciphertext.
            (SEQUENCE, OCTET_STRING) => BlockKind::EncryptedKey,
            // PKCS #7 begins with the OID of its content type.
            (OBJECT_IDENTIFIER, _) => BlockKind::Pkcs7,
            _ if X509Certificate::from_der(bytes).is_ok() => BlockKind::Certificate,
            _ if CertificateRevocationList::from_der(bytes).is_ok() => BlockKind::RevocationList,
            _ => return None,
        })
    }
}

/// A certificate, key or revocation list.
pub(super) struct Block {
    pub(super) kind: BlockKind,
    /// The line at which it begins.
    pub(super) line: usize,
    /// The block's DER, or a description of its damage.
    pub(super) der: Result<Vec<u8>, &'static str>,
}

/// The contents of a file.
#[derive(Default)]
pub(super) struct PemFile {
    pub(super) blocks: Vec<Block>,
    /// Describes the first data outside all blocks that looks like a part of a damaged block.
    pub(super) stray_data_error: Option<String>,
}

impl PemFile {
    /// Reads DER or PEM.
    pub(super) fn parse(bytes: &[u8]) -> PemFile {
        PemFile::from_der(bytes).unwrap_or_else(|| PemFile::from_pem(bytes))
    }

    /// `None` unless the bytes consist entirely of DER structures of known kinds.
    fn from_der(bytes: &[u8]) -> Option<PemFile> {
        let new_block = |kind, der: &[u8]| Block {
            kind,
            line: 1,
            der: Ok(der.to_vec()),
        };

        let blocks = match bytes {
            // Some programs write PKCS #12 with an indefinite length, which DER does not allow. Its
            // first field is the version: an INTEGER of length 1, with the value 3.
            [SEQUENCE, INDEFINITE_LENGTH, INTEGER, 1, 3, ..] => {
                vec![new_block(BlockKind::Pkcs12, bytes)]
            }
            [SEQUENCE, ..] => der::parse_elements(bytes)?
                .iter()
                .map(|element| {
                    Some(new_block(
                        BlockKind::from_der(element.encoded)?,
                        element.encoded,
                    ))
                })
                .collect::<Option<_>>()?,
            _ => return None,
        };
        Some(PemFile {
            blocks,
            stray_data_error: None,
        })
    }

    fn from_pem(bytes: &[u8]) -> PemFile {
        // PEM is ASCII, so dropping zero bytes and byte order marks (0xfe, 0xff) converts UTF-16 to
        // UTF-8. This also works for a bundle that mixes both encodings.
        let ascii: Vec<u8> = bytes
            .iter()
            .copied()
            .filter(|byte| !matches!(byte, 0 | 0xfe | 0xff))
            .collect();
        let text = String::from_utf8_lossy(&ascii).replace("\r\n", "\n");

        let mut reader = PemReader::default();
        for line in text.split(['\n', '\r']) {
            reader.read_line(line);
        }
        reader.close_block(EndMarker::Missing);

        // A certificate begins with two nested SEQUENCEs. 0x81 and 0x82 announce a length of one
        // and of two bytes.
        let contains_der = bytes
            .windows(6)
            .any(|start| matches!(start, [SEQUENCE, 0x82, _, _, SEQUENCE, 0x81 | 0x82]));
        if contains_der {
            reader.file.stray_data_error =
                Some("it contains DER that is damaged or joined with text".to_owned());
        }
        reader.file
    }
}

/// A block whose END marker has not been read yet.
struct OpenBlock {
    kind: BlockKind,
    /// The line at which it begins.
    line: usize,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EndMarker {
    Found,
    Missing,
}

/// Reads PEM line by line.
#[derive(Default)]
struct PemReader {
    file: PemFile,
    /// The number of the current line.
    line: usize,
    open_block: Option<OpenBlock>,
}

impl PemReader {
    fn read_line(&mut self, line: &str) {
        self.line += 1;
        let unindented = line.trim_start_matches(is_blank);
        if self.open_block.is_none()
            && COMMENT_PREFIXES
                .iter()
                .any(|prefix| unindented.starts_with(prefix))
        {
            return;
        }

        // PEM text from a JSON string or an environment variable may have the escapes `\r` and `\n`
        // instead of line ends.
        let line = line.replace("\\r", " ").replace("\\n", " ");
        let mut parts = line.split(DASHES).peekable();
        let mut follows_dashes = false;
        // Set by text outside a block, other than blanks and quotes. A BEGIN marker after such text
        // on the same line does not open a block.
        let mut follows_other_text = false;
        while let Some(part) = parts.next() {
            let is_between_dashes = follows_dashes && parts.peek().is_some();
            // A marker has the form `-----KEYWORD LABEL-----`.
            let marker = if is_between_dashes {
                part.split_once(' ')
            } else {
                None
            };
            match (marker, &mut self.open_block) {
                (Some(("BEGIN", label)), _) if !follows_other_text => {
                    self.close_block(EndMarker::Missing);
                    self.open_block = Some(OpenBlock {
                        kind: BlockKind::from_label(label),
                        line: self.line,
                        text: String::new(),
                    });
                }
                (Some(("END", label)), Some(block))
                    if block.kind == BlockKind::from_label(label) =>
                {
                    self.close_block(EndMarker::Found)
                }
                (_, Some(block)) => block.text.extend(part.chars().filter(|c| !is_blank(*c))),
                (_, None) => {
                    follows_other_text |= !part.chars().all(|c| is_blank(c) || "\"'".contains(c));
                    self.detect_stray_data(part, follows_dashes);
                }
            }
            follows_dashes = true;
        }
    }

    /// Notices text outside of blocks that should be inside one.
    fn detect_stray_data(&mut self, text: &str, follows_dashes: bool) {
        if self.file.stray_data_error.is_some() {
            return;
        }

        let text = text.trim_matches(is_blank);
        let without_dashes = text.trim_start_matches(['-', '–', '—', ' ']);
        let first_word = without_dashes
            .split(' ')
            .next()
            .unwrap_or_default()
            .to_ascii_uppercase();
        let has_dashes = follows_dashes || text.starts_with("--") || text.starts_with(['–', '—']);

        let problem = match first_word.as_str() {
            "BEGIN" if has_dashes => "has a BEGIN marker that is damaged or follows other text",
            "END" if has_dashes => "has an END marker without a BEGIN marker",
            _ if text.starts_with(BASE64_PEM_PREFIX) => {
                "is PEM that was encoded again: decode it with `base64 -d`"
            }
            _ if first_word.len() >= LINE_CHARS && starts_like_der_or_pem(text) => {
                "is base64 without a BEGIN marker"
            }
            _ => return,
        };
        self.file.stray_data_error = Some(format!("line {} {problem}", self.line));
    }

    /// Decodes the open block, if there is one, and adds it to the file.
    fn close_block(&mut self, end_marker: EndMarker) {
        let Some(OpenBlock {
            mut kind,
            line,
            text,
        }) = self.open_block.take()
        else {
            return;
        };

        // OpenSSL's traditional format marks an encrypted key with a header instead of a label.
        if kind == BlockKind::PrivateKey && text.starts_with("Proc-Type:4,ENCRYPTED") {
            kind = BlockKind::EncryptedKey;
        }
        let der = if end_marker == EndMarker::Found {
            decode_base64(&text)
        } else {
            Err("its END marker is missing or damaged")
        };
        self.file.blocks.push(Block { kind, line, der });
    }
}

/// Whether a character is invisible: white space, a byte order mark, or a space without width.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}' || c == '\u{200b}'
}

/// Decodes any base64 by wrapping it in the markers of a private key, which rustls decodes in
/// constant time. The errors of rustls are dropped, because they quote the text.
fn decode_base64(base64: &str) -> Result<Vec<u8>, &'static str> {
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{base64}\n-----END PRIVATE KEY-----\n");
    let decoded =
        PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "it is not valid base64")?;
    Ok(decoded.secret_pkcs8_der().to_vec())
}
