//! Tells a server which clients its limits reject.

use std::{fmt, net::IpAddr};

use parking_lot::Mutex;

/// Receives the address of a rejected client. It must not block.
pub type RejectionCallback = Box<dyn Fn(IpAddr) + Send>;

/// A callback that can be set while the port is already open.
#[derive(Default)]
pub(crate) struct RejectionObserver(Mutex<Option<RejectionCallback>>);

impl RejectionObserver {
    pub(crate) fn set(&self, callback: RejectionCallback) {
        *self.0.lock() = Some(callback);
    }

    pub(crate) fn notify(&self, client: IpAddr) {
        if let Some(callback) = &*self.0.lock() {
            callback(client);
        }
    }
}

impl fmt::Debug for RejectionObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RejectionObserver").finish_non_exhaustive()
    }
}
