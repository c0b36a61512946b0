//! A fuzz target for everything that parses user input. It also runs as a test.

use super::{
    args::Cli,
    lines::MemoryLines,
    program::CLIENT_PROGRAM,
    repl::{CommandCompleter, CommandInterpreter, ParsedLine},
    script,
};
use clap::Parser;

/// Parses the input as a line of the prompt, as a line to complete, as command-line arguments, and
/// as the text of a transaction.
///
/// # Panics
/// If an error has no message.
pub fn line(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let assert_has_message = |error: &clap::Error| assert!(!error.render().to_string().is_empty());
    let global_flags = vec!["--endpoints".into(), "a:1".into()];
    match CommandInterpreter::new(global_flags).parse_line(&text) {
        ParsedLine::Usage(error) => assert_has_message(&error),
        ParsedLine::Invalid(reason) => assert!(!reason.is_empty()),
        ParsedLine::Command(_) | ParsedLine::Empty | ParsedLine::Quit => {}
    }

    // Every completion must extend the word that is being typed.
    for candidate in CommandCompleter(Cli::parser(CLIENT_PROGRAM)).candidates(&text) {
        let last_word = text.rsplit(char::is_whitespace).next().unwrap_or_default();
        assert!(
            candidate.starts_with(last_word),
            "{candidate} for {last_word}"
        );
    }

    let words = text.split_whitespace();
    if let Err(error) = Cli::try_parse_from(["kv-client"].into_iter().chain(words)) {
        assert_has_message(&error);
    }

    let prompt = None;
    match script::read(&mut MemoryLines::new(input), prompt) {
        Ok(script) => {
            // Each operation needs one `RangeView`, the flags that affect how its response is
            // printed.
            assert_eq!(script.success_views.len(), script.request.success.len());
            assert_eq!(script.failure_views.len(), script.request.failure.len());
        }
        Err(reason) => assert!(
            matches!(reason, script::ScriptError::Line { .. }),
            "{reason}"
        ),
    }
}

/// Commands with all kinds of flags, and transactions.
pub fn seeds() -> Vec<Vec<u8>> {
    [
        "get k --prefix --limit 3 --rev 7 --order DESCEND --sort-by MODIFY --consistency s -w json",
        "put 'a key' \"a \\\"value\\\"\" --lease 694d77aa9e38260f --prev-kv",
        "del a z --prev-kv",
        "compact 5 --physical",
        "watch k --rev 3 --prefix --prev-kv",
        "lease grant 60",
        "lease keep-alive 1f --once",
        "lock name -- sleep 1",
        "elect name value",
        "member add n4 --peer-urls http://d:2380 --learner",
        "user add alice:secret",
        "role grant-permission r readwrite k --prefix",
        "bench put --clients 4 --total 10 --value-bytes 1k",
        "--command-timeout 1m30.5s --dial-timeout 500ms status",
        "snapshot save f",
        "help txn",
        "exit",
        "mod(\"a\") > \"0\"\nvalue('b') = \"x\\n\\x41\"\n\nput a \"new value\"\nget b --prefix\n\ndel a\nput b -- -1\n",
        "value(`k`) = `v`\r\n\r\nput a {\"x\":1}\nput \"\\ud83e\\udd80\\101\" b --prev-kv=true\n",
        "lease(k) != 1f\ncreate(k)=\"0\"\n\n\n",
        "names remove --since 10m --until '2026-03-01 14:30' --match 'a*'",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as an ordinary property test.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("command-line", super::seeds(), super::line);
    }
}
