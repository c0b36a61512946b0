//! The member for which a backup was restored.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The name of the file beside the backup that contains a [`Founder`].
const FILE_NAME: &str = "restore.quorate.member.json";

/// An initial member of the cluster that starts from a backup. Its node needs no flags to create
/// that cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founder {
    /// The member's name, which is a key of `members`.
    pub name: String,
    /// The peer URLs of all initial members, by name.
    pub members: BTreeMap<String, Vec<String>>,
    /// Distinguishes clusters with the same members.
    pub token: String,
}

impl Founder {
    /// Stores the member durably in a data directory. Call this before the backup is moved there.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let mut file = File::create(Founder::file(dir))?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()
    }

    /// The member in a data directory, if there is one.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn load(dir: &Path) -> io::Result<Option<Founder>> {
        let file = Founder::file(dir);
        // `exists` is also false if the directory cannot be read. The code that opens the directory
        // reports that error.
        if !file.exists() {
            return Ok(None);
        }
        Ok(Some(serde_json::from_slice(&fs::read(file)?)?))
    }

    /// The path of the founder's file in a data directory.
    pub fn file(dir: &Path) -> PathBuf {
        dir.join(FILE_NAME)
    }
}
