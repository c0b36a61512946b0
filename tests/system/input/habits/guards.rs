//! Empty input and unset variables destroy nothing silently, and the printed way back works.

use quorate_harness::Execute;

use super::{Shell, Target};

const UNDO: &str = "to undo this: ";

#[tokio::test]
async fn empty_input_is_refused_by_etcdctl_and_otherwise_undone() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv put k kept");
    shell
        .run("true | ./etcdctl put k")
        .assert_failure(2, "standard input is empty");

    for line in ["true | ./kv put k", "./kv put k --file /dev/null"] {
        let emptied = shell.run(line);
        emptied.assert_failure(0, "now has an empty value");
        shell.paste(&emptied, UNDO);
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

        shell.output("./kv put busy 2");
        shell.paste(&deleted, UNDO);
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
    let typed = |line: &str, keys: &str| {
        let mut script = shell.command(&format!("TERM=dumb script -qec \"{line}\" /dev/null"));
        script.run_with_input(keys.as_bytes()).text()
    };

    let shown = typed("./kv put k", "typed\n\x04");
    assert!(shown.contains("end it with Ctrl-D"), "{shown}");

    // Nobody types anything, as in a script that was started from a terminal.
    for (flag, pauses) in [("", true), ("--yes", false)] {
        shell.output("./kv put k v");
        let shown = typed(&format!("./kv del '' --prefix {flag}"), "");
        assert!(shown.contains("(1 key)") && shown.contains(UNDO), "{shown}");
        assert_eq!(shown.contains("press Ctrl-C to cancel"), pauses, "{shown}");
        assert_eq!(shell.output("./kv get k --prefix"), "");
    }
}

#[tokio::test]
async fn the_undo_names_the_user_but_no_password() {
    let shell = Shell::new(Target::start_nodes(1).await);
    shell.output("./kv user add root:s3cret; ./kv user grant-role root root; ./kv auth enable");
    for login in ["--user root:s3cret", "--user root --password s3cret"] {
        let shown = shell.run(&format!("./kv put k {login}")).text();
        assert!(
            shown.ends_with(" --user=root\n") && !shown.contains("s3cret"),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn etcd_is_offered_a_read_instead_of_an_undo() {
    if !quorate_oracle::is_installed() {
        return;
    }
    let shell = Shell::new(Target::start_etcd(1).await);
    let deleted = shell.run("./kv put k 1; ./kv del '' --prefix");
    assert_eq!(shell.paste(&deleted, "the previous state: "), "k\n1\n");
}
