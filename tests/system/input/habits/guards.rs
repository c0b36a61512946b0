//! Empty input and unset variables destroy nothing silently, and the printed undo command works.
//!
//! `./kv` and `./etcdctl` are this project's client under two names. `assert_failure` checks the
//! exit code and standard error, so with code 0 it expects a success with a warning.

use quorate_harness::Execute;

use super::{Shell, Target};

const UNDO_HINT: &str = "to undo this: ";

#[tokio::test]
async fn empty_input_is_rejected_by_etcdctl_and_can_be_undone_with_kv() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv put k kept");
    shell
        .run("true | ./etcdctl put k")
        .assert_failure(2, "standard input is empty");

    for line in ["true | ./kv put k", "./kv put k --file /dev/null"] {
        let emptied = shell.run(line);
        emptied.assert_failure(0, "now has an empty value");
        shell.run_suggested_command(&emptied, UNDO_HINT);
        assert_eq!(shell.output("./kv get k --raw"), "kept");
    }
    assert_eq!(shell.run("./kv put k ''").text(), "OK\n");

    for (line, code) in [("true | ./kv txn", 0), ("true | ./etcdctl txn", 2)] {
        shell
            .run(line)
            .assert_failure(code, "standard input is empty");
    }
}

#[tokio::test]
async fn a_script_that_deletes_all_keys_gets_a_warning_and_an_undo() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv put a 1; ./kv put busy 1");

    for line in [
        "./kv del '' --prefix",
        "./kv rm '' --from-key",
        r#"printf '\ndel "" --prefix\n' | ./kv txn"#,
        r#"echo 'delete "" --prefix' | ./kv repl"#,
    ] {
        let deleted = shell.run(line);
        deleted.assert_failure(0, "deletes all keys in the store");
        assert_eq!(shell.output("./kv list"), "");

        // The undo must restore `a`, but keep this later write.
        shell.output("./kv put busy 2");
        shell.run_suggested_command(&deleted, UNDO_HINT);
        assert_eq!(shell.output("./kv get a z"), "a\n1\nbusy\n2\n");
    }

    assert_eq!(shell.run("./etcdctl del '' --prefix").text(), "2\n");
    shell.output("./kv put other 1; ./kv undo --last a --yes");
    assert_eq!(shell.output("./kv keys"), "a\nbusy\nother\n");
    shell
        .run("./kv undo --last never --yes")
        .assert_failure(1, "has no change of key");
}

#[tokio::test]
async fn other_empty_arguments_get_a_warning() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv put a 1; ./kv export a >file; ./kv role add r");

    for line in [
        "./kv role grant-permission r read '' --prefix",
        "./kv import file --prune --prefix '' --yes",
        "./kv revert '' --prefix --to 1 --yes",
    ] {
        shell
            .run(line)
            .assert_failure(0, "applies to all keys in the store");
    }

    shell
        .run("./kv user add ada --interactive=false")
        .assert_failure(0, "\"ada\" is empty");
}

#[tokio::test]
async fn a_terminal_gets_instructions_and_time_to_cancel() {
    let shell = Shell::new(Target::start_nodes(1).await);
    // util-linux's `script` runs a command in a pseudoterminal.
    let run_in_terminal = |line: &str, typed_input: &str| {
        let mut script = shell.command(&format!("TERM=dumb script -qec \"{line}\" /dev/null"));
        script.run_with_input(typed_input.as_bytes()).text()
    };

    // `\x04` is Ctrl-D.
    let output = run_in_terminal("./kv put k", "typed\n\x04");
    assert!(output.contains("end it with Ctrl-D"), "{output}");

    // The terminal gets no input, as when a script that was started from it runs the command.
    for (flag, should_pause) in [("", true), ("--yes", false)] {
        shell.output("./kv put k v");
        let output = run_in_terminal(&format!("./kv del '' --prefix {flag}"), "");
        assert!(
            output.contains("(1 key)") && output.contains(UNDO_HINT),
            "{output}"
        );
        assert_eq!(
            output.contains("press Ctrl-C to cancel"),
            should_pause,
            "{output}"
        );
        assert_eq!(shell.output("./kv get k --prefix"), "");
    }
}

#[tokio::test]
async fn the_undo_names_the_user_but_no_password() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv user add root:s3cret; ./kv user grant-role root root; ./kv auth enable");

    for login in ["--user root:s3cret", "--user root --password s3cret"] {
        // The empty standard input makes the value empty, so the client suggests an undo.
        let output = shell.run(&format!("./kv put k {login}")).text();
        assert!(
            output.ends_with(" --user=root\n") && !output.contains("s3cret"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn hint_suggests_a_read_instead_of_an_undo_on_etcd() {
    if !quorate_oracle::is_installed() {
        return;
    }
    let shell = Shell::new(Target::start_etcd(1).await);
    let deleted = shell.run("./kv put k 1; ./kv del '' --prefix");
    assert_eq!(
        shell.run_suggested_command(&deleted, "the previous state: "),
        "k\n1\n"
    );
}
