//! The flags of the audit log.

use std::{ffi::OsString, path::PathBuf};

use crate::telemetry::audit::AuditOptions;

// No doc comment: clap would make it the description of the command.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AuditFlags {
    /// File to which this node appends a line of JSON for each write, change of users or members,
    /// and rejected request; - for standard output
    #[arg(long, env = "QUORATE_AUDIT_LOG", value_name = "FILE")]
    audit_log: Option<OsString>,
    /// Also write a line for each read and watch to the audit log
    #[arg(long, env = "QUORATE_AUDIT_READS", requires = "audit_log")]
    audit_reads: bool,
}

impl AuditFlags {
    /// The options of the audit log; `None` if `--audit-log` is missing or empty.
    pub(crate) fn options(&self) -> Option<AuditOptions> {
        let path = self.audit_log.as_ref().filter(|path| !path.is_empty())?;
        Some(AuditOptions {
            path: PathBuf::from(path),
            logs_reads: self.audit_reads,
        })
    }
}
