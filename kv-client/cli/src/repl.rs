//! An interactive prompt with history and completion.

mod history;

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::IsTerminal;

use clap::FromArgMatches;
use futures::future::LocalBoxFuture;
use kv_process::{errln, output::is_closed};
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::groups::with_grouped_help;
use super::{
    args::{Action, BenchAction, Cli},
    commands::CommandResult,
    exit::{Exit, Failure},
    global::Global,
    help::{concise::with_concise_help, suggestions::with_safe_suggestions},
    lines::{LineSource, SharedStdin},
    words::{self, shell},
};

/// Also replaces the program's name in help texts and errors.
const PROMPT: &str = "kv>";
/// See [`has_doubtful_value`].
const DOUBTFUL: &str = "the value would lose quotes or backslashes: put all of it in single quotes to keep them, or leave them out";

/// Runs a command, and prints its error, if any.
pub(super) type Execute = fn(Cli) -> LocalBoxFuture<'static, Exit>;

/// Reads and runs commands until the end of the input.
pub(super) async fn run(global: &Global, execute: Execute) -> CommandResult {
    let commands = Commands::new(own_flags(std::env::args_os().skip(1)));
    if std::io::stdin().is_terminal() {
        prompt(&commands, global, execute).await
    } else {
        script(&commands, global, execute).await
    }
}

/// Runs what is typed. The exit code is 0, because all errors have been seen.
async fn prompt(commands: &Commands, global: &Global, execute: Execute) -> CommandResult {
    let config = Config::builder()
        .max_history_size(history::LINES_MAX)
        .and_then(|builder| builder.history_ignore_dups(true))
        .map_err(unusable)?
        .history_ignore_space(true)
        .completion_type(rustyline::CompletionType::List)
        .build();
    let mut editor: Editor<Words, FileHistory> = Editor::with_config(config).map_err(unusable)?;
    editor.set_helper(Some(Words(commands.parser.clone())));
    let file = history::load(editor.history_mut());
    loop {
        match tokio::task::block_in_place(|| editor.readline(&format!("{PROMPT} "))) {
            Ok(line) => {
                if history::keeps(&line) {
                    let _ = editor.add_history_entry(&line);
                }
                if matches!(commands.run(&line, global, execute).await, LineResult::Left)
                    || is_closed()
                {
                    break;
                }
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(unusable(error)),
        }
    }
    if let Some(file) = &file
        && let Err(error) = editor.save_history(file)
    {
        tracing::debug!(%error, "cannot save the history");
    }
    Ok(Exit::Ok)
}

/// Runs the lines of a file or pipe. The exit code is that of the last command that failed.
async fn script(commands: &Commands, global: &Global, execute: Execute) -> CommandResult {
    let stopped =
        |what: String| Failure::usage(what, "earlier commands have run; later commands have not");
    let mut lines = SharedStdin::for_commands();
    let mut exit = Exit::Ok;
    while let Some(line) = tokio::task::block_in_place(|| lines.next_line())
        .map_err(|error| stopped(format!("a line of standard input cannot be read: {error}")))?
    {
        match commands.run(&line, global, execute).await {
            LineResult::Left => break,
            LineResult::Ran(Exit::Ok) => {}
            // The requests of an invalid transaction would otherwise run as commands, whatever its
            // compares say.
            LineResult::Ran(Exit::Usage) if is_transaction(commands, &line) => {
                return Err(stopped(
                    "the script ends at this invalid transaction".to_owned(),
                ));
            }
            LineResult::Ran(failed) => exit = failed,
        }
        if is_closed() {
            break;
        }
    }
    Ok(exit)
}

/// Whether a line is the command `txn`, or an invalid attempt at it.
fn is_transaction(commands: &Commands, line: &str) -> bool {
    match commands.read(line) {
        Line::Command(line) => matches!(line.action, Some(Action::Txn(_))),
        _ => line.split_whitespace().next() == Some("txn"),
    }
}

/// The result of a line.
enum LineResult {
    Ran(Exit),
    Left,
}

/// The commands of the prompt.
pub(crate) struct Commands {
    parser: clap::Command,
    /// The flags of this program's own command line, which apply to every line.
    flags: Vec<OsString>,
}

/// A parsed line.
pub(crate) enum Line {
    /// An empty line.
    Empty,
    /// `exit` or `quit`.
    Leave,
    /// A command.
    Command(Box<Cli>),
    /// Not a command, and why.
    Wrong(String),
    /// Output of clap: an error, or the requested help.
    Usage(clap::Error),
}

impl Commands {
    /// Creates the commands. These flags are added to each of them.
    pub(crate) fn new(flags: Vec<OsString>) -> Commands {
        Commands {
            parser: with_concise_help(with_grouped_help(Cli::parser(PROMPT))).no_binary_name(true),
            flags,
        }
    }

    pub(crate) fn read(&self, line: &str) -> Line {
        let words = match shell::split(line) {
            Ok(words) => words,
            Err(error) => return Line::Wrong(error.to_string()),
        };
        match words.first().map(|word| word.text.as_str()) {
            None => return Line::Empty,
            Some("exit" | "quit") => return Line::Leave,
            Some("repl") => return Line::Wrong("the prompt is already running".to_owned()),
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
            Ok(line) if has_doubtful_value(&line, &words) => Line::Wrong(DOUBTFUL.to_owned()),
            Ok(line) if matches!(line.action, Some(Action::Bench(BenchAction::Kube(_)))) => {
                Line::Wrong("bench kube does not run at the prompt".to_owned())
            }
            Ok(line) => Line::Command(Box::new(line)),
            Err(error) => Line::Usage(with_safe_suggestions(error, &self.parser, &arguments)),
        }
    }

    async fn run(&self, line: &str, global: &Global, execute: Execute) -> LineResult {
        match self.read(line) {
            Line::Empty => LineResult::Ran(Exit::Ok),
            Line::Leave => LineResult::Left,
            Line::Command(line) => LineResult::Ran(one(*line, global, execute).await),
            Line::Wrong(why) => {
                errln!("error: {why}{}", words::note_on(line));
                LineResult::Ran(Exit::Usage)
            }
            Line::Usage(error) => {
                let _ = error.print();
                let note = words::note_on(line);
                if !note.is_empty() {
                    errln!("{}", note.trim_start());
                }
                LineResult::Ran(if error.use_stderr() {
                    Exit::Usage
                } else {
                    Exit::Ok
                })
            }
        }
    }
}

/// Whether a command would store a value such as `name="x"`, which is one text for a shell and
/// another for `txn`.
fn has_doubtful_value(line: &Cli, words: &[shell::Word]) -> bool {
    let value = match &line.action {
        Some(Action::Put { args, .. }) => &args.value,
        Some(Action::Elect(elect)) => &elect.proposal,
        _ => &None,
    };
    let mut doubtful = words.iter().filter(|word| word.is_doubtful);
    doubtful.any(|word| value.as_deref() == Some(word.text.as_bytes()))
}

/// Runs one command. An interrupt ends it, unless the command has to clean up and handles
/// interrupts itself.
async fn one(mut line: Cli, global: &Global, execute: Execute) -> Exit {
    let own = &mut line.global.released;
    if own.password.is_none() && own.user == global.user {
        own.password.clone_from(&global.password);
        line.global.is_password_from_file = global.is_password_from_file;
    }
    // Clients of etcd could not write until the next attempt if a move ended halfway.
    // During an edit, Ctrl-C is meant for the editor.
    let listens_itself = matches!(
        line.action,
        Some(Action::Lock(_) | Action::Elect(_) | Action::Migrate(_) | Action::Edit(_))
    );
    let command = execute(line);
    if listens_itself {
        return command.await;
    }
    tokio::select! {
        exit = command => exit,
        Ok(()) = tokio::signal::ctrl_c() => {
            errln!("interrupted");
            Exit::Other
        }
    }
}

/// The arguments of this process without the word `repl`.
fn own_flags(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = words.collect();
    if let Some(place) = words.iter().position(|word| word == "repl") {
        words.remove(place);
    }
    words
}

fn unusable(error: ReadlineError) -> Failure {
    Failure::new(
        Exit::Other,
        format!("the terminal cannot be used: {error}"),
        "run each command separately",
    )
}

/// Completes the names of commands and flags.
pub(crate) struct Words(pub(crate) clap::Command);

impl Words {
    /// The possible completions of the last word in a line.
    pub(crate) fn candidates(&self, line: &str) -> Vec<String> {
        let mut command = &self.0;
        let (before, last) = line.rsplit_once(char::is_whitespace).unwrap_or(("", line));
        for word in before.split_whitespace() {
            if let Some(found) = command.find_subcommand(word) {
                command = found;
            }
        }
        let names = command
            .get_subcommands()
            .map(|command| command.get_name().to_owned());
        let flags = command
            .get_arguments()
            .chain(
                self.0
                    .get_arguments()
                    .filter(|argument| argument.is_global_set()),
            )
            .flat_map(|argument| argument.get_long_and_visible_aliases().unwrap_or_default())
            .map(|long| format!("--{long}"));
        let mut found: Vec<String> = if last.starts_with('-') {
            flags.filter(|name| name.starts_with(last)).collect()
        } else {
            names.filter(|name| name.starts_with(last)).collect()
        };
        found.sort();
        found.dedup();
        found
    }
}

impl Completer for Words {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        end: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let line = &line[..end];
        let start = line.rfind(char::is_whitespace).map_or(0, |place| place + 1);
        let pair = |name: String| Pair {
            display: name.clone(),
            replacement: name + " ",
        };
        Ok((start, self.candidates(line).into_iter().map(pair).collect()))
    }
}

impl Hinter for Words {
    type Hint = String;
}

impl Highlighter for Words {
    fn highlight<'l>(&self, line: &'l str, _: usize) -> Cow<'l, str> {
        Cow::Borrowed(line)
    }
}

impl Validator for Words {}

impl Helper for Words {}

#[cfg(test)]
mod tests {
    use super::{Words, own_flags};
    use crate::args::Cli;

    #[test]
    fn completes_commands_and_flags() {
        let words = Words(Cli::parser("kv-client"));
        assert_eq!(words.candidates("ge"), ["get"]);
        assert_eq!(words.candidates("lease gr"), ["grant"]);
        assert_eq!(words.candidates("get k --pre"), ["--prefix"]);
        assert_eq!(words.candidates("lease list --endp"), ["--endpoints"]);
        assert!(words.candidates("").contains(&"watch".to_owned()));
        assert!(words.candidates("get k ").is_empty());
    }

    #[test]
    fn keeps_its_flags() {
        let words = ["--endpoints", "a:1", "repl", "-w", "json"].map(Into::into);
        assert_eq!(
            own_flags(words.into_iter()),
            ["--endpoints", "a:1", "-w", "json"]
        );
    }
}
