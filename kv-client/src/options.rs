//! Settings that only the command line has, because etcdctl has them. [`Config`](crate::Config) is
//! released and cannot grow.

use std::time::Duration;

use http::HeaderValue;

/// Further settings of a client.
#[derive(Clone, Debug)]
pub struct Options {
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
    /// An existing authentication token. Sent with every request, unless the client logs in.
    pub token: Option<HeaderValue>,
    /// Set by commands that diagnose a cluster. They can log in even without a leader, but their
    /// token only permits reading the state of the cluster.
    pub is_for_diagnosis: bool,
    /// Whether a range with a sort target but no order is sent unchanged, as etcdctl sends it. The
    /// server then applies the limit before it sorts.
    pub limits_before_sorting: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            // By default, etcd closes connections that are pinged more often than every 5 s or
            // while idle.
            keep_alive_interval: Some(Duration::from_secs(6)),
            keep_alive_timeout: Duration::from_secs(4),
            request_bytes_max: usize::MAX,
            range_bytes_max: usize::MAX,
            token: None,
            is_for_diagnosis: false,
            limits_before_sorting: false,
        }
    }
}
