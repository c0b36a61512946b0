//! Asks git for the commit of a checkout, during the build.

use std::path::{Path, PathBuf};
use std::process::Command;

const DIGITS: usize = 12;

/// The commit that is checked out, if `root` is the top of a repository and git is installed.
pub(crate) fn head(root: &Path) -> Option<String> {
    git(root, &["rev-parse", "--verify", "HEAD"])
}

/// Shortens a hash. Other text stays as it is.
pub(crate) fn abbreviate(commit: &str) -> &str {
    let is_hash = commit.bytes().all(|byte| byte.is_ascii_hexdigit());
    commit.get(..DIGITS).filter(|_| is_hash).unwrap_or(commit)
}

/// Files and folders of which one changes with [`head`]. All exist, because a missing one would
/// make cargo rebuild every time.
pub(crate) fn paths_to_watch(root: &Path) -> Vec<PathBuf> {
    let folder = |flag| git(root, &["rev-parse", flag]).map(|path| root.join(path));
    // The two directories differ in a linked work tree.
    let Some((own, common)) = folder("--git-dir").zip(folder("--git-common-dir")) else {
        return Vec::new();
    };
    let mut paths = vec![
        own.join("HEAD"),
        own.join("reftable"),
        common.join("reftable"),
    ];
    paths.retain(|path| path.exists());
    if let Some(branch) = git(root, &["symbolic-ref", "HEAD"]) {
        // A packed branch has no file until its next commit.
        let file = common.join(branch);
        paths.extend(
            file.ancestors()
                .find(|path| path.exists())
                .map(Path::to_owned),
        );
    }
    paths
}

fn git(root: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // A hook of another repository sets these.
    for name in ["GIT_COMMON_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"] {
        git.env_remove(name);
    }
    // Otherwise git would search upwards, and find any repository in which a source archive was
    // unpacked.
    git.current_dir(root).arg("--git-dir=.git");
    let output = git.args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    const COMMIT: &str = "-c user.name=t -c user.email=t@example.com commit --allow-empty --no-gpg-sign --no-verify -m t";

    fn run(root: &Path, line: &str) -> String {
        git(root, &line.split(' ').collect::<Vec<_>>()).expect(line)
    }

    fn repository() -> Option<TempDir> {
        let need = quorate_needs::Need {
            what: "git",
            cure: "install the Debian package git",
        };
        need.is_met(Command::new("git").arg("--version").output().is_ok())
            .then(|| {
                let dir = tempfile::tempdir().unwrap();
                run(dir.path(), "init");
                run(dir.path(), COMMIT);
                dir
            })
    }

    /// The bytes of a file, or of all files below a folder.
    fn contents(path: &Path) -> Vec<u8> {
        match fs::read_dir(path) {
            Ok(entries) => entries
                .flat_map(|entry| contents(&entry.unwrap().path()))
                .collect(),
            Err(_) => fs::read(path).unwrap(),
        }
    }

    #[test]
    fn an_enclosing_repository_is_ignored() {
        let Some(outer) = repository() else { return };
        let unpacked = outer.path().join("quorate");
        fs::create_dir(&unpacked).unwrap();
        assert!(head(outer.path()).is_some());
        assert_eq!(head(&unpacked), None);
        assert!(paths_to_watch(&unpacked).is_empty());
    }

    #[test]
    fn every_commit_changes_a_watched_path() {
        let Some(dir) = repository() else { return };
        for (setup, folder) in [
            ("checkout -b topic/one", "."),
            ("pack-refs --all", "."),
            ("checkout --detach", "."),
            ("worktree add linked", "linked"),
        ] {
            run(dir.path(), setup);
            let root = dir.path().join(folder);
            let paths = paths_to_watch(&root);
            let watched = || paths.iter().map(|path| contents(path)).collect::<Vec<_>>();
            let before = watched();
            run(&root, COMMIT);
            assert_ne!(watched(), before, "{setup}");
            assert_eq!(head(&root), Some(run(&root, "rev-list -1 HEAD")), "{setup}");
        }
    }

    #[test]
    fn only_hashes_are_shortened() {
        assert_eq!(abbreviate(&"1a2b".repeat(10)), "1a2b1a2b1a2b");
        for text in ["", "1a2b3c4", "1a2b3c4d5e6f-patched"] {
            assert_eq!(abbreviate(text), text);
        }
    }
}
