//! `--public`, and the flags whose defaults it changes.

use std::num::NonZeroU32;
use std::path::PathBuf;

use kv_tls::{FlagNames, ServerFiles, ServerTls, TlsError};

/// Enough for a school class behind one address to send a form at once.
const PUBLIC_WRITES_PER_MINUTE: u32 = 30;
/// Half of what one web app serves at once, so that a single address cannot occupy it. An open page
/// counts as one request.
const PUBLIC_REQUESTS_PER_CLIENT: usize = 256;

const HEADING: &str = "Public site";

/// The names of the flags, for error messages. Visitors never present a certificate.
const SITE_TLS_FLAGS: FlagNames = FlagNames {
    cert: "--site-cert-file",
    key: "--site-key-file",
    ca: "",
    client_auth: "",
};

// The flags for a public site. A doc comment would replace the description of the command.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PublicFlags {
    /// Protect a site that anyone can reach: limit the writes and concurrent requests of each
    /// client on --listen-http.
    #[arg(long, env = "QUORATE_PUBLIC", help_heading = HEADING)]
    public: bool,
    /// On --listen-http, allow each client address this many requests per minute other than GET,
    /// HEAD and OPTIONS; 0 for no limit [default: 30 with --public, otherwise 0].
    #[arg(long, value_name = "N", env = "QUORATE_MAX_WRITES_PER_MINUTE", help_heading = HEADING,
        value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    max_writes_per_minute: Option<u32>,
    /// Certificate for --listen-http alone, where it replaces --cert-file.
    #[arg(long, value_name = "FILE", env = "QUORATE_SITE_CERT_FILE", help_heading = HEADING)]
    site_cert_file: Option<PathBuf>,
    /// Private key for --site-cert-file.
    #[arg(long, value_name = "FILE", env = "QUORATE_SITE_KEY_FILE", help_heading = HEADING)]
    site_key_file: Option<PathBuf>,
}

impl PublicFlags {
    /// `None` if writes are not limited.
    pub(crate) fn writes_per_minute(&self) -> Option<NonZeroU32> {
        let default = self.public.then_some(PUBLIC_WRITES_PER_MINUTE);
        NonZeroU32::new(self.max_writes_per_minute.or(default)?)
    }

    /// The most requests that one client can have in flight. `None` if only the listener's general
    /// limit applies.
    pub(crate) fn requests_per_client(&self) -> Option<usize> {
        self.public.then_some(PUBLIC_REQUESTS_PER_CLIENT)
    }

    /// Loads the site's own certificate, if it has one.
    pub(crate) fn load_site_tls(&self) -> Result<Option<ServerTls>, TlsError> {
        let trusted_ca = None;
        let client_cert_auth = false;
        let files = ServerFiles::of_flags(
            SITE_TLS_FLAGS,
            self.site_cert_file.as_ref(),
            self.site_key_file.as_ref(),
            trusted_ca,
            client_cert_auth,
        )?;
        files.map(ServerTls::load).transpose()
    }
}
