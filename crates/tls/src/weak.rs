//! Recognizes RSA keys that are too short. The crypto library refuses them as it would a damaged
//! key or a forged signature.

use rustls::pki_types::PrivateKeyDer;
use x509_parser::{public_key::PublicKey, x509::SubjectPublicKeyInfo};

use crate::der;

/// The shortest RSA key that aws-lc-rs accepts.
const RSA_BITS_MIN: usize = 2048;

/// Describes a public key if it is weak.
pub(crate) fn public_key(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    match key.parsed().ok()? {
        PublicKey::RSA(key) => modulus(key.modulus),
        _ => None,
    }
}

/// Describes a private key if it is weak.
pub(crate) fn private_key(key: &PrivateKeyDer<'_>) -> Option<String> {
    let pkcs1 = match key {
        PrivateKeyDer::Pkcs8(key) => der::fields(key.secret_pkcs8_der())?.get(2)?.contents,
        other => other.secret_der(),
    };
    // Keys of other kinds have no number in this place.
    let second = *der::fields(pkcs1)?.get(1)?;
    modulus((second.tag == der::INTEGER).then_some(second.contents)?)
}

/// Describes the RSA key with this modulus if it is weak.
pub(crate) fn modulus(number: &[u8]) -> Option<String> {
    let first = number.iter().position(|byte| *byte != 0)?;
    let bits = 8 * (number.len() - first) - number[first].leading_zeros() as usize;
    (bits < RSA_BITS_MIN)
        .then(|| format!("a weak RSA key of {bits} bits: use at least {RSA_BITS_MIN}"))
}
