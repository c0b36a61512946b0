//! The parsers of the released library API (`parse`, which returns `Args`, and
//! `CommandLine::parse`) must agree with the current one, `Cli::read`.

use std::collections::BTreeSet;

use super::*;

const PROGRAM: &str = "q";

/// Command lines that [`Args`] can express, at least one for each of its commands.
const RELEASED_COMMANDS: &str = "\
    get k --rev 7 --prefix; put k v --lease 1f; ls p; del a z --range --prev-kv; txn -i; compact 5 --physical; status --cluster; top; \
    endpoint status; endpoint health --cluster; endpoint hashkv; endpoint hashkv --rev 3; watch k --rev 2 -- true; lease grant 5; \
    lock l; elect e v; member list; member remove 1f; cluster autopilot; move-leader 1f; defrag; alarm list; user list; role list; auth status; \
    check perf; repl; snapshot save f; migrate --from a:1; recover x; bench put; version; completion bash";

/// Commands and flags that [`Args`] cannot express.
const NEWER_COMMANDS: &str = "\
    del a --dry-run; put a b --ttl 5s; get k --at 10m; watch k --rev 10m; compact 1h; endpoint hashkv --rev 1h; history k; undo 3; \
    get k --hex; get k --stream; get k --min-mod-rev 2; member list --consistency s; get k --max-recv-bytes 9; \
    status --report f; archive list folder; standby promote; edit k; get k --raw; put k --file f; \
    put k v --if-absent; put k v --if-revision 2; member remove n1; move-leader n1; \
    defrag --erase-log";

fn argv(line: &str) -> Vec<OsString> {
    let line = format!("{PROGRAM} --endpoints a:1 -w json {line}");
    line.split_whitespace().map(OsString::from).collect()
}

/// Asserts that `released` converts to the same `Cli` that the current parser makes of `line`.
#[track_caller]
fn assert_converts_to(released: CommandLine, line: &str) {
    let version = "1";
    let expected = Cli::read(PROGRAM, version, &argv(line)).unwrap();
    assert_eq!(
        format!("{:?}", released.into_cli()),
        format!("{expected:?}")
    );
}

#[test]
fn released_commands_are_the_same_through_every_parser() {
    let no_command = "";
    let flag_before_command = "--data-dir d snapshot restore f";
    for line in RELEASED_COMMANDS
        .split("; ")
        .chain([no_command, flag_before_command])
    {
        let args = CommandLine::Args(parse(PROGRAM, &argv(line)).expect(line));
        let parsed = CommandLine::parse(PROGRAM, &argv(line)).unwrap();
        assert_eq!(format!("{parsed:?}"), format!("{args:?}"));
        assert_converts_to(args, line);
    }

    // The list covers every released command.
    let tested_commands: BTreeSet<_> = RELEASED_COMMANDS
        .split("; ")
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(
        tested_commands,
        command(PROGRAM)
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect()
    );
}

#[test]
fn released_parser_rejects_newer_flags() {
    for line in NEWER_COMMANDS.split("; ") {
        assert!(parse(PROGRAM, &argv(line)).is_err(), "{line}");
        let parsed = CommandLine::parse(PROGRAM, &argv(line)).expect(line);
        assert!(matches!(parsed, CommandLine::Other(..)), "{line}");
        assert_converts_to(parsed, line);
    }
}

#[test]
fn bench_kube_keeps_its_variant() {
    let parsed = CommandLine::parse(PROGRAM, &argv("bench kube")).unwrap();
    assert!(matches!(parsed, CommandLine::BenchKube(..)));
    assert_converts_to(parsed, "bench kube");
}

#[test]
fn global_flags_can_be_changed_after_parsing() {
    let Ok(CommandLine::Other(mut global, other)) = CommandLine::parse(PROGRAM, &argv("undo 3"))
    else {
        panic!("Args has no undo");
    };

    global.user = Some("alice".to_owned());
    assert_converts_to(CommandLine::Other(global, other), "undo 3 --user alice");
}

#[tokio::test]
async fn released_functions_return_the_exit_codes() {
    let mut args = parse(PROGRAM, &argv("get k --print-value-only")).unwrap();
    assert_eq!(run(args.clone()).await, Exit::Usage.into());

    assert!(client(&mut args.global).is_ok());
    args.global.endpoints = vec!["a:port".to_owned()];
    assert_eq!(client(&mut args.global).err(), Some(Exit::Usage));
}
