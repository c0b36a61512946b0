//! Records the nodes that a run has added to a demo (guests), each as an empty file in the demo's
//! data directory.
//!
//! If the demo stops during a run, the run cannot remove its guests from the cluster. The demo then
//! uses these files to remove them at its next start.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use kv_client::{Client, Config, Credentials};

use super::member_change::remove_member;

/// The prefix of the demo's own files in its data directory. A marker file is named
/// `demo.guest-XXXX`.
const FILE_PREFIX: &str = "demo.";
const NAME_PREFIX: &str = "guest-";

fn marker_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{FILE_PREFIX}{name}"))
}

/// Records a new guest before it joins, and returns its name.
pub(super) fn register(dir: &Path) -> anyhow::Result<String> {
    let name = format!("{NAME_PREFIX}{:04x}", rand::random::<u16>());
    let file = marker_path(dir, &name);
    kv_process::private::create_new(&file)
        .with_context(|| format!("cannot create {}", file.display()))?;
    Ok(name)
}

/// Deletes the marker file of a guest that is no longer a member.
pub(super) fn unregister(dir: &Path, name: &str) -> anyhow::Result<()> {
    let file = marker_path(dir, name);
    fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))
}

/// Removes the members that chaos runs have left in the demo with this data directory and these
/// client URLs.
///
/// # Errors
/// If the directory cannot be read, or the cluster rejects the removal.
pub async fn remove_leftover_guests(
    dir: &Path,
    urls: &[String],
    credentials: Option<Credentials>,
) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir)? {
        let file = entry?.file_name();
        let name = file
            .to_str()
            .and_then(|file| file.strip_prefix(FILE_PREFIX));
        let Some(name) = name.filter(|name| name.starts_with(NAME_PREFIX)) else {
            continue;
        };

        let client = Client::new(Config {
            credentials: credentials.clone(),
            ..Config::new(urls)
        })?;
        let protected_ids = [];
        remove_member(&client, name, &protected_ids).await?;
        unregister(dir, name)?;
    }
    Ok(())
}
