//! Help texts and suggestions, as the program prints them.

use quorate_harness::{Execute, Launcher};

use super::command_with_arg0;

fn help(line: &str) -> String {
    command_with_arg0(line)
        .env("COLUMNS", "80")
        .run()
        .assert_success()
}

#[test]
fn the_help_has_one_line_per_option() {
    let wide = command_with_arg0("kv-client --help")
        .env("COLUMNS", "100")
        .run()
        .assert_success();
    assert!(wide.lines().count() < 100, "{wide}");

    let text = help("kv-client --help");
    let (_, rest) = text.split_once("Connection and output:\n").unwrap();
    let (options, _) = rest.split_once("\n\n").unwrap();
    assert!(
        options
            .lines()
            .all(|line| line.trim_start().starts_with('-')),
        "{options}"
    );
    assert!(
        options.contains("-o, --output") && options.contains("--keepalive-time"),
        "{options}"
    );
    assert!(!help("etcdctl --help").contains("--output"));
}

#[test]
fn commands_refer_to_the_global_options() {
    for program in ["kv-client", "quorate", "etcdctl"] {
        for words in ["ls --help", "help member add"] {
            let text = help(&format!("{program} {words}"));
            assert!(
                text.lines().count() < 30 && !text.contains("--cacert"),
                "{text}"
            );
            assert!(
                text.contains(&format!("'{program} help options'")),
                "{text}"
            );
        }

        let text = help(&format!("{program} help options"));
        for detail in ["ETCDCTL_CACERT", "including retries", "\n  7  ", "base64:"] {
            assert!(text.contains(detail), "{detail}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn help_examples_succeed() {
    let cluster = Launcher::new(1).start().await;
    let client_command = |line: &str| {
        let mut command = command_with_arg0(line);
        command.args(["--endpoints", &cluster.endpoints(), "--command-timeout=90s"]);
        command
    };

    let text = help("kv-client --help");
    let (_, rest) = text.split_once("Examples:\n").unwrap();
    let examples = rest.lines().take_while(|line| !line.is_empty());
    let outputs: Vec<_> = examples
        .map(|line| client_command(line).run().assert_success())
        .collect();
    assert_eq!(outputs.len(), 3);
    assert_eq!(outputs[..2], ["OK\n", "hello\n"]);
    assert!(outputs[2].contains("created greeting"), "{outputs:?}");

    // The client trims stray whitespace from a variable, and passes its value on as a flag. The
    // resulting `--write-out` must not conflict with `-o`, which is an alias of the same flag.
    let json = client_command("kv-client get greeting -o json")
        .env("ETCDCTL_WRITE_OUT", "fields\r")
        .run()
        .assert_success();
    assert!(json.contains(r#""value":"aGVsbG8=""#), "{json}");
}

#[test]
fn every_parser_makes_safe_suggestions() {
    // The error for a mistyped command line must not suggest a destructive command or flag.
    for (line, expected, unsafe_suggestion) in [
        ("kv-client remove k", "'kv-client del --help'", "recover"),
        ("quorate remove k", "'quorate del --help'", "recover"),
        (
            "quorate -w json remove k",
            "'quorate del --help'",
            "recover",
        ),
        ("quorate dem", "'demo'", "'del'"),
        ("quorate recover --yess", "unexpected argument", "'--yes'"),
        (
            "kv-node --force-new",
            "unexpected argument",
            "--force-new-cluster",
        ),
    ] {
        let output = command_with_arg0(line).run();
        output.assert_failure(2, expected);
        assert!(!output.text().contains(unsafe_suggestion), "{output:?}");
    }
}
