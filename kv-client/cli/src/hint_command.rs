//! Builds the commands that hints offer for pasting.
//!
//! They repeat the connection settings, even those from the environment, so that they reach the
//! same cluster when they are pasted into another shell. They never contain a secret. Arguments are
//! quoted with `shell::shell_quote`.

use std::env;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use kv_client::{internals::ZERO_KEY, prefix_end};
use kv_process::shell::shell_quote;
use kv_proto::cluster::{Cluster, Problem};

use crate::{caller::Caller, command_table, global::Global, program::NODE_PROGRAM, words};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The program and the flags with which this command reached its cluster.
pub(crate) struct HintCommandBuilder {
    /// The quoted name of the program. `None` at the interactive prompt.
    program: Option<String>,
    flags: Vec<String>,
}

impl HintCommandBuilder {
    pub(crate) fn new(global: &Global, caller: Caller) -> HintCommandBuilder {
        let program = env::args_os().next().unwrap_or_else(|| NODE_PROGRAM.into());
        let flags = endpoints_flag(global).into_iter().chain(tls_flags(global));
        HintCommandBuilder {
            // Commands at the interactive prompt have no program name.
            program: (caller != Caller::Prompt).then(|| shell_quote(program)),
            flags: flags
                .chain(login_flag(global))
                .chain(password_file_flag(global))
                .collect(),
        }
    }

    /// A builder for the remedies in a report, which need the root role. If the report shows that
    /// the user lacks it, the commands ask for root's credentials instead of repeating the user's.
    pub(crate) fn for_remedies(
        global: &Global,
        caller: Caller,
        report: &Cluster,
    ) -> HintCommandBuilder {
        let builder = HintCommandBuilder::new(global, caller);
        // Without a leader, a node hides the busiest prefixes from root too.
        if !report.hides_busiest || report.leader.is_none() {
            return builder;
        }

        let flags = endpoints_flag(global).into_iter().chain(root_flags(global));
        HintCommandBuilder {
            flags: flags.collect(),
            ..builder
        }
    }

    /// A complete command line. `words` are already quoted.
    pub(crate) fn command(&self, words: &str) -> String {
        let mut line: Vec<&str> = self.program.as_deref().into_iter().collect();
        line.push(words);
        line.extend(self.flags.iter().map(String::as_str));
        line.join(" ")
    }

    /// Like [`HintCommandBuilder::command`], with a key as the last argument.
    pub(crate) fn key_command(&self, words: &str, key: &[u8]) -> String {
        let no_range_end = b"";
        format!(
            "{} {}",
            self.command(words),
            key_arguments(key, no_range_end)
        )
    }

    /// Adds the connection flags to the commands that a node suggests for a problem. Nodes cannot
    /// add them, because they do not know how a client reaches them.
    pub(crate) fn complete_problem(&self, problem: &mut Problem) {
        problem.fix = self.complete_advice(&problem.fix);
        if let Some(command) = &mut problem.command {
            *command = self.complete_remedy(command);
        }
    }

    /// Completes a command line, whose steps are joined with `&&`.
    fn complete_remedy(&self, line: &str) -> String {
        let steps: Vec<_> = line
            .split(" && ")
            .map(|step| match client_arguments(step) {
                Some(arguments) => self.command(arguments),
                None => step.to_owned(),
            })
            .collect();
        steps.join(" && ")
    }

    /// Completes the commands that a text has in backquotes. They keep the program's name, like the
    /// commands for nodes beside them.
    pub(crate) fn complete_advice(&self, text: &str) -> String {
        let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
        for quoted in parts.iter_mut().skip(1).step_by(2) {
            // A backquote in a member's name ends the part inside a quoted argument.
            let is_whole_command = words::shell::split(quoted).is_ok();
            let is_for_another_cluster = quoted.contains(" --endpoints ");
            if client_arguments(quoted).is_some() && is_whole_command && !is_for_another_cluster {
                quoted.extend(self.flags.iter().map(|flag| format!(" {flag}")));
            }
        }
        parts.join("`")
    }
}

/// What follows the program's name, if a node's suggestion is a command that needs connection
/// flags.
fn client_arguments(command: &str) -> Option<&str> {
    let arguments = command.strip_prefix(NODE_PROGRAM)?.strip_prefix(' ')?;
    let subcommand = arguments.split(' ').next()?;
    command_table::is_in_remedies(subcommand).then_some(arguments)
}

/// `None` for the default endpoint, unless `ETCDCTL_ENDPOINTS` is set and could override it. Also
/// `None` if `ETCDCTL_DISCOVERY_SRV` selects the endpoints, because the flag would conflict.
fn endpoints_flag(global: &Global) -> Option<String> {
    if env::var_os("ETCDCTL_DISCOVERY_SRV").is_some_and(|domain| !domain.is_empty()) {
        return None;
    }
    let is_default =
        global.endpoints == [DEFAULT_ENDPOINT] && env::var_os("ETCDCTL_ENDPOINTS").is_none();
    (!is_default).then(|| format!("--endpoints={}", shell_quote(global.endpoints.join(","))))
}

fn tls_flags(global: &Global) -> Vec<String> {
    let tls = &global.tls;
    let mut flags = Vec::new();
    for (name, file) in [
        ("cacert", &tls.cacert),
        ("cert", &tls.cert),
        ("key", &tls.key),
    ] {
        if let Some(file) = file {
            flags.push(format!("--{name}={}", shell_quote_path(file)));
        }
    }

    if global.config().has_unused_certificates() {
        flags.push("--insecure-transport".to_owned());
    }
    if tls.insecure_skip_tls_verify {
        flags.push("--insecure-skip-tls-verify".to_owned());
    }
    flags
}

/// The TLS and login flags with which root would authenticate in the same way as the current user.
fn root_flags(global: &Global) -> Vec<String> {
    let mut flags = tls_flags(global);
    let has_user = global.user.as_deref().is_some_and(|user| !user.is_empty());
    if has_user || global.transport.has_token() {
        flags.push("--user=root".to_owned());
    } else if global.tls.cert.is_some() {
        flags.retain(|flag| !flag.starts_with("--cert=") && !flag.starts_with("--key="));
        flags.extend(["--cert=ROOT_CERT", "--key=ROOT_KEY"].map(str::to_owned));
    }
    flags
}

/// The flag that selects the token or user, without its secret: a token is replaced by the shell
/// variable `TOKEN`. `None` if there is neither, or if an `ETCDCTL_` variable holds the secret,
/// because the flag would override that variable.
fn login_flag(global: &Global) -> Option<String> {
    if global.transport.has_token() {
        let is_token_from_flag = env::var_os("ETCDCTL_AUTH_JWT_TOKEN").is_none();
        return is_token_from_flag.then(|| r#"--auth-jwt-token="${TOKEN:?}""#.to_owned());
    }

    let user = global.user.as_deref().filter(|user| !user.is_empty())?;
    let name = match user.split_once(':') {
        Some(_) if env::var("ETCDCTL_USER").is_ok_and(|variable| variable == user) => return None,
        Some((name, _password)) => name,
        None => user,
    };
    Some(format!("--user={}", shell_quote(name)))
}

/// `None` unless the password was read from the file, which any other password overrides.
fn password_file_flag(global: &Global) -> Option<String> {
    let file = global.transport.password_file.as_ref()?;
    global
        .is_password_from_file
        .then(|| format!("--password-file={}", shell_quote_path(file)))
}

/// A path as a shell word that is valid in any directory.
pub(crate) fn shell_quote_path(path: &Path) -> String {
    shell_quote(std::path::absolute(path).as_deref().unwrap_or(path))
}

/// The arguments that select a key or a range. They may contain `--`, so no flag can follow them.
pub(crate) fn key_arguments(key: &[u8], range_end: &[u8]) -> String {
    let (keys, flag) = match range_end {
        [] => (vec![key], None),
        // All keys are selected with an empty prefix.
        ZERO_KEY if key == ZERO_KEY => (vec![&b""[..]], Some("--prefix")),
        ZERO_KEY => (vec![key], Some("--from-key")),
        end if end == prefix_end(key) => (vec![key], Some("--prefix")),
        end => (vec![key, end], None),
    };

    let mut words: Vec<String> = keys.iter().map(|key| shell_quote_key(key)).collect();
    // A key that begins with a hyphen must come after `--`, and the flag before it.
    if keys.iter().any(|key| key.starts_with(b"-")) {
        words.splice(..0, flag.into_iter().chain(["--"]).map(str::to_owned));
    } else {
        words.extend(flag.map(str::to_owned));
    }
    words.join(" ")
}

/// No argument can contain the byte 0, so such a key gets a placeholder.
fn shell_quote_key(key: &[u8]) -> String {
    if key.contains(&0) {
        return "KEY".to_owned();
    }
    shell_quote(OsStr::from_bytes(key))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::{args::Cli, overview::tests::sample_cluster};

    #[test]
    fn every_client_command_of_a_remedy_gets_the_flags() {
        let builder = HintCommandBuilder {
            program: Some("./kv-client".to_owned()),
            flags: vec!["--endpoints=a:1".to_owned()],
        };

        assert_eq!(
            builder.complete_remedy("quorate compact 7 && quorate defrag --cluster"),
            "./kv-client compact 7 --endpoints=a:1 && ./kv-client defrag --cluster --endpoints=a:1"
        );
        for other in ["quorate recover --help", "systemctl restart quorate-node"] {
            assert_eq!(builder.complete_remedy(other), other);
        }
    }

    #[test]
    fn client_commands_within_sentences_get_the_flags() {
        let builder = HintCommandBuilder {
            program: None,
            flags: vec!["--endpoints=a:1".to_owned()],
        };

        assert_eq!(
            builder.complete_advice("Run `quorate member remove 3`, then `quorate import f`."),
            "Run `quorate member remove 3 --endpoints=a:1`, then `quorate import f --endpoints=a:1`."
        );
        for other in [
            "Run `quorate standby promote` on the other cluster.",
            "Run `quorate get k --endpoints http://SPARE > f`.",
            "Run `quorate member add 'a`b'`.",
            "quorate top shows it.",
        ] {
            assert_eq!(builder.complete_advice(other), other);
        }
    }

    #[test]
    fn remedies_name_root_only_if_the_user_lacks_its_role() {
        let remedy = |flags: &str, hides_busiest, has_leader: bool| {
            let line = format!("q status {flags}");
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let global = Cli::read("q", "1", &arguments).unwrap().global;
            let report = Cluster {
                hides_busiest,
                leader: has_leader.then(|| "1".to_owned()),
                ..sample_cluster()
            };
            HintCommandBuilder::for_remedies(&global, Caller::Prompt, &report)
                .complete_remedy("quorate compact 7")
        };

        assert_eq!(remedy("--user=ada:x", false, true), "compact 7 --user=ada");
        assert_eq!(remedy("--user=ada:x", true, false), "compact 7 --user=ada");
        assert_eq!(remedy("--user=bob:x", true, true), "compact 7 --user=root");
        assert_eq!(
            remedy("--cacert=/ca --cert=/bob --key=/bob-key", true, true),
            "compact 7 --cacert=/ca --cert=ROOT_CERT --key=ROOT_KEY"
        );
    }
}
