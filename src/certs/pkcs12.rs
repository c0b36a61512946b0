//! Writes a certificate and its key as PKCS #12 (RFC 7292), the only form in which browsers and system key stores import a key.
//!
//! Layout and algorithms are those of `openssl pkcs12 -export` in OpenSSL 3, which importers are tested against. The crates for this
//! format also read it, and bring a second crypto library for that. Nothing here reads.

use std::num::NonZeroU32;

use aws_lc_rs::cipher::{AES_256, PaddedBlockEncryptingKey, UnboundCipherKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::{digest, hmac, pbkdf2};
use rand::distr::{Alphanumeric, SampleString};
use yasna::models::ObjectIdentifier;
use yasna::{DERWriter, Tag, construct_der};

const DATA: &[u64] = &[1, 2, 840, 113_549, 1, 7, 1];
const ENCRYPTED_DATA: &[u64] = &[1, 2, 840, 113_549, 1, 7, 6];
const SHROUDED_KEY_BAG: &[u64] = &[1, 2, 840, 113_549, 1, 12, 10, 1, 2];
const CERT_BAG: &[u64] = &[1, 2, 840, 113_549, 1, 12, 10, 1, 3];
const FRIENDLY_NAME: &[u64] = &[1, 2, 840, 113_549, 1, 9, 20];
const LOCAL_KEY_ID: &[u64] = &[1, 2, 840, 113_549, 1, 9, 21];
const X509_CERTIFICATE: &[u64] = &[1, 2, 840, 113_549, 1, 9, 22, 1];
const PBKDF2: &[u64] = &[1, 2, 840, 113_549, 1, 5, 12];
const PBES2: &[u64] = &[1, 2, 840, 113_549, 1, 5, 13];
const HMAC_WITH_SHA256: &[u64] = &[1, 2, 840, 113_549, 2, 9];
const AES_256_CBC: &[u64] = &[2, 16, 840, 1, 101, 3, 4, 1, 42];
const SHA256: &[u64] = &[2, 16, 840, 1, 101, 3, 4, 2, 1];

/// OpenSSL's number. More would only help a password that can be guessed.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(2048).unwrap();
/// 142 bits, and short enough for the import dialog of Windows.
const PASSWORD_CHARS: usize = 24;

/// A PKCS #12 file.
pub(super) struct Bundle {
    pub(super) der: Vec<u8>,
    /// Random. It cannot be left out, because macOS and iOS do not import a file without one.
    pub(super) password: String,
}

/// Bundles an X.509 certificate and its PKCS #8 key, both in DER. Key stores list them under `name`.
pub(super) fn bundle(name: &str, certificate: &[u8], key: &[u8]) -> Result<Bundle, Unspecified> {
    let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_CHARS);
    let id = digest::digest(&digest::SHA256, certificate);

    let certificates = safe_contents(CERT_BAG, name, id.as_ref(), |out| {
        typed(out, X509_CERTIFICATE, |out| out.write_bytes(certificate));
    });
    let certificates = Encrypted::new(&certificates, &password)?;
    let key = Encrypted::new(key, &password)?;
    let keys = safe_contents(SHROUDED_KEY_BAG, name, id.as_ref(), |out| key.write_as_key(out));
    let safe = construct_der(|out| {
        out.write_sequence(|out| {
            typed(out.next(), ENCRYPTED_DATA, |out| certificates.write_as_data(out));
            typed(out.next(), DATA, |out| out.write_bytes(&keys));
        });
    });
    let der = construct_der(|out| {
        out.write_sequence(|out| {
            out.next().write_u8(3);
            typed(out.next(), DATA, |out| out.write_bytes(&safe));
            mac_data(out.next(), &safe, &password);
        });
    });
    Ok(Bundle { der, password })
}

/// `SafeContents` with one bag. Importers pair a key with its certificate by `id`.
fn safe_contents(kind: &[u64], name: &str, id: &[u8], value: impl FnOnce(DERWriter<'_>)) -> Vec<u8> {
    // A BMPString has no characters beyond 16 bits.
    let name = name.replace(|c: char| c.len_utf16() > 1, "\u{fffd}");
    construct_der(|out| {
        out.write_sequence(|out| {
            out.next().write_sequence(|out| {
                oid(out.next(), kind);
                out.next().write_tagged(Tag::context(0), value);
                out.next().write_set_of(|out| {
                    attribute(out.next(), FRIENDLY_NAME, |out| out.write_bmp_string(&name));
                    attribute(out.next(), LOCAL_KEY_ID, |out| out.write_bytes(id));
                });
            });
        });
    })
}

/// Bytes that are encrypted with PBES2 (RFC 8018).
struct Encrypted {
    salt: [u8; 16],
    iv: Vec<u8>,
    bytes: Vec<u8>,
}

impl Encrypted {
    fn new(plain: &[u8], password: &str) -> Result<Encrypted, Unspecified> {
        let salt: [u8; 16] = rand::random();
        let mut key = [0; 32];
        let password = password.as_bytes();
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, &salt, password, &mut key);
        let key = PaddedBlockEncryptingKey::cbc_pkcs7(UnboundCipherKey::new(&AES_256, &key)?)?;
        let mut bytes = plain.to_vec();
        let context = key.encrypt(&mut bytes)?;
        let iv = <&[u8]>::try_from(&context)?.to_vec();
        Ok(Encrypted { salt, iv, bytes })
    }

    /// As `EncryptedPrivateKeyInfo`.
    fn write_as_key(&self, out: DERWriter<'_>) {
        out.write_sequence(|out| {
            self.write_algorithm(out.next());
            out.next().write_bytes(&self.bytes);
        });
    }

    /// As `EncryptedData`.
    fn write_as_data(&self, out: DERWriter<'_>) {
        out.write_sequence(|out| {
            out.next().write_u8(0);
            out.next().write_sequence(|out| {
                oid(out.next(), DATA);
                self.write_algorithm(out.next());
                out.next()
                    .write_tagged_implicit(Tag::context(0), |out| out.write_bytes(&self.bytes));
            });
        });
    }

    fn write_algorithm(&self, out: DERWriter<'_>) {
        let derivation = |out: DERWriter<'_>| {
            out.write_sequence(|out| {
                out.next().write_bytes(&self.salt);
                out.next().write_u32(ITERATIONS.get());
                algorithm(out.next(), HMAC_WITH_SHA256, |out| out.write_null());
            });
        };
        algorithm(out, PBES2, |out| {
            out.write_sequence(|out| {
                algorithm(out.next(), PBKDF2, derivation);
                algorithm(out.next(), AES_256_CBC, |out| out.write_bytes(&self.iv));
            });
        });
    }
}

/// `MacData`, by which importers recognize a wrong password.
fn mac_data(out: DERWriter<'_>, safe: &[u8], password: &str) {
    let salt: [u8; 16] = rand::random();
    let key = hmac::Key::new(hmac::HMAC_SHA256, mac_key(password, &salt).as_ref());
    out.write_sequence(|out| {
        out.next().write_sequence(|out| {
            algorithm(out.next(), SHA256, |out| out.write_null());
            out.next().write_bytes(hmac::sign(&key, safe).as_ref());
        });
        out.next().write_bytes(&salt);
        out.next().write_u32(ITERATIONS.get());
    });
}

/// The derivation of RFC 7292, appendix B.2. The key is as long as a hash, so it takes one round.
fn mac_key(password: &str, salt: &[u8]) -> digest::Digest {
    const BLOCK_BYTES: usize = 64;
    const PURPOSE_MAC: u8 = 3;
    let terminated = password.encode_utf16().chain([0]);
    let password: Vec<u8> = terminated.flat_map(u16::to_be_bytes).collect();
    let mut input = vec![PURPOSE_MAC; BLOCK_BYTES];
    for part in [salt, &password] {
        input.extend(part.iter().cycle().take(part.len().next_multiple_of(BLOCK_BYTES)));
    }
    let hash = |bytes: &[u8]| digest::digest(&digest::SHA256, bytes);
    (1..ITERATIONS.get()).fold(hash(&input), |key, _| hash(key.as_ref()))
}

/// A value that follows its type, as in `ContentInfo` and `CertBag`.
fn typed(out: DERWriter<'_>, kind: &[u64], value: impl FnOnce(DERWriter<'_>)) {
    algorithm(out, kind, |out| out.write_tagged(Tag::context(0), value));
}

fn attribute(out: DERWriter<'_>, kind: &[u64], value: impl FnOnce(DERWriter<'_>)) {
    algorithm(out, kind, |out| out.write_set_of(|out| value(out.next())));
}

/// `AlgorithmIdentifier`.
fn algorithm(out: DERWriter<'_>, kind: &[u64], parameters: impl FnOnce(DERWriter<'_>)) {
    out.write_sequence(|out| {
        oid(out.next(), kind);
        parameters(out.next());
    });
}

fn oid(out: DERWriter<'_>, arcs: &[u64]) {
    out.write_oid(&ObjectIdentifier::from_slice(arcs));
}
