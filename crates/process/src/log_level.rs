//! Log levels as people write them.
//!
//! To `tracing`, a word that is no level is the name of a module, and modules that a filter does not name log nothing. So any slip would
//! turn the log off.

use tracing::level_filters::LevelFilter;

use crate::settings::clean;

/// Rewrites a level, or a list such as `kv_node=debug,info`, to a filter that has a level for all modules. That is `default` if there is
/// none, but at most `warn` if levels are only given for modules. `warn` is told about words that are probably misspelled levels.
pub fn normalize(written: &str, default: LevelFilter, warn: &mut dyn FnMut(String)) -> String {
    let mut directives = Vec::new();
    let (mut has_level, mut has_modules) = (false, false);
    for text in clean(written)
        .split(',')
        .map(clean)
        .filter(|text| !text.is_empty())
    {
        if let Some(level) = level(text) {
            has_level = true;
            directives.push(level);
        } else if let Some((module, wanted)) = text.split_once('=') {
            has_modules = true;
            let wanted = level(clean(wanted)).unwrap_or_else(|| wanted.to_owned());
            directives.push(format!("{}={wanted}", clean(module)));
        } else {
            if !text.contains(['_', ':']) {
                warn(format!(
                    "{text:?} is not a log level, and is taken as the name of a module: the levels are error, warn, info and debug"
                ));
            }
            directives.push(text.to_owned());
        }
    }
    if !has_level {
        let others = match has_modules {
            true => default.min(LevelFilter::WARN),
            false => default,
        };
        directives.push(others.to_string());
    }
    directives.join(",")
}

/// The name that `tracing` has for a level of its own, of etcd or of syslog.
fn level(text: &str) -> Option<String> {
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
        for (written, expected, warnings) in [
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
            let found = normalize(written, LevelFilter::INFO, &mut |_| count += 1);
            assert_eq!((found.as_str(), count), (expected, warnings), "{written:?}");
        }
    }
}
