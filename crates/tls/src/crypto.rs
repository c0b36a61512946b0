//! The crypto provider of rustls, as the features of this crate choose it.

use rustls::{Error, crypto::CryptoProvider};

/// With both features, aws-lc-rs is used. With neither, the provider is the one that the program
/// has installed as rustls's default.
pub(crate) fn provider() -> Result<CryptoProvider, Error> {
    #[cfg(feature = "aws-lc")]
    let provider = Some(rustls::crypto::aws_lc_rs::default_provider());
    #[cfg(all(feature = "ring", not(feature = "aws-lc")))]
    let provider = Some(rustls::crypto::ring::default_provider());
    #[cfg(not(any(feature = "aws-lc", feature = "ring")))]
    let provider = CryptoProvider::get_default().map(|provider| (**provider).clone());

    provider.ok_or_else(|| {
        Error::General(
            "TLS needs a crypto provider: enable the feature tls-aws-lc or tls-ring of \
             quorate-client, or call rustls's CryptoProvider::install_default first"
                .to_owned(),
        )
    })
}
