//! A client's request on its way to a backend: who has sent it, its path and headers, and the copy
//! of its body that allows another attempt.

pub(crate) mod client_info;
pub(crate) mod connection_login;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod headers;
pub(crate) mod path;
pub(crate) mod replay;
pub(crate) mod resend;
pub(crate) mod route_path;
pub(crate) mod shares;
pub(crate) mod trace;
