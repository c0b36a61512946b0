//! Asks git for the commit of a checkout, during the build.

use std::path::{Path, PathBuf};
use std::process::Command;

const SHORT_HASH_DIGITS: usize = 12;

/// The commit that is checked out, if `root` is the top of a repository and git is installed.
pub(crate) fn head(root: &Path) -> Option<String> {
    run_git(root, &["rev-parse", "--verify", "HEAD"])
}

/// Shortens a hash. Other text stays as it is.
pub(crate) fn abbreviate(commit: &str) -> &str {
    let is_hash = commit.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hash && commit.len() > SHORT_HASH_DIGITS {
        &commit[..SHORT_HASH_DIGITS]
    } else {
        commit
    }
}

/// The paths that cargo must watch: at least one of them changes whenever [`head`] does. Only
/// existing paths are returned, because a missing one would make cargo rebuild every time.
pub(crate) fn paths_to_watch(root: &Path) -> Vec<PathBuf> {
    let find_dir = |flag| run_git(root, &["rev-parse", flag]).map(|path| root.join(path));
    // The two directories differ in a linked work tree.
    let (Some(git_dir), Some(common_dir)) = (find_dir("--git-dir"), find_dir("--git-common-dir"))
    else {
        return Vec::new();
    };

    let mut paths = vec![
        git_dir.join("HEAD"),
        git_dir.join("reftable"),
        common_dir.join("reftable"),
    ];
    paths.retain(|path| path.exists());

    if let Some(branch) = run_git(root, &["symbolic-ref", "HEAD"]) {
        // A packed branch has no file until its next commit, so the nearest existing directory is
        // watched instead.
        let file = common_dir.join(branch);
        paths.extend(
            file.ancestors()
                .find(|path| path.exists())
                .map(Path::to_owned),
        );
    }
    paths
}

fn run_git(root: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // If the build runs in a git hook, these may point to another repository.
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

    const COMMIT_COMMAND: &str = "-c user.name=t -c user.email=t@example.com commit --allow-empty --no-gpg-sign --no-verify -m t";

    fn run_git_line(root: &Path, line: &str) -> String {
        run_git(root, &line.split(' ').collect::<Vec<_>>()).expect(line)
    }

    /// A repository with one commit, or `None` if git is not installed.
    fn create_repository() -> Option<TempDir> {
        let need = quorate_needs::Need {
            what: "git",
            how_to_get: "install the Debian package git",
        };
        if !need.is_met(Command::new("git").arg("--version").output().is_ok()) {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        run_git_line(dir.path(), "init");
        run_git_line(dir.path(), COMMIT_COMMAND);
        Some(dir)
    }

    /// The bytes of a file, or of all files below a directory.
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
        let Some(outer) = create_repository() else {
            return;
        };
        let unpacked = outer.path().join("quorate");
        fs::create_dir(&unpacked).unwrap();

        assert!(head(outer.path()).is_some());
        assert_eq!(head(&unpacked), None);
        assert!(paths_to_watch(&unpacked).is_empty());
    }

    #[test]
    fn every_commit_changes_a_watched_path() {
        let Some(dir) = create_repository() else {
            return;
        };
        for (setup, work_tree) in [
            ("checkout -b topic/one", "."),
            ("pack-refs --all", "."),
            ("checkout --detach", "."),
            ("worktree add linked", "linked"),
        ] {
            run_git_line(dir.path(), setup);
            let root = dir.path().join(work_tree);
            let paths = paths_to_watch(&root);
            let read_watched = || paths.iter().map(|path| contents(path)).collect::<Vec<_>>();
            let before = read_watched();

            run_git_line(&root, COMMIT_COMMAND);

            assert_ne!(read_watched(), before, "{setup}");
            assert_eq!(
                head(&root),
                Some(run_git_line(&root, "rev-list -1 HEAD")),
                "{setup}"
            );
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
