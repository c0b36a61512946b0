//! The configuration of a client.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use http::HeaderValue;
use kv_tls::{AllowedCertificates, ClientFiles, ClientTls, FlagNames};

use crate::{Error, endpoint::Endpoint};

/// Where to connect, and how long to wait.
#[derive(Clone, Debug)]
pub struct Config {
    /// Each `host:port`, `http://host:port` or `https://host:port`. The first one is tried first.
    pub endpoints: Vec<String>,
    /// Timeout for opening a connection. A call also fails after this time if no endpoint accepts
    /// connections.
    pub dial_timeout: Duration,
    /// Timeout of a call, including all retries.
    pub request_timeout: Duration,
    /// The user to authenticate as, if the cluster has authentication enabled.
    pub credentials: Option<Credentials>,
    /// TLS settings.
    pub tls: Tls,
    /// An existing authentication token. Sent with every request, unless the client logs in.
    pub token: Option<HeaderValue>,
    /// A connection with requests in flight is pinged after being silent for this long. `None` for
    /// never.
    pub keep_alive_interval: Option<Duration>,
    /// A connection is closed if a ping is not answered within this time.
    pub keep_alive_timeout: Duration,
    /// Larger requests are not sent.
    pub request_bytes_max: usize,
    /// The size limit of a range response. Other responses have no limit, because it could turn an
    /// executed write into an error.
    pub range_bytes_max: usize,
    /// For programs that diagnose a cluster. They can log in even without a leader, but their token
    /// only permits reading the state of the cluster.
    pub is_for_diagnosis: bool,
    /// Whether a range with a sort target but no order is sent unchanged, as etcdctl sends it. The
    /// server then applies the limit before it sorts.
    pub limits_before_sorting: bool,
}

/// TLS settings of a client. If any of them is set, endpoints without a scheme use TLS. Files are
/// read again when they change.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// CA certificates, or the servers' own certificates. Default: the CAs of the system.
    pub ca: Option<PathBuf>,
    /// The client's certificate, for servers that require one.
    pub cert: Option<PathBuf>,
    /// The private key of the client's certificate.
    pub key: Option<PathBuf>,
    /// Accept any server certificate. Anyone between client and server can then read and change
    /// everything.
    pub insecure_skip_verify: bool,
}

impl Tls {
    pub(crate) fn is_configured(&self) -> bool {
        self.insecure_skip_verify || self.ca.is_some() || self.cert.is_some() || self.key.is_some()
    }

    /// Loads the files, for connections that are opened without this library.
    ///
    /// # Errors
    /// [`Error::Tls`] if they cannot be used.
    pub fn load(&self) -> Result<ClientTls, Error> {
        let files = ClientFiles {
            ca: self.ca.clone(),
            // The default accepts every trusted certificate.
            allowed: AllowedCertificates::default(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            insecure_skip_verify: self.insecure_skip_verify,
            // The names by which error messages refer to the files.
            flags: FlagNames {
                cert: "--cert",
                key: "--key",
                ca: "--cacert",
                // Only servers have a flag that requires client certificates.
                client_auth: "",
            },
        };

        ClientTls::load(files).map_err(|error| Error::Tls {
            message: error.to_string(),
        })
    }
}

impl Config {
    /// Default of [`Config::dial_timeout`]: 2 s.
    pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
    /// Default of [`Config::request_timeout`]: 5 s.
    pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

    /// A configuration for these endpoints, with the default timeouts and without TLS settings or a
    /// user.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Config {
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            dial_timeout: Self::DIAL_TIMEOUT,
            request_timeout: Self::REQUEST_TIMEOUT,
            credentials: None,
            tls: Tls::default(),
            token: None,
            // By default, etcd closes connections that are pinged more often than every 5 s or
            // while idle.
            keep_alive_interval: Some(Duration::from_secs(6)),
            keep_alive_timeout: Duration::from_secs(4),
            request_bytes_max: usize::MAX,
            range_bytes_max: usize::MAX,
            is_for_diagnosis: false,
            limits_before_sorting: false,
        }
    }

    /// Whether certificates are configured although no endpoint would use them, because all begin
    /// with `http://`. Passwords and data would then be sent in plain text.
    #[must_use]
    pub fn has_unused_certificates(&self) -> bool {
        (self.tls.ca.is_some() || self.tls.cert.is_some()) && self.is_plain_text_only()
    }

    /// Whether there are endpoints, and all of them begin with `http://`.
    #[must_use]
    pub fn is_plain_text_only(&self) -> bool {
        let is_plain_text = |endpoint: &String| {
            Endpoint::parse(endpoint)
                .is_ok_and(|endpoint| !endpoint.with_default_tls(true).is_tls())
        };
        !self.endpoints.is_empty() && self.endpoints.iter().all(is_plain_text)
    }
}

/// A user name and its password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user's name.
    pub name: String,
    /// The password.
    pub password: String,
}

impl Credentials {
    /// From `NAME:PASSWORD`, or from a name and a separate password.
    pub fn new(user: &str, password: Option<&str>) -> Credentials {
        let (name, password) = match (password, user.split_once(':')) {
            (Some(password), _) => (user, password),
            (None, Some(name_and_password)) => name_and_password,
            (None, None) => (user, ""),
        };

        Credentials {
            name: name.to_owned(),
            password: password.to_owned(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
