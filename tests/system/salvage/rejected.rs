//! A restore with an invalid command line keeps nodes from serving an empty store.

use super::Rig;

#[tokio::test]
async fn an_invalid_value_marks_only_an_empty_directory_that_is_named_clearly() {
    let rig = Rig::new();
    let mut node = rig.start("data", "").await;
    rig.run("snapshot save out.db");
    node.kill();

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
            "snapshot restore out.db --mark-compacted --data-dir d",
            "d",
            true,
        ),
        (
            "--data-dir e snapshot restore out.db --dial-timeout x",
            "e",
            true,
        ),
        ("snapshot restore out.db --to x --name f", "f.quorate", true),
        ("snapshot restore --must-exist --data-dir g", "g", true),
        ("snapshot restore --data-dir h", "h", false),
        (
            "snapshot restore out.db --to x --data-dir i --help",
            "i",
            false,
        ),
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
        (
            "snapshot restore out.db --to x --data-dir data",
            "data",
            false,
        ),
    ] {
        let output = rig.output(line);
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
        assert_eq!(
            rig.path(dir).join("restore.quorate.part").exists(),
            is_marked,
            "{line}"
        );
    }

    let urls = format!(
        "--listen-client-urls {} --listen-peer-urls {}",
        rig.client, rig.peer
    );
    let refused = rig.output(&format!("node --data-dir a {urls}"));
    assert!(
        refused
            .stderr_text()
            .contains("contains an unfinished restore"),
        "{refused:?}"
    );
    rig.restore("a").await;
}
