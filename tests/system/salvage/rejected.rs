//! A restore with an invalid command line keeps nodes from serving an empty store.
//!
//! It *marks* the data directory with the file `restore.quorate.part`. A node refuses to start
//! there until a restore has succeeded.

use super::{Fixture, NO_FLAGS};

#[tokio::test]
async fn invalid_restore_arguments_mark_only_an_unambiguous_empty_data_dir() {
    let fixture = Fixture::new();
    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.run("snapshot save out.db");
    node.kill();

    // Each case has a command, a data directory, and whether the command leaves a marker there. The
    // marker keeps a node from starting empty after the failed restore.
    for (line, dir, is_marked) in [
        (
            "snapshot restore out.db --bump-revision x --data-dir a",
            "a",
            true,
        ),
        (
            "snapshot restore out.db --bump-revision -1 --data-dir b",
            "b",
            true,
        ),
        (
            "snapshot restore out.db --bump-revision --data-dir c",
            "c",
            true,
        ),
        (
            // `--mark-compacted` requires that revisions are skipped.
            "snapshot restore out.db --skip-revisions=false --mark-compacted --data-dir d",
            "d",
            true,
        ),
        (
            "--data-dir e snapshot restore out.db --dial-timeout x",
            "e",
            true,
        ),
        ("snapshot restore out.db --to x --name f", "f.quorate", true),
        ("snapshot restore --data-dir g", "g", true),
        ("snapshot restore --must-exist --data-dir k", "k", true),
        // The file name is missing if a script found no backup. It may then start a new cluster.
        (
            "snapshot restore --must-exist=false --data-dir h",
            "h",
            false,
        ),
        (
            "snapshot restore out.db --to x --data-dir i --help",
            "i",
            false,
        ),
        // In this case and the next, the default directory is not the one that was meant.
        (
            "snapshot restore out.db --datadir j",
            "default.quorate",
            false,
        ),
        (
            "snapshot restore out.db --data-dir=",
            "default.quorate",
            false,
        ),
        // This directory already contains a node's data.
        (
            "snapshot restore out.db --to x --data-dir data",
            "data",
            false,
        ),
    ] {
        // Exit code 2 reports a usage error.
        let output = fixture.run_unchecked(line);
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
        assert_eq!(
            fixture.path(dir).join("restore.quorate.part").exists(),
            is_marked,
            "{line}"
        );
    }

    // A node refuses a marked directory, but a valid restore into it succeeds.
    let urls = format!(
        "--listen-client-urls {} --listen-peer-urls {}",
        fixture.client_url, fixture.peer_url
    );
    let node_output = fixture.run_unchecked(&format!("node --data-dir a {urls}"));
    assert!(
        node_output
            .stderr_text()
            .contains("contains an unfinished restore"),
        "{node_output:?}"
    );
    fixture.restore("a").await;
}
