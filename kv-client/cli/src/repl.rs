//! An interactive prompt with history and completion.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;

use clap::{ArgMatches, FromArgMatches};
use kv_process::{errln, output::is_closed, private};
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::{
    args::{Args, Command},
    commands::Outcome,
    exit::{Exit, Failure},
    global::GlobalArgs,
    help,
    run::report,
};

/// Also replaces the program's name in help texts and errors.
const PROMPT: &str = "kv>";
/// Maximum number of lines in the history.
const HISTORY_LINES_MAX: usize = 1_000;
/// Lines with one of these may contain a password and are not saved in the history.
const SECRETS: [&str; 4] = ["passw", "--user", "--from-user", "user add"];

/// Reads and runs commands until the end of the input.
pub(super) async fn run(global: &GlobalArgs) -> Outcome {
    let commands = Commands::new(own_flags(std::env::args_os().skip(1)));
    let is_terminal = std::io::stdin().is_terminal();
    let config = Config::builder()
        .max_history_size(HISTORY_LINES_MAX)
        .and_then(|builder| builder.history_ignore_dups(true))
        .map_err(unusable)?
        .history_ignore_space(true)
        .completion_type(rustyline::CompletionType::List)
        .build();
    let mut editor: Editor<Words, FileHistory> = Editor::with_config(config).map_err(unusable)?;
    editor.set_helper(Some(Words(commands.parser.clone())));
    let history = is_terminal.then(history_file).flatten();
    if let Some(file) = &history {
        // The file does not exist at the first start.
        let _ = editor.load_history(file);
    }
    let mut exit = Exit::Ok;
    loop {
        match tokio::task::block_in_place(|| editor.readline(&format!("{PROMPT} "))) {
            Ok(line) => {
                if is_terminal && !SECRETS.iter().any(|secret| line.contains(secret)) {
                    let _ = editor.add_history_entry(&line);
                }
                match commands.run(&line, global).await {
                    LineResult::Left => break,
                    LineResult::Ran(Exit::Ok) => {}
                    LineResult::Ran(failed) => exit = failed,
                }
                if is_closed() {
                    break;
                }
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(unusable(error)),
        }
    }
    if let Some(file) = &history
        && let Err(error) = editor.save_history(file)
    {
        tracing::debug!(%error, "cannot save the history");
    }
    // At a terminal, all errors have already been shown.
    Ok(if is_terminal { Exit::Ok } else { exit })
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
    Command(Box<Args>),
    /// Not a command, and why.
    Wrong(&'static str),
    /// Output of clap: an error, or the requested help.
    Usage(clap::Error),
}

impl Commands {
    /// Creates the commands. These flags are added to each of them.
    pub(crate) fn new(flags: Vec<OsString>) -> Commands {
        Commands {
            parser: help::command(PROMPT).no_binary_name(true),
            flags,
        }
    }

    pub(crate) fn read(&self, line: &str) -> Line {
        let Some(words) = shlex::split(line) else {
            return Line::Wrong("a quote is not closed, or the line ends with a backslash");
        };
        match words.first().map(String::as_str) {
            None => return Line::Empty,
            Some("exit" | "quit") => return Line::Leave,
            Some("repl") => return Line::Wrong("the prompt is already running"),
            Some(_) => {}
        }
        let words = words.into_iter().map(OsString::from);
        let parsed = self
            .parser
            .clone()
            .try_get_matches_from(self.flags.iter().cloned().chain(words))
            .and_then(|matches: ArgMatches| Args::from_arg_matches(&matches));
        match parsed {
            Ok(args) => Line::Command(Box::new(args)),
            Err(error) => Line::Usage(error),
        }
    }

    async fn run(&self, line: &str, global: &GlobalArgs) -> LineResult {
        match self.read(line) {
            Line::Empty => LineResult::Ran(Exit::Ok),
            Line::Leave => LineResult::Left,
            Line::Command(args) => LineResult::Ran(one(*args, global).await),
            Line::Wrong(why) => {
                errln!("error: {why}");
                LineResult::Ran(Exit::Usage)
            }
            Line::Usage(error) => {
                let _ = error.print();
                LineResult::Ran(if error.use_stderr() { Exit::Usage } else { Exit::Ok })
            }
        }
    }
}

/// Runs one command. An interrupt ends it, unless the command has to clean up and handles interrupts itself.
async fn one(mut args: Args, global: &GlobalArgs) -> Exit {
    if args.global.password.is_none() && args.global.user == global.user {
        args.global.password.clone_from(&global.password);
    }
    // Clients of etcd could not write until the next attempt if a move ended halfway.
    let listens_itself = matches!(
        args.command,
        Some(Command::Lock(_) | Command::Elect(_) | Command::Migrate(_))
    );
    let command = Box::pin(report(args));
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

/// The path of the history, whose directory is created if necessary. `None` if that is not possible.
fn history_file() -> Option<PathBuf> {
    let state = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state")))?;
    let directory = state.join("quorate");
    private::create_dir(&directory).ok()?;
    Some(directory.join("history"))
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
            .chain(self.0.get_arguments().filter(|argument| argument.is_global_set()))
            .filter_map(|argument| Some(format!("--{}", argument.get_long()?)));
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

    fn complete(&self, line: &str, end: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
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
    use crate::help;

    #[test]
    fn completes_commands_and_flags() {
        let words = Words(help::command("kv-client"));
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
        assert_eq!(own_flags(words.into_iter()), ["--endpoints", "a:1", "-w", "json"]);
    }
}
