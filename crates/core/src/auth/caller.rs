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
        /// The revision of the users and roles when the client authenticated. If the user's
        /// credentials have changed since, its requests are rejected.
        revision: u64,
    },
}
