//! `--compatible-with`, which restricts a node to the formats that an earlier release can read.

use kv_process::settings::trim_and_unquote;

use super::ConfigError;
use crate::{
    format::protocol::{Feature, Formats},
    node::change_stream::ArchiveAndStandbyOptions,
};

const FLAG: &str = "--compatible-with";

// No doc comment: clap would make it the description of the command.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CompatibilityFlags {
    /// Stay compatible with this earlier release, such as 0.1.2, so that a rollback to it needs
    /// only a restart; the same on all members [default: change formats once all members are
    /// upgraded]
    #[arg(long, env = "QUORATE_COMPATIBLE_WITH", value_name = "RELEASE")]
    compatible_with: Option<String>,
}

impl CompatibilityFlags {
    /// The release, without the `v` of a Git tag; `None` if the flag is missing or empty.
    pub(crate) fn release(&self) -> Option<&str> {
        let text = self
            .compatible_with
            .as_deref()
            .map(trim_and_unquote)
            .filter(|text| !text.is_empty())?;
        Some(text.strip_prefix('v').unwrap_or(text))
    }

    /// The newest formats that the node may use. `copy_options` has the settings for the archive
    /// and for standby replication.
    pub(super) fn formats(
        &self,
        copy_options: &ArchiveAndStandbyOptions,
    ) -> Result<Formats, ConfigError> {
        let Some(release) = self.release() else {
            return Ok(Formats::NEWEST);
        };

        let formats =
            Formats::for_release(release).map_err(|reason| ConfigError::Invalid(FLAG, reason))?;
        let is_standby = copy_options.upstream.is_some();
        let supports_standby = formats.protocol >= Feature::Standby.min_protocol();
        if is_standby && !supports_standby {
            let reason =
                format!("release {release} cannot read the log of a cluster with --standby-of");
            return Err(ConfigError::Invalid(FLAG, reason));
        }
        Ok(formats)
    }
}
