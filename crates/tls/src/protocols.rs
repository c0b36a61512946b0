//! The TLS versions and cipher suites that a server accepts.

use std::sync::Arc;

use rustls::{
    CipherSuite, ProtocolVersion, SupportedProtocolVersion,
    crypto::CryptoProvider,
    version::{TLS12, TLS13},
};

use crate::crypto;

/// A version of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Which protocols are accepted. By default, everything that rustls supports.
#[derive(Debug, Clone)]
pub struct Protocols {
    /// The oldest version.
    pub min: Version,
    /// The newest version.
    pub max: Version,
    /// The cipher suites for TLS 1.2; `None` for all. As in Go, those of TLS 1.3 cannot be
    /// restricted.
    pub suites: Option<Vec<CipherSuite>>,
}

impl Default for Protocols {
    fn default() -> Protocols {
        Protocols {
            min: Version::Tls12,
            max: Version::Tls13,
            suites: None,
        }
    }
}

impl Protocols {
    /// Whether a handshake is possible with these settings: at least one of the accepted versions
    /// must have an accepted cipher suite.
    #[must_use]
    pub fn are_possible(&self) -> bool {
        let versions = self.versions();
        self.provider().is_ok_and(|provider| {
            let mut suites = provider.cipher_suites.iter();
            suites.any(|suite| versions.contains(&suite.version()))
        })
    }

    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [(Version::Tls12, &TLS12), (Version::Tls13, &TLS13)];
        let accepted = all
            .into_iter()
            .filter(|(version, _)| (self.min..=self.max).contains(version));
        accepted.map(|(_, version)| version).collect()
    }

    /// The default crypto provider, restricted to the accepted cipher suites.
    pub(crate) fn provider(&self) -> Result<Arc<CryptoProvider>, rustls::Error> {
        let mut provider = crypto::provider()?;
        if let Some(suites) = &self.suites {
            provider.cipher_suites.retain(|suite| {
                suite.version().version == ProtocolVersion::TLSv1_3
                    || suites.contains(&suite.suite())
            });
        }
        Ok(provider.into())
    }
}

/// Looks up a cipher suite by its name in Go, which etcd's flags use. Returns the suite and whether
/// rustls supports it, or `None` if the name is unknown.
#[must_use]
pub fn cipher_suite(name: &str) -> Option<(CipherSuite, bool)> {
    // rustls names the suites of TLS 1.3 `TLS13_*` instead of `TLS_*`. Go also accepts the names of
    // the two ChaCha20 suites without their `_SHA256` suffix.
    let spellings = [
        name.to_owned(),
        name.replacen("TLS_", "TLS13_", 1),
        format!("{name}_SHA256"),
    ];
    // rustls cannot look up a suite by name, so try every ID.
    let suite = (0..=u16::MAX).map(CipherSuite::from).find(|suite| {
        suite
            .as_str()
            .is_some_and(|suite_name| spellings.iter().any(|spelling| spelling == suite_name))
    })?;

    let supported =
        crypto::provider().map_or_else(|_| Vec::new(), |provider| provider.cipher_suites);
    let is_supported = supported.iter().any(|candidate| candidate.suite() == suite);
    Some((suite, is_supported))
}
