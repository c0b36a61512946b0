//! `edit`, with shell scripts as editors.
//!
//! `./kv` is the client. `assert_failure` checks the exit code and standard error, so with
//! `EXIT_SUCCESS` it expects a success with a message.

use std::fs;

use quorate_harness::Finished;

use super::{Shell, Target};

const ONE_NODE: usize = 1;
const EXIT_SUCCESS: i32 = 0;
const EXIT_FAILURE: i32 = 1;
const EXIT_USAGE: i32 = 2;
const EXIT_CONFLICT: i32 = 4;
/// In the message of a failed edit, this precedes the command that stores the edited value.
const STORE_HINT: &str = "to store it: ";
/// Shell words for a key that begins with a dash, and has a space, a quote and a non-UTF-8 byte.
const AWKWARD_KEY: &str = r#"-- "$(printf '\055a b\047\377')""#;

impl Shell {
    /// Runs `kv edit` with `script` as the editor, which gets the file as `$1`. `EDITOR=false`
    /// checks that `VISUAL` takes precedence.
    fn edit(&self, key: &str, script: &str) -> Finished {
        fs::write(self.dir.path().join("editor"), script).unwrap();
        self.run(&format!(
            "EDITOR=false VISUAL='sh -e editor' ./kv edit {key}"
        ))
    }
}

#[tokio::test]
async fn edit_uses_a_private_directory_and_keeps_the_lease() {
    let shell = Shell::new(Target::start_nodes(ONE_NODE).await);
    shell.output("./kv put k blue --ttl 1h");
    let lease = || shell.output("./kv get k -w fields | grep Lease");
    let lease_before = lease();

    // The editor lists the directory of the file, and appends to the value.
    let output = shell
        .edit("k", r#"ls -ld "${1%/*}"; echo ish >>"$1""#)
        .assert_success();
    assert!(output.starts_with("drwx------"), "{output}");
    assert_eq!(shell.output("./kv get k --raw"), "blueish");
    assert_eq!(lease(), lease_before);

    shell.edit("new", r#"echo created >"$1""#).assert_success();
    assert_eq!(shell.output("./kv get new --raw"), "created");
    // No temporary file is left.
    assert_eq!(shell.output("ls"), "editor\netcdctl\nkv\n");
}

#[tokio::test]
async fn a_cancelled_edit_writes_nothing() {
    let shell = Shell::new(Target::start_nodes(ONE_NODE).await);
    shell.output(r"./kv put k blue; printf 'a\0' | ./kv put binary");
    let before = shell.output("./kv get k -w json");

    for (key, script, code, cause) in [
        ("k", r#"echo >>"$1""#, EXIT_SUCCESS, "unchanged"),
        ("k", r#"echo >"$1""#, EXIT_FAILURE, "the file is empty"),
        ("k", "exit 3", EXIT_FAILURE, "exit code 3"),
        ("k", "./no-such-editor", EXIT_USAGE, "cannot be run"),
        ("missing", "true", EXIT_SUCCESS, "does not exist"),
        ("binary", "true", EXIT_FAILURE, "could damage it"),
    ] {
        shell.edit(key, script).assert_failure(code, cause);
    }
    assert_eq!(shell.output("./kv get k -w json"), before);
    assert_eq!(shell.output("ls"), "editor\netcdctl\nkv\n");
}

#[tokio::test]
async fn conflicting_or_failed_edit_preserves_both_versions() {
    let shell = Shell::new(Target::start_nodes(ONE_NODE).await);
    let put_command = |value: &str| format!("./kv put {AWKWARD_KEY} {value}");
    let stored_value = || shell.run(&format!("./kv get --raw {AWKWARD_KEY}")).stdout;

    for (concurrent_command, code, cause, expected_value) in [
        (
            put_command("theirs"),
            EXIT_CONFLICT,
            "was changed",
            "theirs",
        ),
        (
            format!("./kv del {AWKWARD_KEY}"),
            EXIT_CONFLICT,
            "was deleted",
            "",
        ),
        ("exit 1".to_owned(), EXIT_FAILURE, "exit code 1", "old"),
    ] {
        shell.output(&put_command("old"));
        let edited = shell.edit(
            AWKWARD_KEY,
            &format!("echo mine >\"$1\"; {concurrent_command}"),
        );
        edited.assert_failure(code, cause);
        assert_eq!(stored_value(), expected_value.as_bytes());

        shell.run_suggested_command(&edited, STORE_HINT);
        assert_eq!(stored_value(), b"mine");
        if expected_value == "theirs" {
            assert_eq!(
                shell.run_suggested_command(&edited, "to read the other version: "),
                expected_value
            );
        }
    }
}
