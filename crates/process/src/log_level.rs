//! Normalizes user-supplied log levels and filters.
//!
//! `tracing` treats an unknown level as a module name, and modules that a filter does not name log
//! nothing. So a typo would turn the log off.

use tracing::level_filters::LevelFilter;

use crate::settings::trim_and_unquote;

/// The former and the current path of a module within its crate.
type ModuleMove = (&'static str, &'static str);

/// Modules that log and have moved, by crate. Filters may still name the former path. Later moves
/// are not added, because module paths are not part of the compatibility promise.
const MOVED_MODULES: &[(&str, &[ModuleMove])] = &[
    ("kv_archive", &[("ship", "shipper")]),
    ("kv_node", MOVED_NODE_MODULES),
    ("kv_store", &[("home", "directory")]),
    (
        "kv_wal",
        &[
            ("newest", "newest_segment"),
            ("real", "real_disk"),
            ("writer::upkeep", "writer::maintenance"),
        ],
    ),
    ("loadbalancer", &[("routes::keeper", "routes::updater")]),
    ("webapp", &[("layers", "middleware")]),
];

const MOVED_NODE_MODULES: &[ModuleMove] = &[
    ("auth", "security::auth"),
    ("bootstrap", "cluster::bootstrap"),
    ("bootstrap::founding", "cluster::bootstrap::creation"),
    ("cli::remembered", "cli::persisted"),
    ("cli::stray", "cli::similar_dirs"),
    (
        "cluster::bootstrap::founding",
        "cluster::bootstrap::creation",
    ),
    ("cluster::lending", "cluster::peer_repair"),
    (
        "cluster::membership::copies",
        "cluster::membership::member_cache",
    ),
    (
        "cluster::membership::pilot",
        "cluster::membership::autopilot_runner",
    ),
    ("cluster::succession", "cluster::leader_transfer"),
    ("cluster::succession::monitor", "cluster::leader_transfer"),
    ("consensus::raft::handover", "consensus::raft::transfer"),
    ("consensus::raft::lag", "cluster::monitor"),
    ("data_dir::storage", "consensus::reconcile"),
    ("faults", "node::faults"),
    ("lease", "cluster::lease"),
    ("maintenance", "node::maintenance"),
    ("maintenance::quota", "data_dir::quota"),
    ("membership", "cluster::membership"),
    ("membership::pilot", "cluster::membership::autopilot_runner"),
    ("membership::remember", "cluster::membership::member_cache"),
    ("metrics", "telemetry::metrics"),
    ("node::copies", "node::change_stream"),
    ("overview::routine", "overview::periodic"),
    ("peer", "consensus::peer"),
    ("peer::control", "cluster::control"),
    ("raft", "consensus::raft"),
    ("raft::handover", "consensus::raft::transfer"),
    ("running", "startup::running"),
    ("running::beginning", "startup::running::identity"),
    ("running::opening", "startup::running::readiness"),
    ("server", "api::server"),
    ("startup::running::opening", "startup::running::readiness"),
    ("tls", "security::tls"),
    ("tls::own", "security::tls::self_signed"),
    ("write", "consensus::write"),
];

/// Rewrites a level, or a list such as `kv_node=debug,info`, to a filter that has a level for all
/// modules. If the input has no such level, `default` is used, but at most WARN if the input sets
/// levels for modules. The callback `warn` is told about words that are probably misspelled levels.
pub fn normalize(input: &str, default: LevelFilter, warn: &mut dyn FnMut(String)) -> String {
    let mut directives = Vec::new();
    let mut has_level = false;
    let mut has_modules = false;
    for text in trim_and_unquote(input)
        .split(',')
        .map(trim_and_unquote)
        .filter(|text| !text.is_empty())
    {
        if let Some(level) = canonical_level(text) {
            has_level = true;
            directives.push(level);
        } else if let Some((module, module_level)) = text.split_once('=') {
            has_modules = true;
            let module_level = canonical_level(trim_and_unquote(module_level))
                .unwrap_or_else(|| module_level.to_owned());
            directives.push(format!("{}={module_level}", trim_and_unquote(module)));
            directives.extend(
                moved_module_paths(trim_and_unquote(module))
                    .map(|module| format!("{module}={module_level}")),
            );
        } else {
            // A word with `_` or `:` is probably meant as a module, and not as a level.
            if !text.contains(['_', ':']) {
                warn(format!(
                    "{text:?} is not a log level, and is taken as the name of a module: the levels are error, warn, info and debug"
                ));
            }
            directives.push(text.to_owned());
            directives.extend(moved_module_paths(text));
        }
    }

    if !has_level {
        let fallback_level = if has_modules {
            default.min(LevelFilter::WARN)
        } else {
            default
        };
        directives.push(fallback_level.to_string());
    }
    directives.join(",")
}

/// The current paths of the moved modules that a filter for `target` used to match. `target` is
/// either inside a moved module, or contains one that has moved out of it.
fn moved_module_paths(target: &str) -> impl Iterator<Item = String> {
    let (crate_name, module) = target.split_once("::").unwrap_or_default();
    let moves = MOVED_MODULES
        .iter()
        .filter(move |(name, _)| *name == crate_name)
        .flat_map(|(_, moves)| *moves);

    moves.filter_map(move |(former, current)| {
        let is_inside_target = |path: &str| {
            path.strip_prefix(module)
                .is_some_and(|rest| rest.starts_with("::"))
        };

        // If a module has only moved within `target`, the user's filter still matches it. An added
        // directive for it could override a more specific directive of the user.
        let has_moved_out = is_inside_target(former) && !is_inside_target(current);
        let subpath = match module.strip_prefix(former) {
            Some(subpath) => subpath,
            None if has_moved_out => "",
            None => return None,
        };
        Some(format!("{crate_name}::{current}{subpath}"))
    })
}

/// Translates a level name of `tracing`, etcd or syslog to the name that `tracing` uses.
fn canonical_level(text: &str) -> Option<String> {
    let level = match text.to_ascii_lowercase().as_str() {
        "notice" => LevelFilter::INFO,
        "warning" => LevelFilter::WARN,
        "err" | "crit" | "critical" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        other => other.parse().ok()?,
    };
    Some(level.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_off_turns_the_log_off() {
        for (input, expected, warnings) in [
            ("", "info", 0),
            ("\"INFO\"\r", "info", 0),
            ("Warning", "warn", 0),
            ("fatal", "error", 0),
            ("off", "off", 0),
            ("inof", "inof,info", 1),
            ("kv_node", "kv_node,info", 0),
            ("kv_nod=debug", "kv_nod=debug,warn", 0),
            ("kv_node = WARNING, error,", "kv_node=warn,error", 0),
        ] {
            let mut count = 0;
            let actual = normalize(input, LevelFilter::INFO, &mut |_| count += 1);
            assert_eq!((actual.as_str(), count), (expected, warnings), "{input:?}");
        }
    }

    #[test]
    fn moved_modules_are_looked_up_by_crate() {
        let paths = |target| moved_module_paths(target).collect::<Vec<_>>();

        assert_eq!(
            paths("kv_store::home::recovery"),
            ["kv_store::directory::recovery"]
        );
        assert!(paths("kv_wal::home").is_empty());
        assert!(paths("kv_store").is_empty());
    }

    #[test]
    fn former_module_paths_still_match_moved_modules() {
        use tracing::Level;

        for (input, target, is_logged) in [
            (
                "kv_node::raft=debug,info",
                "consensus::raft::elections",
                true,
            ),
            ("kv_node::raft=debug,info", "consensus::write", false),
            (
                "kv_node::raft::elections",
                "consensus::raft::elections",
                true,
            ),
            (
                "kv_node::raft::elections",
                "consensus::raft::handover",
                false,
            ),
            ("kv_node::peer=debug", "cluster::control::client", true),
            (
                "kv_node::peer::control=debug",
                "consensus::peer::network",
                false,
            ),
            (
                "debug,kv_node::membership=off",
                "cluster::membership::pilot",
                false,
            ),
            (
                "kv_node::cluster::succession=debug",
                "cluster::leader_transfer::leader",
                true,
            ),
            (
                "kv_node::cluster::leader_transfer=debug,kv_node::cluster=warn",
                "cluster::leader_transfer::leader",
                true,
            ),
            (
                "kv_node=info,kv_node::consensus=debug",
                "consensus::raft",
                true,
            ),
        ] {
            let filter = normalize(input, LevelFilter::INFO, &mut drop);
            let filter: tracing_subscriber::filter::Targets = filter.parse().unwrap();
            let actual = filter.would_enable(&format!("kv_node::{target}"), &Level::DEBUG);
            assert_eq!(actual, is_logged, "{input} for {target}");
        }
    }
}
