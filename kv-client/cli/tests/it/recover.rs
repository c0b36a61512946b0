//! `kv-client recover` runs `quorate`; tests/system/commands.rs tests them together.

use std::fs;

use crate::process::run_to_completion;

#[tokio::test]
async fn the_error_names_the_missing_program() {
    // The `quorate` binary acts as the client when it is named `kv-client`. This directory has no
    // `quorate` for it to run. The test uses a hard link, because a copy could fail to start
    // (ETXTBSY) if another test forks while the copy is open for writing.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let client_binary = dir.path().join("kv-client");
    fs::hard_link(env!("CARGO_BIN_EXE_quorate"), &client_binary).unwrap();

    let mut command = tokio::process::Command::new(client_binary);
    command.args(["recover", "data/n1"]).env("PATH", dir.path());
    let stdin = "";
    let output = run_to_completion(&mut command, stdin).await;

    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        String::from_utf8(output.stderr).unwrap(),
        "error: quorate is not installed\n\
         hint: recover needs the quorate binary, next to this binary or in PATH\n"
    );
}
