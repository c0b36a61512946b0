//! Why an archive cannot be written or read.

use std::io;

use kv_backup::BackupError;
use kv_process::words::with_causes;

/// Why an archive cannot be written or read. No message contains a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The URL, or the variables of its provider, are invalid.
    #[error("{0}")]
    Url(String),
    /// The object store has refused a request, or has not responded.
    #[error("{0}")]
    Store(String),
    /// An object is missing, truncated or altered.
    #[error("{object} {why}")]
    Damaged {
        /// Its URL.
        object: String,
        /// What is wrong with it.
        why: String,
    },
    /// The object store has overwritten an object that it was told to create.
    #[error(
        "the object store ignores conditional writes (If-None-Match), so two writers could overwrite each other"
    )]
    Unconditional,
    /// The archive has the history of another cluster.
    #[error(
        "it belongs to another cluster, or to an earlier one with the same flags: restore from it, or choose another URL"
    )]
    Foreign,
    /// A key for encryption is invalid, missing or wrong.
    #[error("{0}")]
    Key(String),
    /// The archive does not have the point that was asked for.
    #[error("{0}")]
    NoPoint(String),
    /// The cluster could not provide what is to be uploaded.
    #[error("{0}")]
    Cluster(String),
    /// A full backup cannot be read.
    #[error("a full backup: {0}")]
    Backup(#[from] BackupError),
    /// A local file cannot be written or read.
    #[error("a local file: {0}")]
    Io(#[from] io::Error),
}

impl From<object_store::Error> for ArchiveError {
    fn from(error: object_store::Error) -> ArchiveError {
        let (own, all) = (error.to_string(), with_causes(&error));
        let element = |name: &str| Some(own.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
        if let Some((code, message)) = element("Code").zip(element("Message")) {
            return ArchiveError::Store(format!("the object store answers {code}: {message}"));
        }
        // The library repeats its causes, except for the last one, such as a refused connection.
        let last = all.rsplit(": ").next().filter(|last| !own.contains(last));
        let text = last.map_or(own.clone(), |last| format!("{own}: {last}"));
        if all.contains("UnknownIssuer") {
            return ArchiveError::Store(format!("{text}; name its CA in AWS_CA_BUNDLE or SSL_CERT_FILE"));
        }
        ArchiveError::Store(text)
    }
}
