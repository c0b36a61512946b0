//! Parses `--auth-token`, in etcd's format: `simple`, or
//! `jwt,pub-key=…,priv-key=…,sign-method=…,ttl=…`.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use super::{
    TokenProvider,
    jwt::{Jwt, JwtError},
};

/// Default lifetime of a JWT, as in etcd.
const JWT_TTL: Duration = Duration::from_secs(300);

/// The kind of tokens that a node issues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKind {
    /// Tokens that only this cluster accepts.
    Simple,
    /// JSON Web Tokens.
    Jwt {
        /// The name of the algorithm, such as `RS256`.
        sign_method: String,
        /// PEM file with the public key.
        pub_key: Option<PathBuf>,
        /// PEM file with the private key. For the HS methods, a file with the secret itself.
        priv_key: Option<PathBuf>,
        /// Lifetime of a token.
        ttl: Duration,
    },
}

/// How a node authenticates clients. Must be the same on all nodes of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthOptions {
    /// The kind of tokens.
    pub kind: TokenKind,
    /// Lifetime of a simple token.
    pub simple_ttl: Duration,
    /// Whether a request without a token belongs to the user named by the common name of the
    /// client's certificate.
    pub client_certificates: bool,
    /// Hashes passwords with bcrypt at this cost, as etcd does, instead of Argon2id. `None`
    /// follows root's password.
    pub bcrypt_cost: Option<u32>,
}

impl Default for AuthOptions {
    fn default() -> Self {
        AuthOptions {
            kind: TokenKind::Simple,
            simple_ttl: Duration::from_secs(300),
            client_certificates: false,
            bcrypt_cost: None,
        }
    }
}

/// An error in `--auth-token`. No message repeats a value, because people mistake the flag for a
/// token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenOptionsError {
    /// Neither `simple` nor `jwt`.
    #[error("it is neither simple nor jwt,sign-method=…")]
    UnknownKind,
    /// The field is the position of the option, counted from 1.
    #[error("option {0} is not NAME=VALUE: use sign-method=…, pub-key=…, priv-key=… or ttl=…")]
    OptionWithoutValue(usize),
    /// The option `sign-method` is missing. It has no default.
    #[error("jwt needs sign-method=…, as in jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE")]
    NoMethod,
    /// `ttl` is not a duration.
    #[error("ttl is not a duration such as 5m")]
    InvalidTtl,
}

impl TokenKind {
    /// Parses the flag.
    ///
    /// # Errors
    /// See `TokenOptionsError`.
    pub(crate) fn parse(flag: &str) -> Result<TokenKind, TokenOptionsError> {
        let mut words = flag.split(',');
        let kind = words.next().unwrap_or_default().trim().to_ascii_lowercase();
        let known_options: &[&str] = match kind.as_str() {
            "simple" => &[],
            "jwt" => &["sign-method", "pub-key", "priv-key", "ttl"],
            _ => return Err(TokenOptionsError::UnknownKind),
        };

        let mut options = BTreeMap::new();
        for (number, word) in (1..).zip(words).filter(|(_, word)| !word.trim().is_empty()) {
            let (name, value) = word
                .split_once('=')
                .ok_or(TokenOptionsError::OptionWithoutValue(number))?;
            match known_options
                .iter()
                .find(|option| option.eq_ignore_ascii_case(name.trim()))
            {
                Some(name) => drop(options.insert(*name, value)),
                // Only warn, because etcd also starts with unknown options.
                None => tracing::warn!(
                    known = ?known_options,
                    "--auth-token: option {number} is unknown, and has no effect"
                ),
            }
        }

        if kind == "simple" {
            return Ok(TokenKind::Simple);
        }

        let ttl = match options.get("ttl") {
            Some(text) => Some(
                kv_process::duration::parse(text.trim()).ok_or(TokenOptionsError::InvalidTtl)?,
            ),
            None => None,
        };
        let path = |name| {
            options
                .get(name)
                .filter(|path| !path.is_empty())
                .map(PathBuf::from)
        };
        Ok(TokenKind::Jwt {
            sign_method: options
                .get("sign-method")
                .ok_or(TokenOptionsError::NoMethod)?
                .trim()
                .to_owned(),
            pub_key: path("pub-key"),
            priv_key: path("priv-key"),
            // As in etcd, zero stands for the default.
            ttl: ttl.filter(|ttl| !ttl.is_zero()).unwrap_or(JWT_TTL),
        })
    }
}

impl AuthOptions {
    /// Reads the key files.
    ///
    /// # Errors
    /// See `JwtError`.
    pub(crate) fn load_token_provider(&self) -> Result<TokenProvider, JwtError> {
        match &self.kind {
            TokenKind::Simple => Ok(TokenProvider::Simple {
                ttl: self.simple_ttl,
            }),
            TokenKind::Jwt {
                sign_method,
                pub_key,
                priv_key,
                ttl,
            } => {
                let jwt = Jwt::open(sign_method, pub_key.as_deref(), priv_key.as_deref(), *ttl)?;
                Ok(TokenProvider::Jwt(Box::new(jwt)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_token_flag_is_parsed_as_in_etcd() {
        assert_eq!(TokenKind::parse("simple"), Ok(TokenKind::Simple));
        let jwt = TokenKind::parse("jwt,pub-key=a.pub,priv-key=a.pem,sign-method=RS256,ttl=10m");
        let expected = TokenKind::Jwt {
            sign_method: "RS256".into(),
            pub_key: Some("a.pub".into()),
            priv_key: Some("a.pem".into()),
            ttl: Duration::from_secs(600),
        };
        assert_eq!(jwt, Ok(expected));

        for (flag, normalized) in [
            (
                "JWT, Sign-Method = HS256 , ttl=1m,\r",
                "jwt,sign-method=HS256,ttl=1m",
            ),
            (
                "jwt,sign-method=HS256,pub-key=,key=a,ttl=0s",
                "jwt,sign-method=HS256",
            ),
            ("simple,ttl=5m", "simple"),
        ] {
            assert_eq!(
                TokenKind::parse(flag).unwrap(),
                TokenKind::parse(normalized).unwrap()
            );
        }

        for (flag, expected) in [
            ("", "neither simple nor jwt"),
            ("jwt", "needs sign-method"),
            ("jwt,sign-method=RS256,ttl=soon", "is not a duration"),
            ("jwt,sign-method=RS256,a.pem", "option 2 is not NAME=VALUE"),
        ] {
            let error = TokenKind::parse(flag).unwrap_err().to_string();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
