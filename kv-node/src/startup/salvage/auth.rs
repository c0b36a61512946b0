//! Decides whether a salvaged backup has authentication enabled. If damage may have hidden that it
//! was enabled, the backup enables it, so that the restored cluster is not open to all clients.
//!
//! `Salvage` has the readable parts of a damaged store, from which the backup is made.

use kv_core::{AuthMetadata, MetadataEntry, Secret};
use kv_store::salvage::{LossReport, Salvage};

use super::error::Error;

/// The name of the root user and of the root role.
const ROOT: &str = "root";

/// The leases, users and roles of the backup. Adds a problem to `losses` if damage may have changed
/// them. `without_auth` disables authentication in any case.
pub(super) fn backup_metadata(
    salvage: &Salvage,
    losses: &mut LossReport,
    without_auth: bool,
) -> Result<Vec<MetadataEntry>, Error> {
    let auth = salvage.state().auth();
    let has_root = auth
        .user(ROOT)
        .is_some_and(|user| user.roles.contains(ROOT));
    // A root user is a precondition for enabling authentication, so it counts as a sign of it.
    let may_be_enabled = auth.is_enabled() || has_root || salvage.has_evidence_of_auth();

    let mut is_enabled = auth.is_enabled() && !without_auth;
    if losses.is_metadata_doubtful {
        is_enabled = may_be_enabled && !without_auth;
        if is_enabled && !has_root {
            return Err(Error::RootUserLost);
        }
        losses.problems.push(format!(
            "leases, users and roles may be missing or out of date; authentication is {} in the backup",
            if is_enabled { "enabled" } else { "disabled" }
        ));
    }

    let mut metadata = salvage.metadata();
    for entry in &mut metadata {
        if let MetadataEntry::Auth(AuthMetadata::Settings(settings)) = entry {
            // A token secret means that authentication is enabled. A backup omits its value.
            settings.secret = is_enabled.then(|| Secret(rand::random()));
        }
    }
    Ok(metadata)
}
