//! Errors of reading and writing an archive.

use std::{io, path::PathBuf};

use http::StatusCode;
use kv_backup::BackupError;
use kv_process::words::format_with_causes;

// `is_transient` looks for these phrases in the message, because `ArchiveError::Store` is part of
// a released API and cannot get another field.
const UNAVAILABLE: &str = "the object store is overloaded or unavailable";
pub(crate) const NO_RESPONSE: &str = "the object store has not answered";
pub(crate) const CONNECTION_LOST: &str = "the connection to the object store is lost";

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
        /// The object's URL.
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
    /// The directory of a `file://` archive, or of one of its timelines, is missing.
    #[error("the directory {} does not exist: mount its file system, or create it if this cluster has never archived there", .0.display())]
    NoDirectory(PathBuf),
    /// The directory of a `file://` archive is empty, although the cluster has written to it.
    #[error(
        "this cluster's archive has vanished from its directory: mount its file system, or choose another URL for a new archive"
    )]
    Vanished,
    /// A key for encryption is invalid, missing or wrong.
    #[error("{0}")]
    Key(String),
    /// The archive cannot restore the requested revision or time.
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

impl ArchiveError {
    /// Whether the object store or the network has failed, so that the same request may succeed
    /// later.
    pub fn is_transient(&self) -> bool {
        let ArchiveError::Store(text) = self else {
            return false;
        };
        [UNAVAILABLE, NO_RESPONSE, CONNECTION_LOST]
            .iter()
            .any(|phrase| text.contains(phrase))
    }
}

/// Whether a status means throttling, or a fault of the server that may pass.
pub(crate) fn is_transient_status(status: StatusCode) -> bool {
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT => true,
        StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED => false,
        _ => status.is_server_error(),
    }
}

/// The status in a message of `object_store`. The type that has it as a field is private.
fn parse_status(text: &str) -> Option<StatusCode> {
    let (_, rest) = text.split_once("status code: ")?;
    let status_digits = rest.get(..3)?;
    status_digits.parse().ok()
}

/// The text of the first element with this name in an error response.
pub(crate) fn xml_element<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    let (_, after_tag) = response.split_once(&format!("<{name}>"))?;
    let (text, _) = after_tag.split_once('<')?;
    Some(text)
}

impl From<object_store::Error> for ArchiveError {
    fn from(error: object_store::Error) -> ArchiveError {
        let error_text = error.to_string();
        let cause_chain = format_with_causes(&error);

        let response = xml_element(&error_text, "Code")
            .zip(xml_element(&error_text, "Message"))
            .map(|(code, message)| format!("{code}: {message}"));
        if let Some(status) = parse_status(&error_text)
            && is_transient_status(status)
        {
            let response = response.unwrap_or_else(|| status.to_string());
            return ArchiveError::Store(format!("{UNAVAILABLE}: it answers {response}"));
        }
        if let Some(response) = response {
            return ArchiveError::Store(format!("the object store answers {response}"));
        }

        // The text of an `object_store` error already includes its causes, but may lack the root
        // cause, such as a refused connection.
        let text = match cause_chain.rsplit(": ").next() {
            Some(root_cause) if !error_text.contains(root_cause) => {
                format!("{error_text}: {root_cause}")
            }
            _ => error_text,
        };
        if cause_chain.contains("UnknownIssuer") {
            return ArchiveError::Store(format!(
                "{text}; specify its CA in AWS_CA_BUNDLE or SSL_CERT_FILE"
            ));
        }
        ArchiveError::Store(text)
    }
}
