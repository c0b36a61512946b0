//! Finds the certificates, keys and lists in a file.
//!
//! The readers of rustls and Go only know markers at the beginning of a line, and skip everything
//! else as text. So they lose what follows a byte order mark, is indented, or was joined without a
//! newline. This one finds the markers, and leaves base64 to rustls.

use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, revocation_list::CertificateRevocationList,
};

use crate::{
    der::{self, BIT_STRING, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE},
    secrets::{PEM_IN_BASE64, begins_der_or_pem},
};

/// What surrounds a marker.
const DASHES: &str = "-----";
/// How comments begin. A certificate that is commented out must not be trusted.
const COMMENTS: [&str; 3] = ["#", ";", "//"];
/// The length of a full line of base64.
const LINE_CHARS: usize = 64;

/// What a block contains, according to its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Certificate,
    /// With OpenSSL's own settings, which may also say that it is not to be trusted.
    TrustedCertificate,
    Request,
    RevocationList,
    PrivateKey,
    EncryptedKey,
    SshKey,
    PublicKey,
    Pkcs7,
    Pkcs12,
    Other,
}

impl Kind {
    fn of_label(label: &str) -> Kind {
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => Kind::Certificate,
            "TRUSTED CERTIFICATE" => Kind::TrustedCertificate,
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => Kind::Request,
            "X509 CRL" => Kind::RevocationList,
            "ENCRYPTED PRIVATE KEY" => Kind::EncryptedKey,
            "OPENSSH PRIVATE KEY" => Kind::SshKey,
            "PKCS7" | "CMS" => Kind::Pkcs7,
            "PKCS12" => Kind::Pkcs12,
            _ if label.ends_with("PRIVATE KEY") => Kind::PrivateKey,
            _ if label.ends_with("PUBLIC KEY") => Kind::PublicKey,
            _ => Kind::Other,
        }
    }

    /// DER has no label, but the first fields tell the kinds apart.
    fn of_der(bytes: &[u8]) -> Option<Kind> {
        let fields = der::fields(bytes)?;
        let [first, second, ..] = fields[..] else {
            return None;
        };
        Some(match (first.tag, second.tag) {
            (INTEGER, SEQUENCE) if first.contents == [3] => Kind::Pkcs12,
            (INTEGER, _) if first.contents.len() == 1 => Kind::PrivateKey,
            (INTEGER, INTEGER) | (SEQUENCE, BIT_STRING) => Kind::PublicKey,
            (SEQUENCE, OCTET_STRING) => Kind::EncryptedKey,
            (OBJECT_IDENTIFIER, _) => Kind::Pkcs7,
            _ if X509Certificate::from_der(bytes).is_ok() => Kind::Certificate,
            _ if CertificateRevocationList::from_der(bytes).is_ok() => Kind::RevocationList,
            _ => return None,
        })
    }
}

/// A certificate, key or list.
pub(super) struct Block {
    pub(super) kind: Kind,
    /// The line at which it begins.
    pub(super) line: usize,
    /// The block's DER, or a description of its damage.
    pub(super) der: Result<Vec<u8>, &'static str>,
}

/// The contents of a file.
#[derive(Default)]
pub(super) struct Blocks {
    pub(super) all: Vec<Block>,
    /// The first thing between the blocks that seems to be part of one.
    pub(super) stray: Option<String>,
}

impl Blocks {
    /// Reads DER or PEM.
    pub(super) fn of(bytes: &[u8]) -> Blocks {
        Blocks::of_der(bytes).unwrap_or_else(|| Blocks::of_pem(bytes))
    }

    fn of_der(bytes: &[u8]) -> Option<Blocks> {
        let block = |kind, der: &[u8]| Block {
            kind,
            line: 1,
            der: Ok(der.to_vec()),
        };
        let all = match bytes {
            // Some programs write PKCS #12 without lengths, which DER does not allow.
            [SEQUENCE, 0x80, INTEGER, 1, 3, ..] => vec![block(Kind::Pkcs12, bytes)],
            [SEQUENCE, ..] => der::elements(bytes)?
                .iter()
                .map(|element| Some(block(Kind::of_der(element.whole)?, element.whole)))
                .collect::<Option<_>>()?,
            _ => return None,
        };
        Some(Blocks { all, stray: None })
    }

    fn of_pem(bytes: &[u8]) -> Blocks {
        // Everything that matters is ASCII. Without zeros and byte order marks, UTF-16 is read like
        // UTF-8, also if a bundle has both.
        let ascii: Vec<u8> = bytes
            .iter()
            .copied()
            .filter(|byte| !matches!(byte, 0 | 0xfe | 0xff))
            .collect();
        let text = String::from_utf8_lossy(&ascii).replace("\r\n", "\n");
        let mut reader = Reader::default();
        for line in text.split(['\n', '\r']) {
            reader.read_line(line);
        }
        reader.close(false);
        let is_der = |start: &[u8]| matches!(start, [SEQUENCE, 0x82, _, _, SEQUENCE, 0x81 | 0x82]);
        if bytes.windows(6).any(is_der) {
            reader.blocks.stray =
                Some("it contains DER that is damaged or joined with text".to_owned());
        }
        reader.blocks
    }
}

/// Reads PEM line by line.
#[derive(Default)]
struct Reader {
    blocks: Blocks,
    /// The number of the current line.
    line: usize,
    /// The block that has begun: its kind, its first line, and its text so far.
    open: Option<(Kind, usize, String)>,
}

impl Reader {
    fn read_line(&mut self, line: &str) {
        self.line += 1;
        let start = line.trim_start_matches(is_blank);
        if self.open.is_none() && COMMENTS.iter().any(|comment| start.starts_with(comment)) {
            return;
        }
        // JSON and variables have escapes in the place of line ends.
        let line = line.replace("\\r", " ").replace("\\n", " ");
        let mut parts = line.split(DASHES).peekable();
        let mut follows_dashes = false;
        let mut has_text = false;
        while let Some(part) = parts.next() {
            let marker = part
                .split_once(' ')
                .filter(|_| follows_dashes && parts.peek().is_some());
            match (marker, &mut self.open) {
                (Some(("BEGIN", label)), _) if !has_text => {
                    self.close(false);
                    self.open = Some((Kind::of_label(label), self.line, String::new()));
                }
                (Some(("END", label)), Some((kind, ..))) if *kind == Kind::of_label(label) => {
                    self.close(true)
                }
                (_, Some((.., text))) => text.extend(part.chars().filter(|c| !is_blank(*c))),
                (_, None) => {
                    has_text |= !part.chars().all(|c| is_blank(c) || "\"'".contains(c));
                    self.scan(part, follows_dashes);
                }
            }
            follows_dashes = true;
        }
    }

    /// Notices text outside of blocks that should be inside one.
    fn scan(&mut self, text: &str, follows_dashes: bool) {
        if self.blocks.stray.is_some() {
            return;
        }
        let text = text.trim_matches(is_blank);
        let undashed = text.trim_start_matches(['-', '–', '—', ' ']);
        let word = undashed
            .split(' ')
            .next()
            .unwrap_or_default()
            .to_ascii_uppercase();
        let has_dashes = follows_dashes || text.starts_with("--") || text.starts_with(['–', '—']);
        let what = match word.as_str() {
            "BEGIN" if has_dashes => "has a BEGIN marker that is damaged or follows other text",
            "END" if has_dashes => "has an END marker without a BEGIN marker",
            _ if text.starts_with(PEM_IN_BASE64) => {
                "is PEM that was encoded again: decode it with `base64 -d`"
            }
            _ if word.len() >= LINE_CHARS && begins_der_or_pem(text) => {
                "is base64 without a BEGIN marker"
            }
            _ => return,
        };
        self.blocks.stray = Some(format!("line {} {what}", self.line));
    }

    /// Ends the block that has begun, if there is one.
    fn close(&mut self, has_end: bool) {
        let Some((mut kind, line, text)) = self.open.take() else {
            return;
        };
        if kind == Kind::PrivateKey && text.starts_with("Proc-Type:4,ENCRYPTED") {
            kind = Kind::EncryptedKey;
        }
        let der = if has_end {
            decode(&text)
        } else {
            Err("its END marker is missing or damaged")
        };
        self.blocks.all.push(Block { kind, line, der });
    }
}

/// Whether a character is invisible: white space, a byte order mark, or a space without width.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}' || c == '\u{200b}'
}

/// Decodes base64 as a key, which rustls does in constant time. Its errors are dropped, because
/// they quote the text.
fn decode(base64: &str) -> Result<Vec<u8>, &'static str> {
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{base64}\n-----END PRIVATE KEY-----\n");
    let decoded =
        PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "it is not valid base64")?;
    Ok(decoded.secret_pkcs8_der().to_vec())
}
