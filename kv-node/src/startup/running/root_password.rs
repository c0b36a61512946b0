//! Refuses to create a cluster without authentication if the operator expects a root password.

use std::env;

use crate::{cli::ConfigError, cluster::bootstrap::Bootstrap};

/// With these, Bitnami's image of etcd enables authentication in a new cluster.
const ROOT_PASSWORD_VARIABLES: [&str; 2] = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];

/// Fails if one of the variables is set on a node without data that may create a cluster. A node
/// that can only join is accepted, because it gets the users of its cluster.
pub(super) fn reject_unsupported_variables(bootstrap: &Bootstrap) -> Result<(), ConfigError> {
    let may_create_cluster = match bootstrap {
        Bootstrap::Static { existing, .. } | Bootstrap::Srv { existing, .. } => !existing,
        // `expect` is the size of a new cluster, from `--bootstrap-expect`.
        Bootstrap::Dynamic { expect, .. } => expect.is_some(),
    };

    match find_variable() {
        Some(name) if may_create_cluster => Err(ConfigError::Invalid(
            name,
            "this variable is not supported, so a new cluster would be open to all clients. Start without it, then run \
             `quorate user add root`, `quorate user grant-role root root` and `quorate auth enable`"
                .to_owned(),
        )),
        _ => Ok(()),
    }
}

/// The variable with which the operator expects a root password, if any.
pub(super) fn find_variable() -> Option<&'static str> {
    ROOT_PASSWORD_VARIABLES
        .into_iter()
        .find(|name| env::var_os(name).is_some_and(|value| !value.is_empty()))
}
