//! The caller of a request.

use serde::{Deserialize, Serialize};

/// The caller of a request, as the log stores it with a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A node itself. It has all permissions.
    Node,
    /// A client that has not authenticated. It has no permissions while authentication is enabled.
    Anonymous,
    /// A client that has authenticated.
    User {
        /// The user's name.
        name: String,
        /// The auth revision at which it authenticated. A later change of the user's credentials
        /// invalidates it.
        revision: u64,
    },
}
