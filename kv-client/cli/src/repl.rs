//! An interactive prompt with history and completion.

mod history;

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::IsTerminal;

use clap::FromArgMatches;
use futures::future::LocalBoxFuture;
use kv_process::{errln, output::is_closed as is_stdout_closed};
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::groups::with_grouped_help;
use super::{
    args::{Action, Cli},
    bench::BenchCommand,
    commands::CommandResult,
    exit::{Exit, Failure},
    global::Global,
    help::{concise::with_concise_help, suggestions::with_safe_suggestions},
    interrupts::cancel_unless_handled,
    lines::{LineSource, SharedStdin},
    words::{self, shell},
};

/// Also replaces the program's name in help texts and errors.
const PROMPT: &str = "kv>";
/// See [`has_ambiguous_value`].
const AMBIGUOUS_VALUE_MESSAGE: &str = "the value would lose quotes or backslashes: put all of it in single quotes to keep them, or leave them out";

/// Runs a command, and prints its error, if any.
pub(super) type ExecuteFn = fn(Cli) -> LocalBoxFuture<'static, Exit>;

/// Reads and runs commands until the end of the input.
pub(super) async fn run(global: &Global, execute: ExecuteFn) -> CommandResult {
    let interpreter = CommandInterpreter::new(inherited_flags(std::env::args_os().skip(1)));
    if std::io::stdin().is_terminal() {
        run_interactive(&interpreter, global, execute).await
    } else {
        run_script(&interpreter, global, execute).await
    }
}

/// Runs the commands typed at the terminal. The exit code is 0, because the user has already seen
/// each error.
async fn run_interactive(
    interpreter: &CommandInterpreter,
    global: &Global,
    execute: ExecuteFn,
) -> CommandResult {
    let config = Config::builder()
        .max_history_size(history::LINES_MAX)
        .and_then(|builder| builder.history_ignore_dups(true))
        .map_err(terminal_failure)?
        .history_ignore_space(true)
        .completion_type(rustyline::CompletionType::List)
        .build();
    let mut editor: Editor<CommandCompleter, FileHistory> =
        Editor::with_config(config).map_err(terminal_failure)?;
    editor.set_helper(Some(CommandCompleter(interpreter.parser.clone())));
    let history_file = history::load(editor.history_mut());

    loop {
        match tokio::task::block_in_place(|| editor.readline(&format!("{PROMPT} "))) {
            Ok(line) => {
                if history::should_record(&line) {
                    let _ = editor.add_history_entry(&line);
                }
                if matches!(
                    interpreter.run_line(&line, global, execute).await,
                    LineResult::Quit
                ) || is_stdout_closed()
                {
                    break;
                }
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(terminal_failure(error)),
        }
    }

    if let Some(history_file) = &history_file
        && let Err(error) = editor.save_history(history_file)
    {
        tracing::debug!(%error, "cannot save the history");
    }
    Ok(Exit::Ok)
}

/// Runs the lines of a file or pipe. The exit code is that of the last command that failed.
async fn run_script(
    interpreter: &CommandInterpreter,
    global: &Global,
    execute: ExecuteFn,
) -> CommandResult {
    let script_failure = |message: String| {
        Failure::usage(
            message,
            "earlier commands have run; later commands have not",
        )
    };

    // The mark keeps commands such as `put` from consuming the rest of the script as their input.
    let mut lines = SharedStdin::mark_as_repl_script();
    let mut exit = Exit::Ok;
    while let Some(line) = tokio::task::block_in_place(|| lines.next_line()).map_err(|error| {
        script_failure(format!("a line of standard input cannot be read: {error}"))
    })? {
        match interpreter.run_line(&line, global, execute).await {
            LineResult::Quit => break,
            LineResult::Finished(Exit::Ok) => {}
            // `txn` reads its requests from the following lines. If the script continued, they
            // would run as separate commands, regardless of the transaction's compares.
            LineResult::Finished(Exit::Usage) if is_transaction(interpreter, &line) => {
                return Err(script_failure(
                    "the script ends at this invalid transaction".to_owned(),
                ));
            }
            LineResult::Finished(failed) => exit = failed,
        }
        if is_stdout_closed() {
            break;
        }
    }

    Ok(exit)
}

/// Whether a line is the command `txn`, or an invalid attempt at it.
fn is_transaction(interpreter: &CommandInterpreter, line: &str) -> bool {
    match interpreter.parse_line(line) {
        ParsedLine::Command(cli) => matches!(cli.action, Some(Action::Txn(_))),
        _ => line.split_whitespace().next() == Some("txn"),
    }
}

/// The result of a line.
enum LineResult {
    Finished(Exit),
    Quit,
}

/// Parses and runs the lines of the prompt.
pub(crate) struct CommandInterpreter {
    parser: clap::Command,
    /// The flags of this program's own command line, which apply to every line.
    flags: Vec<OsString>,
}

/// A parsed line.
pub(crate) enum ParsedLine {
    /// An empty line.
    Empty,
    /// `exit` or `quit`.
    Quit,
    /// A command.
    Command(Box<Cli>),
    /// Not a command, and why.
    Invalid(String),
    /// Output of clap: an error, or the requested help.
    Usage(clap::Error),
}

impl CommandInterpreter {
    /// Creates an interpreter that adds these flags to each command.
    pub(crate) fn new(flags: Vec<OsString>) -> CommandInterpreter {
        CommandInterpreter {
            parser: with_concise_help(with_grouped_help(Cli::parser(PROMPT))).no_binary_name(true),
            flags,
        }
    }

    pub(crate) fn parse_line(&self, line: &str) -> ParsedLine {
        let words = match shell::split(line) {
            Ok(words) => words,
            Err(error) => return ParsedLine::Invalid(error.to_string()),
        };
        match words.first().map(|word| word.text.as_str()) {
            None => return ParsedLine::Empty,
            Some("exit" | "quit") => return ParsedLine::Quit,
            Some("repl") => return ParsedLine::Invalid("the prompt is already running".to_owned()),
            Some(_) => {}
        }

        let texts = words.iter().map(|word| OsString::from(&word.text));
        let arguments: Vec<_> = self.flags.iter().cloned().chain(texts).collect();
        let parsed = self
            .parser
            .clone()
            .try_get_matches_from(&arguments)
            .and_then(|matches| Cli::from_arg_matches(&matches));

        match parsed {
            Ok(cli) if has_ambiguous_value(&cli, &words) => {
                ParsedLine::Invalid(AMBIGUOUS_VALUE_MESSAGE.to_owned())
            }
            Ok(cli) if matches!(cli.action, Some(Action::Bench(BenchCommand::Kube(_)))) => {
                ParsedLine::Invalid("bench kube does not run at the prompt".to_owned())
            }
            Ok(cli) => ParsedLine::Command(Box::new(cli)),
            // This replaces clap's suggestions, so that a typo never leads to a dangerous one.
            Err(error) => ParsedLine::Usage(with_safe_suggestions(error, &self.parser, &arguments)),
        }
    }

    async fn run_line(&self, line: &str, global: &Global, execute: ExecuteFn) -> LineResult {
        match self.parse_line(line) {
            ParsedLine::Empty => LineResult::Finished(Exit::Ok),
            ParsedLine::Quit => LineResult::Quit,
            ParsedLine::Command(cli) => {
                LineResult::Finished(run_command(*cli, global, execute).await)
            }
            ParsedLine::Invalid(reason) => {
                errln!("error: {reason}{}", words::suspicious_char_note(line));
                LineResult::Finished(Exit::Usage)
            }
            ParsedLine::Usage(error) => {
                let _ = error.print();
                let note = words::suspicious_char_note(line);
                if !note.is_empty() {
                    errln!("{}", note.trim_start());
                }
                // clap also returns requested help as an error, but prints it to standard output.
                LineResult::Finished(if error.use_stderr() {
                    Exit::Usage
                } else {
                    Exit::Ok
                })
            }
        }
    }
}

/// Whether a command would store a value such as `name="x"`. The prompt removes its quotes as a
/// shell does, whereas `txn` keeps them, so it is unclear which the user wants.
fn has_ambiguous_value(cli: &Cli, words: &[shell::Word]) -> bool {
    let value = match &cli.action {
        Some(Action::Put(args)) => &args.write.value,
        Some(Action::Elect(elect)) => &elect.proposal,
        _ => &None,
    };

    let mut ambiguous_words = words.iter().filter(|word| word.is_ambiguous);
    ambiguous_words.any(|word| value.as_deref() == Some(word.text.as_bytes()))
}

/// Runs one command. An interrupt ends it, unless the command has to clean up and handles
/// interrupts itself.
async fn run_command(mut cli: Cli, global: &Global, execute: ExecuteFn) -> Exit {
    // A command reuses the password that the prompt was started with, unless it names another user
    // or password.
    if cli.global.password.is_none() && cli.global.user == global.user {
        cli.global.password.clone_from(&global.password);
        cli.global.is_password_from_file = global.is_password_from_file;
    }

    let ctrl_c = async {
        if tokio::signal::ctrl_c().await.is_err() {
            // Without a handler, the signal ends the whole process.
            std::future::pending::<()>().await;
        }
    };
    let exit = cancel_unless_handled(execute(cli), ctrl_c).await;
    exit.unwrap_or_else(|| {
        errln!("interrupted");
        Exit::Other
    })
}

/// The arguments of this process without the word `repl`.
fn inherited_flags(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = words.collect();
    if let Some(index) = words.iter().position(|word| word == "repl") {
        words.remove(index);
    }
    words
}

fn terminal_failure(error: ReadlineError) -> Failure {
    Failure::new(
        Exit::Other,
        format!("the terminal cannot be used: {error}"),
        "run each command separately",
    )
}

/// Completes the names of commands and flags.
pub(crate) struct CommandCompleter(pub(crate) clap::Command);

impl CommandCompleter {
    /// The possible completions of the last word in a line.
    pub(crate) fn candidates(&self, line: &str) -> Vec<String> {
        let CommandCompleter(root_command) = self;
        let mut command = root_command;
        let (complete_words, partial_word) =
            line.rsplit_once(char::is_whitespace).unwrap_or(("", line));
        for word in complete_words.split_whitespace() {
            if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
            }
        }

        let names = command
            .get_subcommands()
            .map(|command| command.get_name().to_owned());
        let flags = command
            .get_arguments()
            .chain(
                root_command
                    .get_arguments()
                    .filter(|argument| argument.is_global_set()),
            )
            .flat_map(|argument| argument.get_long_and_visible_aliases().unwrap_or_default())
            .map(|long| format!("--{long}"));

        let mut candidates: Vec<String> = if partial_word.starts_with('-') {
            flags
                .filter(|name| name.starts_with(partial_word))
                .collect()
        } else {
            names
                .filter(|name| name.starts_with(partial_word))
                .collect()
        };
        candidates.sort();
        candidates.dedup();
        candidates
    }
}

/// The byte offset of the word that is being typed at the end of `line`.
fn last_word_start(line: &str) -> usize {
    line.trim_end_matches(|c: char| !c.is_whitespace()).len()
}

impl Completer for CommandCompleter {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        end: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let line = &line[..end];
        let start = last_word_start(line);
        let pairs = self.candidates(line).into_iter().map(|name| Pair {
            display: name.clone(),
            replacement: name + " ",
        });
        Ok((start, pairs.collect()))
    }
}

impl Hinter for CommandCompleter {
    type Hint = String;
}

impl Highlighter for CommandCompleter {
    fn highlight<'l>(&self, line: &'l str, _: usize) -> Cow<'l, str> {
        Cow::Borrowed(line)
    }
}

impl Validator for CommandCompleter {}

impl Helper for CommandCompleter {}

#[cfg(test)]
mod tests {
    use super::{CommandCompleter, inherited_flags, last_word_start};
    use crate::args::Cli;

    #[test]
    fn completes_commands_and_flags() {
        let completer = CommandCompleter(Cli::parser("kv-client"));
        assert_eq!(completer.candidates("ge"), ["get"]);
        assert_eq!(completer.candidates("lease gr"), ["grant"]);
        assert_eq!(completer.candidates("get k --pre"), ["--prefix"]);
        assert_eq!(completer.candidates("lease list --endp"), ["--endpoints"]);
        assert!(completer.candidates("").contains(&"watch".to_owned()));
        assert!(completer.candidates("get k ").is_empty());
    }

    #[test]
    fn the_last_word_starts_after_a_space_of_any_length() {
        assert_eq!(last_word_start("ge"), 0);
        assert_eq!(last_word_start("lease gr"), 6);
        assert_eq!(last_word_start("lease\u{3000}gr"), 8);
    }

    #[test]
    fn inherited_flags_omit_the_repl_subcommand() {
        let words = ["--endpoints", "a:1", "repl", "-w", "json"].map(Into::into);
        assert_eq!(
            inherited_flags(words.into_iter()),
            ["--endpoints", "a:1", "-w", "json"]
        );
    }
}
