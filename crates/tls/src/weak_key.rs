//! Recognizes RSA keys that are too short, for clearer errors. The crypto library reports them with
//! the same errors as a damaged key or a forged signature.

use rustls::pki_types::PrivateKeyDer;
use x509_parser::{public_key::PublicKey, x509::SubjectPublicKeyInfo};

use crate::der;

/// The shortest RSA key that aws-lc-rs accepts.
const RSA_BITS_MIN: usize = 2048;
/// Positions of fields in the DER sequences of private keys.
const PKCS8_PRIVATE_KEY_FIELD: usize = 2;
const PKCS1_MODULUS_FIELD: usize = 1;

/// Describes a public key if it is weak.
pub(crate) fn public_key_weakness(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    match key.parsed().ok()? {
        PublicKey::RSA(key) => modulus_weakness(key.modulus),
        _ => None,
    }
}

/// Describes a private key if it is weak.
pub(crate) fn private_key_weakness(key: &PrivateKeyDer<'_>) -> Option<String> {
    let pkcs1 = match key {
        PrivateKeyDer::Pkcs8(key) => {
            der::parse_sequence(key.secret_pkcs8_der())?
                .get(PKCS8_PRIVATE_KEY_FIELD)?
                .contents
        }
        other => other.secret_der(),
    };

    // Only an RSA key has an integer, its modulus, in this field.
    let modulus = *der::parse_sequence(pkcs1)?.get(PKCS1_MODULUS_FIELD)?;
    if modulus.tag != der::INTEGER {
        return None;
    }
    modulus_weakness(modulus.contents)
}

/// Describes the RSA key with this modulus if it is weak.
pub(crate) fn modulus_weakness(modulus: &[u8]) -> Option<String> {
    let first_nonzero = modulus.iter().position(|byte| *byte != 0)?;
    let bits =
        8 * (modulus.len() - first_nonzero) - modulus[first_nonzero].leading_zeros() as usize;
    (bits < RSA_BITS_MIN)
        .then(|| format!("a weak RSA key of {bits} bits: use at least {RSA_BITS_MIN}"))
}
