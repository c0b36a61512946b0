//! `edit` against a server that loses the response.

use std::fs;

use crate::process::{kv_client_command, run_to_completion};
use crate::support::{ScriptStep, ScriptedServer};

const EXIT_OUTCOME_UNKNOWN: i32 = 7;

#[tokio::test]
async fn an_unknown_outcome_keeps_the_file() {
    // The server answers the read of the key, and disconnects when the write arrives.
    let server = ScriptedServer::start([ScriptStep::Respond, ScriptStep::Disconnect]).await;
    let dir = tempfile::tempdir().unwrap();
    let args = ["edit", "k", "--dial-timeout=60s", "--command-timeout=60s"];
    let mut edit = kv_client_command(&server.endpoint(), &args);
    // The path of the file is appended to this command, which overwrites it with "mine".
    edit.env("EDITOR", "echo mine >").env("TMPDIR", dir.path());

    let stdin = "";
    let result = run_to_completion(&mut edit, stdin).await;
    let stderr = String::from_utf8(result.stderr).unwrap();
    assert_eq!(result.status.code(), Some(EXIT_OUTCOME_UNKNOWN), "{stderr}");
    assert_eq!(server.request_count(), 2, "the write is not repeated");

    let file = stderr
        .lines()
        .find_map(|line| line.strip_prefix("your version is saved in "));
    assert_eq!(fs::read(file.expect(&stderr)).unwrap(), b"mine");
}
