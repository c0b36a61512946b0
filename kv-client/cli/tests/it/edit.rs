//! `edit` against a server that loses the response.

use std::fs;

use crate::process::{kv_client, output};
use crate::support::{Scripted, Step};

#[tokio::test]
async fn an_unknown_outcome_keeps_the_file() {
    let server = Scripted::start([Step::Answer, Step::Cut]).await;
    let dir = tempfile::tempdir().unwrap();
    let args = ["edit", "k", "--dial-timeout=60s", "--command-timeout=60s"];
    let mut edit = kv_client(&server.endpoint(), &args);
    edit.env("EDITOR", "echo mine >").env("TMPDIR", dir.path());

    let ended = output(&mut edit, "").await;
    let said = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(7), "{said}");
    assert_eq!(server.calls(), 2, "the write is not repeated");

    let file = said
        .lines()
        .find_map(|line| line.strip_prefix("your version is saved in "));
    assert_eq!(fs::read(file.expect(&said)).unwrap(), b"mine");
}
