//! Completion scripts, under every name of the program.

use std::process::Command;

use quorate_harness::Execute;

use super::command_with_arg0;

/// Calls the registered completion function as bash does for a Tab after the last argument, and
/// prints the suggestions.
const PRESS_TAB_SCRIPT: &str = r#"
COMP_WORDS=("$@")
COMP_CWORD=$(($# - 1))
pattern='-F ([^ ]+)'
[[ $(complete -p "$1") =~ $pattern ]] || exit 1
"${BASH_REMATCH[1]}" "$1" "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
echo "${COMPREPLY[*]}"
"#;

#[test]
fn value_names_are_escaped_for_zsh() {
    let script = command_with_arg0("kv-client completion zsh")
        .run()
        .assert_success();
    assert!(script.contains(r"]:HOST\:PORT,...:"));
    assert!(!script.contains("]:HOST:PORT"));
}

#[test]
fn bash_completes_commands_flags_and_values() {
    for (program, typed, expected) in [
        ("kv-client", "member li", "list"),
        ("kv-client", "get --print", "--print-value-only"),
        ("kv-client", "lease keep-alive --on", "--once"),
        ("kv-client", "get k -o j", "json"),
        ("quorate", "--endp", "--endpoints"),
        ("quorate -w json", "member li", "list"),
        ("etcdctl", "member li", "list"),
        // Under the name etcdctl, there is no `--output`.
        ("etcdctl", "get --outp", ""),
        ("kv-node", "--name n --data-d", "--data-dir"),
        ("etcd", "--data-d", "--data-dir"),
        ("loadbalancer", "--listen-st", "--listen-stats"),
        ("webapp", "--host-n", "--host-name"),
    ] {
        let script = command_with_arg0(&format!("{program} completion bash"))
            .run()
            .assert_success();

        let offered = Command::new("bash")
            .arg("-s")
            .args(program.split(' ').chain(typed.split(' ')))
            .run_with_input((script + PRESS_TAB_SCRIPT).as_bytes())
            .assert_success();
        assert_eq!(offered.trim(), expected, "{program} {typed}");
    }
}
