//! What the balancer records about requests: counts, response times and the access log. `stats`
//! presents the measurements.

pub(crate) mod access_log;
pub(crate) mod histogram;
pub(crate) mod history;
pub(crate) mod responses;
