//! JSON Web Tokens with etcd's claims: `username`, `revision` and `exp`.
//!
//! Tokens from other issuers may also have `nbf`, and fractions in their times. As in etcd, their
//! audience is ignored, because a node has no name to compare it with.
//!
//! A `Bearer` is the user that a token was issued to. `NoSigningKey` is the error of a node that
//! has no key to sign with.

mod keys;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    time::Duration,
};

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, jwk::Jwk};
use kv_tls::pem;
use serde::{Deserialize, Serialize};

use super::{Bearer, NoSigningKey};

/// Why the JWT options in `--auth-token` cannot be used. No message repeats a value that may be a
/// secret.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    /// The signing method is not supported.
    #[error(
        "sign-method is not supported: use one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA"
    )]
    UnsupportedMethod,
    /// The signing method needs a key that is not given.
    #[error("sign-method={method:?} needs {option}=FILE")]
    MissingKey {
        /// The method.
        method: Algorithm,
        /// The missing option.
        option: &'static str,
    },
    /// A file does not contain a key for the method.
    #[error("{option}={path:?}: {error}")]
    UnusableKey {
        /// The option.
        option: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The secret of an HS method cannot be read. The path is left out, because it may be the
    /// secret itself.
    #[error("priv-key must be the path of a file with the secret: {0}")]
    UnreadableSecret(io::Error),
    /// The public key does not belong to the private key.
    #[error("pub-key does not match priv-key")]
    KeyMismatch,
}

/// Issues and verifies JSON Web Tokens.
#[derive(Clone)]
pub(crate) struct Jwt {
    algorithm: Algorithm,
    signing_key: Option<EncodingKey>,
    verifying_key: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({:?})", self.algorithm)
    }
}

#[derive(Serialize)]
struct IssuedClaims {
    username: String,
    revision: u64,
    /// Seconds since 1970.
    exp: u64,
}

/// Times are in seconds since 1970.
#[derive(Deserialize)]
struct PresentedClaims {
    username: String,
    revision: u64,
    exp: f64,
    nbf: Option<f64>,
}

impl Jwt {
    /// Reads the keys. Without a private key, tokens can only be verified.
    ///
    /// # Errors
    /// See [`JwtError`].
    pub(crate) fn open(
        method: &str,
        pub_key: Option<&Path>,
        priv_key: Option<&Path>,
        ttl: Duration,
    ) -> Result<Jwt, JwtError> {
        let algorithm = match method.to_ascii_uppercase().as_str() {
            // This is the only name that jsonwebtoken does not spell in upper case.
            "EDDSA" => Algorithm::EdDSA,
            other => other.parse().map_err(|_| JwtError::UnsupportedMethod)?,
        };

        let missing_key = |option| JwtError::MissingKey {
            method: algorithm,
            option,
        };
        let key_error = |option, path, error| JwtError::UnusableKey {
            option,
            // Hides a key that was given in place of its path.
            path: pem::shown(path).to_owned(),
            error,
        };

        let (signing_key, verifying_key) =
            if let Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 = algorithm {
                let path = priv_key.ok_or(missing_key("priv-key"))?;
                let (signing_key, verifying_key) =
                    keys::read_secret(path).map_err(JwtError::UnreadableSecret)?;
                (Some(signing_key), verifying_key)
            } else {
                let signing_key = priv_key
                    .map(|path| {
                        keys::read_private_key(algorithm, path)
                            .map_err(|error| key_error("priv-key", path, error))
                    })
                    .transpose()?;
                let verifying_key = match pub_key {
                    Some(path) => keys::read_public_key(algorithm, path)
                        .map_err(|error| key_error("pub-key", path, error))?,
                    None => signing_key
                        .as_ref()
                        .and_then(|key| derive_public_key(algorithm, key).ok())
                        .ok_or(missing_key("pub-key"))?,
                };
                (signing_key, verifying_key)
            };

        let mut validation = Validation::new(algorithm);
        // `verify` checks the times itself, because it uses the node's clock.
        validation.validate_exp = false;
        validation.validate_nbf = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let jwt = Jwt {
            algorithm,
            signing_key,
            verifying_key,
            validation,
            ttl,
        };
        jwt.check_key_pair()?;
        Ok(jwt)
    }

    /// Checks that the keys belong together, so that a mistake is reported at startup and not at
    /// the first login.
    fn check_key_pair(&self) -> Result<(), JwtError> {
        let probe = Bearer {
            name: "probe".into(),
            revision: 1,
        };
        let now = Duration::ZERO;
        match self.issue(&probe, now) {
            Err(NoSigningKey) if self.signing_key.is_none() => Ok(()),
            Ok(token) if self.verify(token.as_bytes(), now) == Some(probe) => Ok(()),
            _ => Err(JwtError::KeyMismatch),
        }
    }

    pub(super) fn issue(&self, bearer: &Bearer, now: Duration) -> Result<String, NoSigningKey> {
        let claims = IssuedClaims {
            username: bearer.name.clone(),
            revision: bearer.revision,
            exp: (now + self.ttl).as_secs(),
        };
        let key = self.signing_key.as_ref().ok_or(NoSigningKey)?;
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, key).map_err(|_| NoSigningKey)
    }

    pub(super) fn can_sign(&self) -> bool {
        self.signing_key.is_some()
    }

    pub(super) fn verify(&self, token: &[u8], now: Duration) -> Option<Bearer> {
        let decoded =
            jsonwebtoken::decode::<PresentedClaims>(token, &self.verifying_key, &self.validation)
                .ok()?;
        let claims = decoded.claims;

        let now_s = now.as_secs_f64();
        let has_begun = claims.nbf.is_none_or(|start_s| start_s <= now_s);
        (has_begun && now_s < claims.exp).then_some(Bearer {
            name: claims.username,
            revision: claims.revision,
        })
    }
}

/// The public key that belongs to a private key.
fn derive_public_key(
    algorithm: Algorithm,
    key: &EncodingKey,
) -> jsonwebtoken::errors::Result<DecodingKey> {
    DecodingKey::from_jwk(&Jwk::from_encoding_key(key, algorithm)?)
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SignatureAlgorithm};

    use super::*;

    const TTL: Duration = Duration::from_secs(60);

    fn unix_time(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    /// Writes a key pair to two files: private, public.
    fn write_key_pair(
        dir: &Path,
        name: &str,
        algorithm: &'static SignatureAlgorithm,
    ) -> [PathBuf; 2] {
        let pair = KeyPair::generate_for(algorithm).unwrap();
        let paths = [
            dir.join(format!("{name}.pem")),
            dir.join(format!("{name}.pub")),
        ];
        std::fs::write(&paths[0], pair.serialize_pem()).unwrap();
        std::fs::write(&paths[1], pair.public_key_pem()).unwrap();
        paths
    }

    #[test]
    fn each_key_type_issues_and_verifies_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let [ec, ec_pub] = write_key_pair(dir.path(), "ec", &PKCS_ECDSA_P256_SHA256);
        let [ed, ed_pub] = write_key_pair(dir.path(), "ed", &PKCS_ED25519);
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "not to be told").unwrap();
        let bearer = Bearer {
            name: "alice".into(),
            revision: 7,
        };

        for (method, public, private) in [
            ("HS256", None, &secret),
            ("ES256", Some(&ec_pub), &ec),
            // The private key contains the public one.
            ("ES256", None, &ec),
            ("eddsa", Some(&ed_pub), &ed),
        ] {
            let open =
                |private| Jwt::open(method, public.map(|path| &**path), private, TTL).unwrap();
            let jwt = open(Some(&**private));
            let token = jwt.issue(&bearer, unix_time(100)).unwrap();
            let verify = |token: &str, now| jwt.verify(token.as_bytes(), unix_time(now));
            assert_eq!(verify(&token, 159), Some(bearer.clone()), "{method}");
            assert_eq!(verify(&token, 160), None, "{method}");

            let (signed, signature) = token.rsplit_once('.').unwrap();
            let tampered = format!("{signed}.{}", signature.chars().rev().collect::<String>());
            assert_eq!(verify(&tampered, 100), None, "{method}");

            if public.is_some() {
                let verify_only = open(None);
                assert_eq!(
                    verify_only.verify(token.as_bytes(), unix_time(100)),
                    Some(bearer.clone())
                );
                assert_eq!(
                    verify_only.issue(&bearer, unix_time(100)),
                    Err(NoSigningKey)
                );
            }
        }
    }

    #[test]
    fn a_token_from_another_issuer_is_valid_from_nbf_until_exp() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, "not to be told").unwrap();
        let jwt = Jwt::open("HS256", None, Some(secret.path()), TTL).unwrap();
        let key = jwt.signing_key.as_ref().unwrap();
        let now = Duration::from_millis(100_500);

        for (claims, is_valid) in [
            (r#""exp": 101, "iss": "issuer", "sub": "root""#, true),
            (r#""exp": 100"#, false),
            (r#""exp": 100.75"#, true),
            (r#""exp": 100.5"#, false),
            (r#""nbf": 100"#, false),
            (r#""exp": 200, "nbf": 100"#, true),
            (r#""exp": 200, "nbf": 100.5"#, true),
            (r#""exp": 200, "nbf": 100.75"#, false),
            (r#""exp": 200, "nbf": 101"#, false),
            (r#""exp": 200, "nbf": "tomorrow""#, false),
            (r#""exp": 200, "aud": "etcd""#, true),
            (r#""exp": 200, "aud": ["a", "b"]"#, true),
        ] {
            let json = format!(r#"{{"username": "root", "revision": 1, {claims}}}"#);
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            let token = jsonwebtoken::encode(&Header::default(), &json, key).unwrap();

            let bearer = jwt.verify(token.as_bytes(), now);
            assert_eq!(bearer.is_some(), is_valid, "{claims}");
        }
    }

    /// An attacker controls the header of a token. Neither `none` nor an HMAC keyed with the public
    /// key must be accepted.
    #[test]
    fn a_token_cannot_choose_its_algorithm() {
        let dir = tempfile::tempdir().unwrap();
        let [private, public] = write_key_pair(dir.path(), "ec", &PKCS_ECDSA_P256_SHA256);
        let jwt = Jwt::open("ES256", Some(&public), Some(&private), TTL).unwrap();
        let forger = Jwt::open("HS256", None, Some(&public), TTL).unwrap();
        let root = Bearer {
            name: "root".into(),
            revision: 1,
        };

        let forged = forger.issue(&root, unix_time(100)).unwrap();
        assert_eq!(jwt.verify(forged.as_bytes(), unix_time(100)), None);

        // The algorithm is `none`, and the claims are those of an unexpired token for root.
        let unsigned = "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6MSwiZXhwIjo5OTk5OTk5OTk5fQ.";
        assert_eq!(jwt.verify(unsigned.as_bytes(), unix_time(100)), None);
    }

    #[test]
    fn invalid_options_are_reported_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let [ec, ec_pub] = write_key_pair(dir.path(), "ec", &PKCS_ECDSA_P256_SHA256);
        let [_, other_pub] = write_key_pair(dir.path(), "other", &PKCS_ECDSA_P256_SHA256);
        let missing = dir.path().join("missing");

        for (method, public, private, expected) in [
            (
                "RS1",
                Some(&ec_pub),
                Some(&ec),
                "sign-method is not supported",
            ),
            ("ES256", None, None, "needs pub-key=FILE"),
            ("HS256", None, None, "needs priv-key=FILE"),
            (
                "ES256",
                Some(&missing),
                Some(&ec),
                "missing\": No such file",
            ),
            ("RS256", Some(&ec_pub), Some(&ec), "no key for RS256"),
            ("ES384", None, Some(&ec), "no key for ES384"),
            ("ES256", Some(&ec), Some(&ec), "it contains a private key"),
            (
                "HS256",
                None,
                Some(&missing),
                "a file with the secret: No such file",
            ),
            ("HS256", None, Some(&"/dev/null".into()), "it is empty"),
            ("HS256", None, Some(&"/dev/zero".into()), "limit of 16 MiB"),
            ("ES256", Some(&other_pub), Some(&ec), "does not match"),
        ] {
            let opened = Jwt::open(method, public.map(|p| &**p), private.map(|p| &**p), TTL);
            let error = opened.unwrap_err().to_string();
            assert!(error.contains(expected), "{method}: {error}");
        }
    }
}
