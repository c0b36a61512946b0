//! Parses `--auth-token`, in etcd's format: `simple`, or `jwt,pub-key=…,priv-key=…,sign-method=…,ttl=…`.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use super::{
    Tokens,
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
    /// Whether a request without a token belongs to the user named by the common name of the client's certificate.
    pub client_certificates: bool,
    /// Hashes passwords with bcrypt at this cost, as etcd does, instead of Argon2id.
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

/// An error in `--auth-token`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenOptionsError {
    /// Neither `simple` nor `jwt`.
    #[error("{0:?} is neither simple nor jwt,sign-method=…")]
    Kind(String),
    /// An option without a value, or one that jwt does not have.
    #[error("invalid option {0:?}: use sign-method=…, pub-key=…, priv-key=… or ttl=…")]
    Option(String),
    /// The option `sign-method` is missing. It has no default.
    #[error("jwt needs sign-method=…, as in jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE")]
    NoMethod,
    /// `ttl` is not a duration, or zero.
    #[error("ttl={0:?} is not a duration such as 5m")]
    Ttl(String),
}

impl TokenKind {
    /// Parses the flag.
    ///
    /// # Errors
    /// See `TokenOptionsError`.
    pub(crate) fn parse(flag: &str) -> Result<TokenKind, TokenOptionsError> {
        let mut words = flag.split(',');
        match words.next() {
            Some("simple") if flag == "simple" => return Ok(TokenKind::Simple),
            Some("jwt") => {}
            _ => return Err(TokenOptionsError::Kind(flag.to_owned())),
        }
        let mut options = BTreeMap::new();
        for word in words {
            let pair = word.split_once('=');
            let known = |name: &str| ["sign-method", "pub-key", "priv-key", "ttl"].contains(&name);
            match pair {
                Some((name, value)) if known(name) => options.insert(name, value),
                _ => return Err(TokenOptionsError::Option(word.to_owned())),
            };
        }
        let ttl = match options.get("ttl") {
            None => JWT_TTL,
            Some(text) => kv_process::duration::parse(text)
                .filter(|ttl| !ttl.is_zero())
                .ok_or_else(|| TokenOptionsError::Ttl((*text).to_owned()))?,
        };
        Ok(TokenKind::Jwt {
            sign_method: (*options.get("sign-method").ok_or(TokenOptionsError::NoMethod)?).to_owned(),
            pub_key: options.get("pub-key").map(PathBuf::from),
            priv_key: options.get("priv-key").map(PathBuf::from),
            ttl,
        })
    }
}

impl AuthOptions {
    /// Reads the key files.
    ///
    /// # Errors
    /// See `JwtError`.
    pub(crate) fn open(&self) -> Result<Tokens, JwtError> {
        match &self.kind {
            TokenKind::Simple => Ok(Tokens::Simple {
                ttl: self.simple_ttl,
                uses: Arc::default(),
            }),
            TokenKind::Jwt {
                sign_method,
                pub_key,
                priv_key,
                ttl,
            } => {
                let jwt = Jwt::open(sign_method, pub_key.as_deref(), priv_key.as_deref(), *ttl)?;
                Ok(Tokens::Jwt(Box::new(jwt)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_etcds_flag() {
        assert_eq!(TokenKind::parse("simple"), Ok(TokenKind::Simple));
        let jwt = TokenKind::parse("jwt,pub-key=a.pub,priv-key=a.pem,sign-method=RS256,ttl=10m");
        let expected = TokenKind::Jwt {
            sign_method: "RS256".into(),
            pub_key: Some("a.pub".into()),
            priv_key: Some("a.pem".into()),
            ttl: Duration::from_secs(600),
        };
        assert_eq!(jwt, Ok(expected));
        for (flag, expected) in [
            ("", "neither simple nor jwt"),
            ("simple,ttl=5m", "neither simple nor jwt"),
            ("jwt", "needs sign-method"),
            ("jwt,sign-method=RS256,ttl=soon", "is not a duration"),
            ("jwt,sign-method=RS256,key=a", "invalid option \"key=a\""),
        ] {
            let error = TokenKind::parse(flag).unwrap_err().to_string();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
