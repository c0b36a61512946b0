//! The command line of `quorate`: its own subcommands, and all commands of the client.
//!
//! The client's commands keep their own parser and global options: `quorate get k` equals
//! `kv-client get k`. The first word of a command line selects the parser. If this program is
//! called through a link named `kv-node`, `kv-client`, `loadbalancer` or `webapp`, it behaves like
//! that program. As `etcd`, it is a node, and as `etcdctl`, the client.

#[cfg(test)]
mod surface_tests;
#[cfg(test)]
mod typo_tests;

use std::ffi::OsString;
use std::path::Path;

use clap::{Arg, Command, CommandFactory, Parser, Subcommand, error::ErrorKind};
use kv_cli::{Cli, with_concise_help, with_safe_suggestions};
use kv_node::cli::like_etcd;
use kv_process::{errln, outln, settings};
use loadbalancer::commands;

use crate::{
    certs, health,
    services::{self, WithClientFlags},
    usage::{self, UsageError},
    variables, version,
};

/// The name of this program in help texts.
const PROGRAM: &str = "quorate";

/// The limit for `--config-file`. etcd's sample, with all its comments, has 4 KiB.
const CONFIG_FILE_BYTES_MAX: usize = 1 << 20;

/// Display order of the client's commands in the reference, after all of ours.
const CLIENT_DISPLAY_ORDER: usize = 100;

/// Replicated, strongly consistent key-value store that any etcd v3 client can use.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = version::text(), arg_required_else_help = true)]
struct MainCli {
    #[command(subcommand)]
    command: MainCommand,
}

/// The subcommands that are not the client's.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant)] // There is only one value, so its size does not matter.
pub(crate) enum MainCommand {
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
    Salvage(kv_node::salvage::Args),
    /// Run the load balancer
    Balancer(ServerArgs<loadbalancer::Args>),
    /// Run any HTTP or gRPC server, and announce it to the balancers
    #[command(after_help = services::ANNOUNCE_HELP, mut_arg("write_out", |flag| flag.hide(true)))]
    Announce(ServerArgs<WithClientFlags<commands::announce::Args>>),
    /// List the announced services, their instances and their health
    #[command(after_help = services::SERVICES_HELP)]
    #[command(mut_arg("write_out", |flag| flag.help("Output format: table or json [default: table]").hide_possible_values(true)))]
    Services(WithClientFlags<commands::ProbeArgs>),
    /// Run the web app
    Web(ServerArgs<webapp::Args>),
    /// Inject faults into a cluster under load, and check its guarantees
    #[cfg(feature = "demo")]
    Chaos(quorate_chaos::cli::Args),
    /// Create, renew and revoke TLS certificates for nodes, balancers, web apps and clients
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
pub(crate) struct ServerArgs<A: clap::Args> {
    /// The server's own arguments.
    #[command(flatten)]
    pub(crate) args: A,
    /// What to log to stderr: error, warn, info, debug, or levels per module, such as
    /// webapp=debug,info
    #[arg(
        long,
        env = "QUORATE_LOG_LEVEL",
        value_name = "LEVEL",
        default_value = "info",
        // Otherwise the last heading of `args` would continue.
        help_heading = None
    )]
    pub(crate) log_level: String,
}

/// The command that accepts etcd's command lines.
pub(crate) const NODE: &str = "node";
/// Our commands that have the client's global flags.
const COMMANDS_WITH_CLIENT_FLAGS: [&str; 2] = ["announce", "services"];
/// The first words that ask for help.
const HELP_WORDS: [&str; 3] = ["help", "--help", "-h"];
/// Names of links to this program, and the commands that they run.
const SERVER_LINKS: [(&str, &str); 4] = [
    (ETCD, NODE),
    ("kv-node", NODE),
    ("loadbalancer", "balancer"),
    ("webapp", "web"),
];
/// The name of a link that provides only the client's commands.
const CLIENT: &str = "kv-client";
/// The name of a link that behaves like etcd.
const ETCD: &str = "etcd";
/// The name of a link that behaves like etcd's client.
const ETCDCTL: &str = "etcdctl";

/// The arguments of this process. If it was called through one of the [`SERVER_LINKS`], the link's
/// command is inserted after the program name.
fn arguments_with_implied_command() -> Vec<OsString> {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let wants_completion = arguments.get(1).is_some_and(|word| word == "completion");
    // `completion` stays the command under every name, because the servers have no such subcommand.
    if let Some((_, command)) = server_link(&arguments)
        && !wants_completion
    {
        arguments.insert(1, command.into());
    }
    arguments
}

/// The entry of [`SERVER_LINKS`] through which this program was called, if any.
fn server_link(arguments: &[OsString]) -> Option<(&'static str, &'static str)> {
    SERVER_LINKS
        .into_iter()
        .find(|(name, _)| is_invoked_as(arguments, name))
}

/// Whether this program was called through a link named `etcdctl`.
pub(crate) fn is_etcdctl() -> bool {
    is_invoked_as(&arguments_with_implied_command(), ETCDCTL)
}

/// Whether this program was called through a link named `etcd`.
fn is_etcd() -> bool {
    is_invoked_as(&arguments_with_implied_command(), ETCD)
}

fn is_invoked_as(arguments: &[OsString], name: &str) -> bool {
    let program = arguments.first().map(Path::new);
    program
        .and_then(Path::file_name)
        .is_some_and(|file_name| file_name == name)
}

/// A parsed command line.
pub(crate) enum Invocation {
    /// One of our own commands, and warnings about its command line, for the log.
    Main(Box<MainCommand>, Vec<String>),
    /// One of the client's commands.
    Client(Box<Cli>),
}

/// Parses this process's arguments. Prints help and errors, and then exits.
pub(crate) fn parse() -> Invocation {
    let mut arguments = arguments_with_implied_command();
    if let Some(link) = link_name_if_version_requested(&arguments) {
        outln!("{link} {}", version::text());
        std::process::exit(0);
    }

    let program = client_link_name(&arguments).unwrap_or(PROGRAM);
    // `kv-client` has only the client's commands. `etcdctl` also accepts ours, but shows the
    // client's help.
    if program != CLIENT {
        move_command_before_client_flags(&mut arguments);
    }

    let wants_help = arguments
        .get(1)
        .is_some_and(|word| HELP_WORDS.iter().any(|help| word == help));
    let is_client = program == CLIENT || (program == ETCDCTL && wants_help);
    if !is_client && is_main_command(arguments.get(1)) {
        let mut warnings = Vec::new();
        let command = parse_main_command(&arguments, &mut warnings);
        return Invocation::Main(Box::new(command), warnings);
    }

    let client = parse_client_command(program, &arguments);
    match client.completion_shell() {
        Some(shell) => Invocation::Main(Box::new(MainCommand::Completion { shell }), Vec::new()),
        None => Invocation::Client(Box::new(client)),
    }
}

/// The name of the link, if it stands for the client.
fn client_link_name(arguments: &[OsString]) -> Option<&'static str> {
    [CLIENT, ETCDCTL]
        .into_iter()
        .find(|name| is_invoked_as(arguments, name))
}

fn parse_client_command(program: &str, arguments: &[OsString]) -> Cli {
    let mut error = match Cli::read(program, &version::text(), arguments) {
        Ok(client) => return client,
        Err(error) => error,
    };

    // An unknown word may be a misspelling of one of our own commands, which the client does not
    // know.
    if program == PROGRAM
        && error.kind() == ErrorKind::InvalidSubcommand
        && let Err(full_error) = full_parser().try_get_matches_from(arguments)
        && full_error.kind() == ErrorKind::InvalidSubcommand
    {
        // Unlike clap's suggestions, these avoid destructive commands and flags.
        error = with_safe_suggestions(full_error, &full_parser(), &arguments[1..]);
    }

    // If the invalid command is `snapshot restore`, its target directory is marked as an unfinished
    // restore. Otherwise a node that is started there would come up without data.
    Cli::mark_rejected_restore(arguments, is_etcdctl());
    usage::print_and_exit(&current_command(), &error)
}

/// The commands and flags that a shell should complete for the name under which this program was
/// called.
pub(crate) fn completion_parser() -> Command {
    let arguments = arguments_with_implied_command();
    if let Some(name) = client_link_name(&arguments) {
        return Cli::parser(name);
    }

    let parser = full_parser();
    if let Some((name, command)) = server_link(&arguments)
        && let Some(server) = parser.find_subcommand(command)
    {
        return server.clone().name(name);
    }

    // The client's flags can come before its commands, but servers must not inherit them.
    let client = Cli::parser(PROGRAM);
    parser.args(
        client
            .get_arguments()
            .map(|flag| flag.clone().global(false)),
    )
}

/// The name of the server link, if the command line is like `webapp --version`.
///
/// The caller must print the version itself, because subcommands have no `--version` flag. A node
/// is excluded, because it prints its version in etcd's format.
fn link_name_if_version_requested(arguments: &[OsString]) -> Option<&'static str> {
    let (name, command) = server_link(arguments)?;
    // The program name and the link's command come first.
    let flag = arguments.get(2)?;
    let wants_version = flag == "--version" || flag == "-V";
    (wants_version && command != NODE).then_some(name)
}

/// Moves a command of [`COMMANDS_WITH_CLIENT_FLAGS`] to the front. As with the client's commands,
/// these flags can come before it.
fn move_command_before_client_flags(arguments: &mut [OsString]) {
    for index in 2..arguments.len() {
        if !COMMANDS_WITH_CLIENT_FLAGS
            .iter()
            .any(|name| arguments[index] == *name)
        {
            continue;
        }

        // The word could also be the value of a flag, or a key. It is the command only if the words
        // before it parse as complete flags, without another command.
        let preceding = Cli::parser(PROGRAM).try_get_matches_from(&arguments[..index]);
        if preceding.is_ok_and(|matches| matches.subcommand().is_none()) {
            arguments[1..=index].rotate_right(1);
            return;
        }
    }
}

/// Whether a command line that starts with this word goes to our parser instead of the client's:
/// the word is one of our subcommands, or asks for help or the version. Our parser also handles an
/// empty command line, and a word that is not UTF-8.
fn is_main_command(word: Option<&OsString>) -> bool {
    let Some(word) = word.and_then(|word| word.to_str()) else {
        return true;
    };
    HELP_WORDS.contains(&word)
        || matches!(word, "--version" | "-V")
        || MainCli::command().find_subcommand(word).is_some()
}

/// Rewrites the command line of a node to the form that clap expects. If it asks for the version,
/// prints that in etcd's format and exits.
fn translate_node_arguments(
    arguments: &[OsString],
    warnings: &mut Vec<String>,
) -> anyhow::Result<Vec<OsString>> {
    let (program_and_command, node_flags) = arguments.split_at(2);
    if node_flags
        .iter()
        .any(|word| word == "--version" || word == "-version")
    {
        outln!("{}", like_etcd::version().trim_end());
        if let Some(commit) = version::COMMIT {
            outln!("Git SHA: {commit}");
        }
        std::process::exit(0);
    }

    variables::check_etcd_variables(&current_command(), warnings)?;
    let link_flag =
        is_etcd().then(|| OsString::from(format!("--{}", kv_node::cli::ETCD_LINK_FLAG)));
    let node_flags = like_etcd::translate(
        &current_command(),
        link_flag.into_iter().chain(node_flags.iter().cloned()),
        read_nonblank_variable,
        |path: &Path| kv_input::read_text(path, CONFIG_FILE_BYTES_MAX),
        &mut |warning| warnings.push(warning),
    )?;
    Ok([program_and_command, &node_flags].concat())
}

/// Reads an environment variable of a node. As in etcd, an empty one counts as missing.
fn read_nonblank_variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().into_owned();
    // A name of only spaces or quotes is kept, because a data directory may be named after it.
    let is_node_name = name == "ETCD_NAME" && !value.is_empty();
    if settings::is_blank(&value) && !is_node_name {
        return None;
    }
    Some(value)
}

fn parse_main_command(arguments: &[OsString], warnings: &mut Vec<String>) -> MainCommand {
    let is_node = arguments.get(1).is_some_and(|command| command == NODE);
    warnings.extend(variables::unknown_variables_warning(
        &MainCli::command(),
        &current_command(),
        is_node,
    ));

    let arguments = if is_node {
        match translate_node_arguments(arguments, warnings) {
            Ok(arguments) => arguments,
            Err(error) => {
                // `process::exit` takes no `ExitCode`.
                let _ = usage::report_error(&current_command(), &UsageError(error).into());
                std::process::exit(usage::EXIT_CODE.into());
            }
        }
    } else {
        arguments.to_vec()
    };

    // Parse with all commands, so that the help also lists those of the client. A client command
    // never reaches this point.
    let parser = with_concise_help(full_parser());
    #[cfg(feature = "demo")]
    let parser = with_fault_help(parser, &arguments);

    // Normalization removes spaces and quotes around values. A node needs its name as it is
    // written, to find the directory that a release before 0.1.2 has named after it.
    let should_normalize = |arg: &Arg| !(is_node && arg.get_id() == "name");
    let result = settings::matches(parser, &arguments, should_normalize, &mut |warning| {
        warnings.push(warning)
    });
    let matches = match result {
        Ok(matches) => matches,
        Err(error) => {
            // The warnings may explain why a flag is missing.
            for warning in warnings.iter() {
                errln!("{warning}");
            }
            let words = arguments.get(1..).unwrap_or_default();
            usage::print_and_exit(
                &current_command(),
                &with_safe_suggestions(error, &full_parser(), words),
            )
        }
    };

    let cli = refuse_ignored_settings(&matches)
        .and_then(|()| <MainCli as clap::FromArgMatches>::from_arg_matches(&matches));
    match cli {
        Ok(cli) => cli.command,
        Err(error) => usage::print_and_exit(&current_command(), &error),
    }
}

/// Fails if a setting would be ignored, and the command would then reach another cluster or protect
/// less.
fn refuse_ignored_settings(matches: &clap::ArgMatches) -> Result<(), clap::Error> {
    let root = MainCli::command();
    let Some((name, matches)) = matches.subcommand() else {
        return Ok(());
    };
    let Some(running) = root.find_subcommand(name) else {
        return Ok(());
    };

    if COMMANDS_WITH_CLIENT_FLAGS.contains(&name) {
        kv_cli::refuse_ignored_settings(running, matches)?;
    }
    // etcd starts despite unknown variables, and setups that run it may rely on that.
    let checks_etcd_variables = name == NODE && !is_etcd();
    variables::refuse_misspelled_variables(&root, running, matches, checks_etcd_variables)
        .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))
}

/// Makes `quorate chaos FAULT --help` describe that fault.
#[cfg(feature = "demo")]
fn with_fault_help(parser: Command, arguments: &[OsString]) -> Command {
    match arguments {
        [_, command, rest @ ..] if command == "chaos" => {
            parser.mut_subcommand("chaos", |chaos| quorate_chaos::with_fault_help(chaos, rest))
        }
        _ => parser,
    }
}

/// The subcommand that this process runs, or the whole command if it is not one of ours.
pub(crate) fn current_command() -> Command {
    let parser = MainCli::command();
    let word = arguments_with_implied_command()
        .into_iter()
        .nth(1)
        .unwrap_or_default();
    parser.find_subcommand(word).cloned().unwrap_or(parser)
}

/// Our command with the client's subcommands, each of which has the client's global options.
pub(crate) fn full_parser() -> Command {
    let client = Cli::parser(PROGRAM);
    // Empty environment variables count as missing.
    let main_parser = kv_cli::without_empty_variables(MainCli::command());
    let with_client_heading =
        |text: &str| format!("For the client's commands, such as get, put and status:\n\n{text}");
    let mut parser = main_parser
        .after_help(with_client_heading(kv_cli::after_help()))
        .after_long_help(with_client_heading(&kv_cli::after_long_help(PROGRAM)));

    for subcommand in client.get_subcommands() {
        let name = subcommand.get_name();
        if parser.find_subcommand(name).is_some() || name == "help" {
            continue;
        }

        let global_flags = client.get_arguments().filter(|flag| flag.is_global_set());
        let subcommand = subcommand.clone().args(global_flags.cloned());
        parser = parser.subcommand(subcommand.display_order(CLIENT_DISPLAY_ORDER));
    }

    kv_cli::with_grouped_help(parser)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_parser_is_well_formed() {
        full_parser().debug_assert();
    }

    #[test]
    fn the_help_lists_every_command_once_in_a_group() {
        let client = Cli::read(CLIENT, "1", &[CLIENT.into(), "--help".into()]);
        for (mut command, help) in [
            (full_parser(), full_parser().render_help().to_string()),
            (Cli::parser(CLIENT), client.unwrap_err().to_string()),
        ] {
            let (_, groups) = help.split_once("Usage:").unwrap();
            let (groups, _) = groups.split_once("Options:").unwrap();
            assert!(
                !groups.contains("Other commands:"),
                "add them to GROUPS in command_table.rs: {help}"
            );
            assert!(groups.contains("\nKeys:\n  get "), "{help}");

            let mut listed: Vec<_> = groups
                .lines()
                .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
                .filter(|name| !name.is_empty())
                .collect();
            listed.sort_unstable();

            command.build();
            let mut expected: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
            expected.sort_unstable();
            assert_eq!(listed, expected);
        }
    }

    #[test]
    fn the_help_has_the_exit_codes_of_the_clients_commands() {
        let help = full_parser().render_long_help().to_string();
        assert!(
            help.contains("\n  7  ") && help.contains("  quorate put greeting hello"),
            "{help}"
        );
        assert!(!help.contains("kv-client"), "{help}");

        assert!(
            full_parser()
                .render_help()
                .to_string()
                .contains("7 outcome unknown")
        );
    }

    #[test]
    fn the_clients_flags_can_come_before_our_commands_that_have_them() {
        let reorder = |line: &str| {
            let mut words: Vec<_> = line.split(' ').map(OsString::from).collect();
            move_command_before_client_flags(&mut words);
            words.join(" ".as_ref())
        };

        assert_eq!(
            reorder("q --user services -w json services"),
            "q services --user services -w json"
        );

        for line in [
            "q get services",
            "q -w json get services",
            "q announce services",
            "q",
        ] {
            assert_eq!(reorder(line), line);
        }
    }

    #[test]
    fn links_to_servers_have_a_version() {
        let link_name =
            |words: [&str; 3]| link_name_if_version_requested(&words.map(OsString::from));
        assert_eq!(
            link_name(["/bin/webapp", "web", "--version"]),
            Some("webapp")
        );
        assert_eq!(
            link_name(["loadbalancer", "balancer", "-V"]),
            Some("loadbalancer")
        );
        assert_eq!(link_name(["loadbalancer", "balancer", "-h"]), None);
        assert_eq!(link_name(["etcd", "node", "--version"]), None);
    }

    #[test]
    fn first_word_selects_the_parser() {
        let is_main = |word: &str| is_main_command(Some(&OsString::from(word)));
        assert!(is_main("demo") && is_main("node") && is_main("--help") && is_main("completion"));
        assert!(!is_main("get") && !is_main("--endpoints") && !is_main("nonsense"));
        assert!(is_main_command(None), "no word at all: help");
    }
}
