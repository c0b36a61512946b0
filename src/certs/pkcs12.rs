//! Writes a certificate and its key as PKCS #12 (RFC 7292), the only form in which browsers and
//! system key stores import a key.

use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rand::distr::{Alphanumeric, SampleString};

/// This gives 142 random bits, and is short enough for the import dialog of Windows.
const PASSWORD_CHARS: usize = 24;
/// This is OpenSSL's default. A higher number would only protect a password that can be guessed.
const KEY_DERIVATION_ITERATIONS: u32 = 2048;

/// A PKCS #12 file.
pub(super) struct Bundle {
    pub(super) der: Vec<u8>,
    /// A random password. macOS and iOS do not import a file without one.
    pub(super) password: String,
}

/// Bundles an X.509 certificate and its PKCS #8 key, both in DER. Key stores list them under
/// `name`.
pub(super) fn create_bundle(name: &str, certificate: &[u8], key: &[u8]) -> anyhow::Result<Bundle> {
    // Importers pair a key with its certificate by this ID.
    let id = rand::random::<[u8; 20]>().to_vec();
    let chain = PrivateKeyChain::new(
        id,
        PrivateKey::from_der(key)?,
        [Certificate::from_der(certificate)?],
    );

    // The name is a BMPString, which has no characters beyond 16 bits.
    let name = name.replace(|c: char| c.len_utf16() > 1, "\u{fffd}");
    let mut store = KeyStore::new();
    store.add_entry(&name, KeyStoreEntry::PrivateKeyChain(chain));

    let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_CHARS);
    let writer = store
        .writer(&password)
        .encryption_iterations(KEY_DERIVATION_ITERATIONS);
    let der = writer.mac_iterations(KEY_DERIVATION_ITERATIONS).write()?;
    Ok(Bundle { der, password })
}
