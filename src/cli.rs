//! The command line of `quorate`: its own subcommands, and all commands of the client.
//!
//! The client's commands keep their own parser and global options: `quorate get k` equals
//! `kv-client get k`. The first word of a command line selects the parser. If this program is
//! called through a link named `kv-node`, `kv-client`, `loadbalancer` or `webapp`, it behaves like
//! that program. As `etcd`, it is a node, and as `etcdctl`, the client.

#[cfg(test)]
mod typo_tests;

use std::ffi::OsString;
use std::path::Path;

use clap::{Arg, Command, CommandFactory, Parser, Subcommand, error::ErrorKind};
use kv_cli::internals::{Cli, with_concise_help, with_safe_suggestions};
use kv_node::cli::like_etcd;
use kv_process::{errln, outln, settings};
use loadbalancer::commands;

use crate::{
    certs, health,
    services::{self, WithClient},
    usage::{self, Usage},
    variables, version,
};

/// The name of this program in help texts.
const PROGRAM: &str = "quorate";

/// The limit for `--config-file`. etcd's sample, with all its comments, has 4 KiB.
const CONFIG_FILE_BYTES_MAX: usize = 1 << 20;

/// Display order of the client's commands in the reference, after all of ours.
const CLIENT_COMMANDS_FROM: usize = 100;

/// Replicated, strongly consistent key-value store that any etcd v3 client can use.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = version::text(), arg_required_else_help = true)]
struct Own {
    #[command(subcommand)]
    command: OwnCommand,
}

/// The subcommands that are not the client's.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant)] // There is only one value, so its size does not matter.
pub(crate) enum OwnCommand {
    /// Start nodes, a balancer and two web apps on this machine
    #[command(
        after_help = "With --tls or --user, the console has no guided tour, no load and no faults."
    )]
    #[cfg(feature = "demo")]
    Demo(crate::demo::Args),
    /// Run a storage node
    Node(kv_node::cli::Args),
    /// Create a new cluster from the data of a cluster that lost its quorum
    Recover(kv_node::recover::Args),
    /// Create a backup from the readable parts of a damaged data directory
    Salvage(kv_node::internals::SalvageArgs),
    /// Run the load balancer
    Balancer(Server<loadbalancer::internals::AllFlags>),
    /// Run any HTTP or gRPC server, and announce it to the balancers
    #[command(after_help = services::ANNOUNCE_HELP, mut_arg("write_out", |flag| flag.hide(true)))]
    Announce(Server<WithClient<commands::announce::Args>>),
    /// List the announced services, their instances and their health
    #[command(after_help = services::SERVICES_HELP)]
    #[command(mut_arg("write_out", |flag| flag.help("Output format: table or json [default: table]").hide_possible_values(true)))]
    Services(WithClient<commands::ProbeArgs>),
    /// Run the web app
    Web(Server<webapp::cli::Args>),
    /// Inject faults into a cluster under load, and check its guarantees
    #[cfg(feature = "demo")]
    Chaos(quorate_chaos::cli::Args),
    /// Create TLS certificates for nodes, balancers, web apps and clients
    Certs(certs::Args),
    /// Check whether a server is healthy
    Health(health::Args),
    /// Print a completion script for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// The arguments of a server, with a flag for logging, which the binary sets up.
#[derive(Debug, clap::Args)]
pub(crate) struct Server<A: clap::Args> {
    /// The server's own arguments.
    #[command(flatten)]
    pub(crate) args: A,
    /// What to log to stderr: error, warn, info, debug, or levels per module, such as
    /// webapp=debug,info
    #[arg(
        long,
        env = "QUORATE_LOG_LEVEL",
        value_name = "LEVEL",
        default_value = "info"
    )]
    pub(crate) log_level: String,
}

/// The command that accepts etcd's command lines.
pub(crate) const NODE: &str = "node";
/// Our commands that have the client's global flags.
const WITH_CLIENT_FLAGS: [&str; 2] = ["announce", "services"];
/// The first words that ask for help.
const HELP_WORDS: [&str; 3] = ["help", "--help", "-h"];
/// Names of links to this program, and the commands that they run.
const LINKS: [(&str, &str); 4] = [
    ("etcd", NODE),
    ("kv-node", NODE),
    ("loadbalancer", "balancer"),
    ("webapp", "web"),
];
/// The name of a link that provides only the client's commands.
const CLIENT: &str = "kv-client";
/// The name of a link that behaves like etcd's client.
const ETCDCTL: &str = "etcdctl";

/// The arguments of this process, starting with the command that its name stands for.
fn arguments() -> Vec<OsString> {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let link = LINKS.iter().find(|(name, _)| is_called(&arguments, name));
    let wants_completion = arguments.get(1).is_some_and(|word| word == "completion");
    if let Some((_, command)) = link
        && !wants_completion
    {
        arguments.insert(1, command.into());
    }
    arguments
}

/// Whether this program was called through a link named `etcdctl`.
pub(crate) fn is_etcdctl() -> bool {
    is_called(&arguments(), ETCDCTL)
}

fn is_called(arguments: &[OsString], name: &str) -> bool {
    let program = arguments.first().map(Path::new);
    program
        .and_then(Path::file_name)
        .is_some_and(|called| called == name)
}

/// A parsed command line.
pub(crate) enum Invocation {
    /// One of our own commands, and warnings about its command line, for the log.
    Own(Box<OwnCommand>, Vec<String>),
    /// One of the client's commands.
    Client(Box<Cli>),
}

/// Parses this process's arguments. Prints help and errors, and then exits.
pub(crate) fn parse() -> Invocation {
    let mut arguments = arguments();
    if let Some(link) = link_asked_for_version(&arguments) {
        outln!("{link} {}", version::text());
        std::process::exit(0);
    }

    let program = client_name(&arguments).unwrap_or(PROGRAM);
    if program != CLIENT {
        put_command_first(&mut arguments);
    }

    let wants_help = arguments
        .get(1)
        .is_some_and(|word| HELP_WORDS.iter().any(|help| word == help));
    let is_client = program == CLIENT || (program == ETCDCTL && wants_help);
    if !is_client && is_own(arguments.get(1)) {
        let mut warnings = Vec::new();
        let command = parse_own(&arguments, &mut warnings);
        return Invocation::Own(Box::new(command), warnings);
    }

    let line = parse_client(program, &arguments);
    match line.completion_shell() {
        Some(shell) => Invocation::Own(Box::new(OwnCommand::Completion { shell }), Vec::new()),
        None => Invocation::Client(Box::new(line)),
    }
}

/// The name of the link, if it stands for the client.
fn client_name(arguments: &[OsString]) -> Option<&'static str> {
    [CLIENT, ETCDCTL]
        .into_iter()
        .find(|name| is_called(arguments, name))
}

fn parse_client(program: &str, arguments: &[OsString]) -> Cli {
    let mut error = match Cli::read(program, &version::text(), arguments) {
        Ok(line) => return line,
        Err(error) => error,
    };

    // An unknown word may be a misspelling of one of our own commands, which the client does not
    // know.
    if program == PROGRAM
        && error.kind() == ErrorKind::InvalidSubcommand
        && let Err(better) = whole().try_get_matches_from(arguments)
        && better.kind() == ErrorKind::InvalidSubcommand
    {
        error = with_safe_suggestions(better, &whole(), &arguments[1..]);
    }

    Cli::mark_rejected_restore(arguments);
    usage::exit(&command(), &error)
}

/// The commands and flags that a shell should complete for the name under which this program was
/// called.
pub(crate) fn for_completion() -> Command {
    let arguments = arguments();
    if let Some(name) = client_name(&arguments) {
        return Cli::parser(name);
    }

    let whole = whole();
    if let Some((name, command)) = LINKS
        .into_iter()
        .find(|(name, _)| is_called(&arguments, name))
        && let Some(server) = whole.find_subcommand(command)
    {
        return server.clone().name(name);
    }

    // The client's flags can come before its commands, but servers must not inherit them.
    let client = Cli::parser(PROGRAM);
    whole.args(
        client
            .get_arguments()
            .map(|flag| flag.clone().global(false)),
    )
}

/// The name of the link, if it is asked for its version. Its subcommand has no such flag, except
/// for a node, which answers like etcd.
fn link_asked_for_version(arguments: &[OsString]) -> Option<&'static str> {
    let (name, command) = LINKS
        .into_iter()
        .find(|(name, _)| is_called(arguments, name))?;
    let flag = arguments.get(2)?;
    (command != NODE && (flag == "--version" || flag == "-V")).then_some(name)
}

/// Moves a command of [`WITH_CLIENT_FLAGS`] to the front. As with the client's commands, these
/// flags can come before it.
fn put_command_first(arguments: &mut [OsString]) {
    let is_command = |at: &usize| {
        WITH_CLIENT_FLAGS.iter().any(|name| arguments[*at] == *name)
            // The word could also be a value, or a key.
            && Cli::parser(PROGRAM)
                .try_get_matches_from(&arguments[..*at])
                .is_ok_and(|before| before.subcommand().is_none())
    };
    if let Some(at) = (2..arguments.len()).find(is_command) {
        arguments[1..=at].rotate_right(1);
    }
}

/// Whether a command line that starts with this word is parsed here: one of our subcommands, or a
/// global flag.
fn is_own(word: Option<&OsString>) -> bool {
    let Some(word) = word.and_then(|word| word.to_str()) else {
        return true;
    };
    HELP_WORDS.contains(&word)
        || matches!(word, "--version" | "-V")
        || Own::command().find_subcommand(word).is_some()
}

/// Rewrites the command line of a node to the form that clap expects.
fn node_arguments(
    arguments: &[OsString],
    warnings: &mut Vec<String>,
) -> anyhow::Result<Vec<OsString>> {
    let (before, of_node) = arguments.split_at(2);
    if of_node
        .iter()
        .any(|word| word == "--version" || word == "-version")
    {
        outln!("{}", like_etcd::version().trim_end());
        if let Some(commit) = version::COMMIT {
            outln!("Git SHA: {commit}");
        }
        std::process::exit(0);
    }
    variables::check_those_of_etcd(&command(), warnings)?;
    // As in etcd, an empty variable counts as missing.
    let variable = |name: &str| {
        let value = std::env::var_os(name)?.to_string_lossy().into_owned();
        let is_name = name == "ETCD_NAME" && !value.is_empty();
        (is_name || !settings::is_blank(&value)).then_some(value)
    };
    let read = |path: &Path| kv_input::read_text(path, CONFIG_FILE_BYTES_MAX);
    let of_node = like_etcd::translate(
        &command(),
        of_node.to_vec(),
        variable,
        read,
        &mut |warning| warnings.push(warning),
    )?;
    Ok([before, &of_node].concat())
}

fn parse_own(arguments: &[OsString], warnings: &mut Vec<String>) -> OwnCommand {
    let is_node = arguments.get(1).is_some_and(|command| command == NODE);
    warnings.extend(variables::unknown(&Own::command(), &command(), is_node));
    let arguments = if is_node {
        match node_arguments(arguments, warnings) {
            Ok(arguments) => arguments,
            Err(error) => {
                usage::report(&command(), &Usage(error).into());
                std::process::exit(usage::EXIT_CODE.into());
            }
        }
    } else {
        arguments.to_vec()
    };
    // A node needs its name as it is written, to find the directory that a release before 0.1.2 has
    // named after it.
    let is_setting = |arg: &Arg| !(is_node && arg.get_id() == "name");
    // Parses with all commands, so that the help contains the client's. Only ours can get here.
    let parser = with_concise_help(whole());
    #[cfg(feature = "demo")]
    let parser = with_fault_help(parser, &arguments);
    let matches = match settings::matches(parser, &arguments, is_setting, &mut |warning| {
        warnings.push(warning)
    }) {
        Ok(matches) => matches,
        Err(error) => {
            // The warnings may explain why a flag is missing.
            warnings.iter().for_each(|warning| errln!("{warning}"));
            let words = arguments.get(1..).unwrap_or_default();
            usage::exit(&command(), &with_safe_suggestions(error, &whole(), words))
        }
    };
    match <Own as clap::FromArgMatches>::from_arg_matches(&matches) {
        Ok(own) => own.command,
        Err(error) => usage::exit(&command(), &error),
    }
}

/// Makes `quorate chaos FAULT --help` describe that fault.
#[cfg(feature = "demo")]
fn with_fault_help(parser: Command, arguments: &[OsString]) -> Command {
    match arguments {
        [_, command, rest @ ..] if command == "chaos" => parser.mut_subcommand("chaos", |chaos| {
            quorate_chaos::internals::with_fault_help(chaos, rest)
        }),
        _ => parser,
    }
}

/// The subcommand that this process runs, or the whole command if it is not one of ours.
pub(crate) fn command() -> Command {
    let own = Own::command();
    let word = arguments().into_iter().nth(1).unwrap_or_default();
    own.find_subcommand(word).cloned().unwrap_or(own)
}

/// Our command with the client's subcommands, each of which has the client's global options.
pub(crate) fn whole() -> Command {
    let client = Cli::parser(PROGRAM);
    let own = kv_cli::without_empty_variables(Own::command());
    let about_client =
        |text: &str| format!("For the client's commands, such as get, put and status:\n\n{text}");
    let mut whole = own
        .after_help(about_client(kv_cli::after_help()))
        .after_long_help(about_client(&kv_cli::after_long_help(PROGRAM)));
    for command in client.get_subcommands() {
        if whole.find_subcommand(command.get_name()).is_none() && command.get_name() != "help" {
            let globals = client
                .get_arguments()
                .filter(|argument| argument.is_global_set())
                .cloned();
            whole = whole.subcommand(
                command
                    .clone()
                    .args(globals)
                    .display_order(CLIENT_COMMANDS_FROM),
            );
        }
    }
    kv_cli::internals::with_grouped_help(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_command_is_well_formed() {
        whole().debug_assert();
    }

    /// See tests/surface/README.md. This test is here because no other crate can see the commands.
    #[test]
    fn commands_flags_and_their_variables_remain() {
        use quorate_surface::{CommandLine, Kind, check};

        let line = CommandLine::of(PROGRAM, whole());
        // etcd's variables are not in clap's tree, but a node asks for each of them.
        let variables = std::cell::RefCell::new(line.variables);
        let asked = |name: &str| {
            if name.starts_with("ETCD_") {
                variables
                    .borrow_mut()
                    .insert(format!("{name} is read by {PROGRAM} {NODE}"));
            }
            None
        };
        let node = whole().find_subcommand(NODE).cloned().unwrap();
        like_etcd::rewrite(&node, [], asked, |_| Ok(String::new())).unwrap();
        check(Kind::Commands, &line.commands).unwrap();
        check(Kind::Flags, &line.flags).unwrap();
        check(Kind::FlagVariables, &variables.into_inner()).unwrap();
    }

    #[test]
    fn the_help_lists_every_command_once_in_a_group() {
        let client = Cli::read(CLIENT, "1", &[CLIENT.into(), "--help".into()]);
        for (mut command, help) in [
            (whole(), whole().render_help().to_string()),
            (Cli::parser(CLIENT), client.unwrap_err().to_string()),
        ] {
            let (_, groups) = help.split_once("Usage:").unwrap();
            let (groups, _) = groups.split_once("Options:").unwrap();
            assert!(
                !groups.contains("Other commands:"),
                "add them to GROUPS: {help}"
            );
            assert!(groups.contains("\nKeys:\n  get "), "{help}");
            let name = |line| str::strip_prefix(line, "  ")?.split(' ').next();
            let mut listed: Vec<_> = groups
                .lines()
                .filter_map(name)
                .filter(|name| !name.is_empty())
                .collect();
            listed.sort_unstable();
            command.build();
            let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
            all.sort_unstable();
            assert_eq!(listed, all);
        }
    }

    #[test]
    fn the_help_has_the_exit_codes_of_the_clients_commands() {
        let help = whole().render_long_help().to_string();
        assert!(
            help.contains("\n  7  ") && help.contains("  quorate put greeting hello"),
            "{help}"
        );
        assert!(!help.contains("kv-client"), "{help}");
        assert!(
            whole()
                .render_help()
                .to_string()
                .contains("7 outcome unknown")
        );
    }

    #[test]
    fn the_clients_flags_can_come_before_our_commands_that_have_them() {
        let moved = |line: &str| {
            let mut words: Vec<_> = line.split(' ').map(OsString::from).collect();
            put_command_first(&mut words);
            words.join(" ".as_ref())
        };
        assert_eq!(
            moved("q --user services -w json services"),
            "q services --user services -w json"
        );
        for line in [
            "q get services",
            "q -w json get services",
            "q announce services",
            "q",
        ] {
            assert_eq!(moved(line), line);
        }
    }

    #[test]
    fn links_to_servers_have_a_version() {
        let asked = |words: [&str; 3]| link_asked_for_version(&words.map(OsString::from));
        assert_eq!(asked(["/bin/webapp", "web", "--version"]), Some("webapp"));
        assert_eq!(
            asked(["loadbalancer", "balancer", "-V"]),
            Some("loadbalancer")
        );
        assert_eq!(asked(["loadbalancer", "balancer", "-h"]), None);
        assert_eq!(asked(["etcd", "node", "--version"]), None);
    }

    #[test]
    fn the_first_word_decides_whose_command_line_it_is() {
        let own = |word: &str| is_own(Some(&OsString::from(word)));
        assert!(own("demo") && own("node") && own("--help") && own("completion"));
        assert!(!own("get") && !own("--endpoints") && !own("nonsense"));
        assert!(is_own(None), "no word at all: help");
    }
}
