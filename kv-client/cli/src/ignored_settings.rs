//! Refuses settings that are meant for a command but would be ignored, if it would then reach
//! another cluster or protect less. Under the name `etcdctl`, they are ignored, as etcdctl does.

use clap::{ArgMatches, Command, error::ErrorKind};
use kv_process::settings::{is_given, refuse_misspelled, similar_variable, variable_names};

use crate::{
    archive::ArchiveCommand, args::Action, exit::Failure, global::Global, snapshot::SnapshotCommand,
};

/// The web app's variable, which is easily taken for the client's.
const WEB_ENDPOINTS_VARIABLE: &str = "QUORATE_ENDPOINTS";

/// Whether a command connects to `--endpoints`. `None` is the prompt.
pub(crate) fn uses_endpoints(command: Option<&Action>) -> bool {
    match command {
        Some(Action::Snapshot(command)) => {
            matches!(command, SnapshotCommand::Save { .. })
        }
        Some(
            Action::Version
            | Action::Completion { .. }
            | Action::Recover(_)
            | Action::Archive(ArchiveCommand::List { .. }),
        ) => false,
        _ => true,
    }
}

/// Checks the settings of a command that has the client's global flags.
///
/// # Errors
/// If the endpoints, a TLS file or the credentials are set in a way that has no effect.
pub fn refuse_ignored_settings(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    let refusal = |reason: String| clap::Error::raw(ErrorKind::ValueValidation, reason + "\n");
    let has_discovery = is_given(matches, "discovery_srv");
    if has_discovery && is_given(matches, "endpoints") {
        return Err(refusal(
            "--endpoints would have no effect, because --discovery-srv replaces it: omit one of them, or unset its variable"
                .to_owned(),
        ));
    }

    let supported = flag_variables(command);
    let mut unread = variable_names("ETCDCTL_");
    unread.retain(|name| !supported.contains(name));
    if !has_discovery {
        unread.extend(variable_names(WEB_ENDPOINTS_VARIABLE));
    }
    refuse_misspelled(command, matches, &unread, &supported)
        .map_err(|error| refusal(error.to_string()))
}

/// Warnings about `ETCDCTL_` variables whose names resemble a supported one that is not set. Other
/// unknown variables, such as `ETCDCTL_API`, are meant for etcdctl.
pub(crate) fn misspelled_variable_warnings(command: &Command) -> Vec<String> {
    let defined = variable_names("ETCDCTL_");
    let supported = flag_variables(command);

    let warn = |name: &String| {
        let intended = similar_variable(name, &supported)?;
        (!defined.iter().any(|name| name == intended)).then(|| {
            format!(
                "{} has no effect (did you mean {intended}?)",
                name.escape_debug()
            )
        })
    };
    defined.iter().filter_map(warn).collect()
}

/// The variables of a command's flags.
#[must_use]
pub fn flag_variables(command: &Command) -> Vec<String> {
    let names = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    names.map(str::to_owned).collect()
}

impl Global {
    /// Fails if TLS was asked for, but every endpoint begins with `http://`.
    pub(crate) fn refuse_unused_tls(&self) -> Result<(), Failure> {
        let config = self.config();
        let is_unused = match self.transport.insecure_transport {
            Some(true) => false,
            Some(false) => config.is_plain_text_only(),
            None => config.has_unused_certificates(),
        };
        if !is_unused || self.transport.is_etcdctl {
            return Ok(());
        }

        Err(Failure::usage(
            "the TLS settings would have no effect, because the endpoints begin with http://",
            "nothing was sent; use https://, or confirm plain text with --insecure-transport",
        ))
    }
}
