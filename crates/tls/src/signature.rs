//! Verifies the signature of a certificate or a revocation list outside of a handshake.
//!
//! The algorithms are those of handshakes, so that every CA whose certificates are accepted can
//! also revoke them. x509-parser lacks some of those, such as ECDSA with P-521 or SHA-512.

use rustls::pki_types::SignatureVerificationAlgorithm;

use crate::crypto;
use crate::der::{self, Element};

/// Whether the owner of `public_key`, a `SubjectPublicKeyInfo`, has signed a certificate or a
/// revocation list. Both arguments are in DER.
#[must_use]
pub fn is_signed_by(signed: &[u8], public_key: &[u8]) -> bool {
    has_handshake_signature(signed, public_key) || has_legacy_signature(signed, public_key)
}

/// Whether handshakes support the signature algorithm of a certificate or a revocation list.
pub(crate) fn has_supported_algorithm(signed: &[u8]) -> bool {
    match der::parse_sequence(signed).as_deref() {
        Some([_, algorithm, _]) => algorithms_with_id(algorithm.contents).next().is_some(),
        _ => false,
    }
}

fn has_handshake_signature(signed: &[u8], public_key: &[u8]) -> bool {
    let fields = der::parse_sequence(signed);
    let key_fields = der::parse_sequence(public_key);
    let (Some([message, algorithm, signature]), Some([key_type, key])) =
        (fields.as_deref(), key_fields.as_deref())
    else {
        return false;
    };
    let (Some(signature), Some(key)) = (whole_bytes(signature), whole_bytes(key)) else {
        return false;
    };

    algorithms_with_id(algorithm.contents)
        .filter(|candidate| candidate.public_key_alg_id().as_ref() == key_type.contents)
        .any(|candidate| {
            candidate
                .verify_signature(key, message.encoded, signature)
                .is_ok()
        })
}

/// Lists may also use the algorithms that only x509-parser has, such as RSA with SHA-1.
#[cfg(any(feature = "aws-lc", feature = "ring"))]
fn has_legacy_signature(list: &[u8], public_key: &[u8]) -> bool {
    use x509_parser::prelude::{CertificateRevocationList, FromDer, SubjectPublicKeyInfo};

    match (
        CertificateRevocationList::from_der(list),
        SubjectPublicKeyInfo::from_der(public_key),
    ) {
        (Ok((_, list)), Ok((_, key))) => list.verify_signature(&key).is_ok(),
        _ => false,
    }
}

#[cfg(not(any(feature = "aws-lc", feature = "ring")))]
fn has_legacy_signature(_list: &[u8], _public_key: &[u8]) -> bool {
    false
}

/// One identifier can stand for several algorithms, because ECDSA's does not name the curve.
fn algorithms_with_id(
    id: &[u8],
) -> impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm> {
    let all = crypto::provider().map(|provider| provider.signature_verification_algorithms.all);
    all.unwrap_or_default()
        .iter()
        .copied()
        .filter(move |algorithm| algorithm.signature_alg_id().as_ref() == id)
}

/// The contents of a BIT STRING, whose first byte counts the unused bits.
fn whole_bytes<'a>(element: &Element<'a>) -> Option<&'a [u8]> {
    let bytes = element.contents.strip_prefix(&[0])?;
    (element.tag == der::BIT_STRING).then_some(bytes)
}
