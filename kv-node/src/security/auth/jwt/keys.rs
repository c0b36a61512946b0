//! Reads the keys of JSON Web Tokens, and converts them to the formats that jsonwebtoken takes.

use std::{io, path::Path};

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use kv_tls::pem::{self, PrivateKeyDer, PublicKey};

/// The secret of an HS method, as the keys that sign and verify. As in etcd, every byte of the file
/// belongs to it, also a newline: other programs verify tokens with the same file.
pub(super) fn read_secret(path: &Path) -> io::Result<(EncodingKey, DecodingKey)> {
    let secret = kv_input::read(path, pem::FILE_BYTES_MAX)?;
    if secret.is_empty() {
        return Err(io::Error::other("it is empty, so anyone could sign tokens"));
    }

    let signing_key = EncodingKey::from_secret(&secret).map_err(io::Error::other)?;
    let verifying_key = DecodingKey::from_secret(&secret).map_err(io::Error::other)?;
    Ok((signing_key, verifying_key))
}

/// The key that signs tokens.
pub(super) fn read_private_key(algorithm: Algorithm, path: &Path) -> io::Result<EncodingKey> {
    let key = pem::private_key(path)?;
    let pkcs8 = encode_pem("PRIVATE KEY", key.secret_der());
    // `openssl ecparam -genkey` writes SEC 1, which jsonwebtoken does not read.
    let parse_ec_key = |curve| {
        let pair = EcdsaKeyPair::from_private_key_der(curve, key.secret_der()).ok()?;
        Some(EncodingKey::from_ec_der(pair.to_pkcs8v1().ok()?.as_ref()))
    };

    let key = match (algorithm, &key) {
        (Algorithm::ES256, _) => parse_ec_key(&ECDSA_P256_SHA256_FIXED_SIGNING),
        (Algorithm::ES384, _) => parse_ec_key(&ECDSA_P384_SHA384_FIXED_SIGNING),
        (Algorithm::EdDSA, _) => EncodingKey::from_ed_pem(&pkcs8).ok(),
        (_, PrivateKeyDer::Pkcs1(key)) => Some(EncodingKey::from_rsa_der(key.secret_pkcs1_der())),
        _ => EncodingKey::from_rsa_pem(&pkcs8).ok(),
    };
    key.ok_or_else(|| wrong_key_type(algorithm))
}

/// The key that verifies tokens.
pub(super) fn read_public_key(algorithm: Algorithm, path: &Path) -> io::Result<DecodingKey> {
    let text = match pem::public_key(path)? {
        // An X.509 `SubjectPublicKeyInfo`, which can hold any kind of key.
        PublicKey::Info(der) => encode_pem("PUBLIC KEY", &der),
        PublicKey::Rsa(der) => encode_pem("RSA PUBLIC KEY", &der),
    };

    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(&text),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(&text),
        _ => DecodingKey::from_rsa_pem(&text),
    };
    key.map_err(|_| wrong_key_type(algorithm))
}

/// Wraps a key in PEM, because jsonwebtoken checks the kind of a key only in that format.
fn encode_pem(label: &str, der: &[u8]) -> Vec<u8> {
    let base64 = BASE64_STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n").into_bytes()
}

fn wrong_key_type(algorithm: Algorithm) -> io::Error {
    io::Error::other(format!(
        "no key for {algorithm:?}: it is of another kind, or on another curve"
    ))
}
