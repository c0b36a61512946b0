//! Empty input, unset variables and missing quotes are refused, and the printed undo command works.
//!
//! `./kv` and `./etcdctl` are this project's client under two names.

use quorate_harness::Execute;

use super::{Shell, Target};

const UNDO_HINT: &str = "to undo this: ";

/// Runs a command in a pseudoterminal, with util-linux's `script`.
fn run_in_terminal(shell: &Shell, line: &str, typed_input: &str) -> String {
    let mut script = shell.command(&format!("TERM=dumb script -qec \"{line}\" /dev/null"));
    script.run_with_input(typed_input.as_bytes()).text()
}

/// The command that follows `label` in the output of a terminal.
fn command_after<'a>(output: &'a str, label: &str) -> &'a str {
    output.split_once(label).expect(output).1.trim()
}

#[tokio::test]
async fn empty_input_is_refused() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv put k kept");

    for line in [
        "true | ./kv put k",
        "true | ./etcdctl put k",
        "./kv put k --file /dev/null",
        "true | ./kv txn",
        "true | ./etcdctl txn",
    ] {
        shell.run(line).assert_failure(2, " is empty");
    }
    assert_eq!(shell.output("./kv get k --raw"), "kept");
    assert_eq!(shell.run("./kv put k ''").text(), "OK\n");
}

#[tokio::test]
async fn a_deletion_of_all_keys_or_of_a_range_needs_a_flag() {
    let shell = Shell::new(Target::start_nodes(1).await);
    let fill = "./kv put a 1; ./kv put b 1";

    // `FLAG` marks the place of the confirmation.
    for (line, flag) in [
        ("./kv del '' --prefix FLAG", "--yes"),
        ("./kv rm '' --from-key FLAG", "--yes"),
        ("./kv del a z FLAG", "--range"),
        (r#"printf '\ndel "" --prefix FLAG\n' | ./kv txn"#, "--yes"),
        (r"printf '\ndel a z FLAG\n' | ./kv txn", "--range"),
        (r#"echo 'delete "" --prefix FLAG' | ./kv repl"#, "--yes"),
        ("./kv revert '' --prefix --to 1 --yes FLAG", "--all-keys"),
        (
            r#"echo '{"keys": []}' | ./kv import - --prune --prefix '' --yes FLAG"#,
            "--all-keys",
        ),
    ] {
        shell.output(fill);
        shell.run(&line.replace("FLAG", "")).assert_failure(2, flag);
        assert_eq!(shell.output("./kv list"), "a\nb\n", "{line}");
        shell.output(&line.replace("FLAG", flag));
        assert_eq!(shell.output("./kv list"), "", "{line}");
    }

    for line in ["./etcdctl del '' --prefix", "./etcdctl del a z"] {
        shell.output(fill);
        assert_eq!(shell.run(line).text(), "2\n");
    }
    shell.output("./kv put other 1; ./kv undo --last a --yes");
    assert_eq!(shell.output("./kv keys"), "a\nb\nother\n");
    shell
        .run("./kv undo --last never --yes")
        .assert_failure(1, "has no change of key");
}

#[tokio::test]
async fn a_wide_grant_or_an_empty_password_needs_a_flag() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv role add r; ./kv user add eve:secret");

    for (command, flag) in [
        ("role grant-permission r read '' --prefix", "--yes"),
        ("role grant-permission r read alan turing", "--range"),
        ("user add ada --interactive=false", "--no-password"),
        ("user passwd eve --interactive=false", "--yes"),
    ] {
        let line = format!("echo | ./kv {command}");
        shell.run(&line).assert_failure(2, flag);
        shell.output(&format!("{line} {flag}"));
    }
    shell.output("./etcdctl role grant-permission r write '' --prefix; ./etcdctl user add bob:");
}

#[tokio::test]
async fn the_limit_of_a_sorted_read_applies_after_sorting() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("for key in d c b a; do ./kv put jobs/$key 1; done");

    let get = "get jobs/ --prefix --keys-only --sort-by CREATE --limit 1";
    assert_eq!(shell.output(&format!("./kv {get}")), "jobs/d\n");
    let txn = shell.output(&format!(r"printf '\n{get}\n' | ./kv txn"));
    assert!(txn.contains("jobs/d"), "{txn}");
    // etcd sorts only the first keys in key order, one more than the limit.
    assert_eq!(shell.output(&format!("./etcdctl {get}")).trim(), "jobs/b");
}

#[tokio::test]
async fn a_terminal_gets_instructions_and_an_undo() {
    let shell = Shell::new(Target::start_nodes(1).await);

    // `\x04` is Ctrl-D.
    let output = run_in_terminal(&shell, "./kv put k", "typed\n\x04");
    assert!(output.contains("end it with Ctrl-D"), "{output}");

    // The undo must restore `k`, but keep the later write.
    shell.output("./kv put busy 1");
    let output = run_in_terminal(&shell, "./kv del '' --prefix --yes </dev/null", "");
    shell.output("./kv put busy 2");
    shell.output(command_after(&output, UNDO_HINT));
    assert_eq!(shell.output("./kv get a z"), "busy\n2\nk\ntyped\n\n");
}

#[tokio::test]
async fn the_undo_names_the_user_but_no_password() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv user add root:s3cret; ./kv user grant-role root root; ./kv auth enable");

    for login in ["--user root:s3cret", "--user root --password s3cret"] {
        let line = format!("./kv put k v {login}; ./kv del k {login}");
        let output = run_in_terminal(&shell, &line, "");
        assert!(
            output.trim_end().ends_with(" --user=root") && !output.contains("s3cret"),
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
    let output = run_in_terminal(&shell, "./kv put k 1; ./kv del '' --prefix --yes", "");
    let read = command_after(&output, "the previous state: ");
    assert_eq!(shell.output(read), "k\n1\n");
}
