//! A finding is a problem of the cluster that `quorate status` reports, with its remedy.
//! `docs/operating/findings.md` describes each kind.
//!
//! The *culprits* of a finding are the members shown to be at fault. If that is unclear, the
//! finding lists *suspects*: the members among which the cause lies.

use kv_proto::{cluster::Problem, diagnosis};

// Defines `Code` from pairs of a variant and its public name.
macro_rules! codes {
    ($($variant:ident $name:literal)*) => {
        /// The kind of a finding. Scripts and alerts depend on the names, so none may change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(in crate::overview) enum Code {
            $($variant,)*
        }

        impl Code {
            pub(in crate::overview) const ALL: &[Code] = &[$(Code::$variant),*];

            pub(in crate::overview) fn name(self) -> &'static str {
                match self {
                    $(Code::$variant => $name,)*
                }
            }
        }
    };
}

codes! {
    NoLeader "no-leader"
    NotAMember "not-a-member"
    MemberDown "member-down"
    MemberUnreachable "member-unreachable"
    MemberHangs "member-hangs"
    MemberStarting "member-starting"
    MemberLostData "member-lost-data"
    MemberStalled "member-stalled"
    MemberNotReady "member-not-ready"
    PeerPortClosed "peer-port-closed"
    CannotConnect "cannot-connect"
    WrongAddress "wrong-address"
    OtherCluster "other-cluster"
    LinkBroken "link-broken"
    LinkDropsLargePackets "link-drops-large-packets"
    LinkSlow "link-slow"
    LinkBandwidthLow "link-thin"
    LinkLosesPackets "link-loses-packets"
    TlsFails "tls-fails"
    DnsFails "dns-fails"
    DnsDiffers "dns-differs"
    DiskSlow "disk-slow"
    DiskStalled "disk-stalled"
    DiskFull "disk-full"
    DiskFillsUp "disk-fills-up"
    InodesLow "inodes-low"
    DiskError "disk-error"
    StoreDamaged "store-damaged"
    DataDiffer "data-differ"
    // Members have committed different entries.
    HistoryForked "history-forked"
    // Starting members refuse to elect a leader that lacks the entries of another member.
    VotesWithheld "votes-withheld"
    QuotaFull "quota-full"
    QuotaFillsUp "quota-fills-up"
    PrefixQuota "prefix-quota"
    LimitReached "limit-reached"
    LeakedLeases "leaked-leases"
    NeverCompacted "never-compacted"
    BackupsFail "backups-fail"
    MemoryLow "memory-low"
    CpuThrottled "cpu-throttled"
    ConnectionsRejected "connections-rejected"
    ClockSkew "clock-skew"
    CertificateExpires "certificate-expires"
    CertificateInvalid "certificate-invalid"
    CertificateUnusable "certificate-unusable"
    ClientCertificateExpires "client-certificate-expires"
    SettingsDiffer "settings-differ"
    ReleasesDiffer "releases-differ"
    // A member cannot catch up from the log, because its release cannot read it.
    ReleaseTooOld "release-too-old"
    // `--compatible-with` keeps newer formats and features disabled.
    FormatsHeldBack "formats-held-back"
    // Any problem with the archive, or with standby replication, respectively.
    Archive "archive"
    Standby "standby"
}

impl Code {
    /// Whether the finding may suggest a command. `docs/operating/runbooks.md` must then say what
    /// that destroys, and `scripts/chaos/runbooks` must run it beside well-behaved applications.
    fn may_have_command(self) -> bool {
        use Code::*;
        matches!(
            self,
            NoLeader
                | MemberDown
                | MemberUnreachable
                | MemberNotReady
                | StoreDamaged
                | DataDiffer
                | DiskFull
                | QuotaFull
                | QuotaFillsUp
                | PrefixQuota
                | LimitReached
                | LeakedLeases
                | NeverCompacted
                | Standby
        )
    }

    /// Whether the finding's culprit must not be called healthy. A forecast is no fault yet, and
    /// flags differ during any rolling restart that changes them, which waits for healthy members.
    pub(in crate::overview) fn impairs_health(self) -> bool {
        !matches!(
            self,
            Code::DiskFillsUp | Code::CertificateExpires | Code::SettingsDiffer
        )
    }

    /// Whether the finding explains why the leader finds a member silent or stalled.
    pub(super) fn hinders_replication(self) -> bool {
        use Code::*;
        matches!(
            self,
            PeerPortClosed
                | CannotConnect
                | WrongAddress
                | LinkDropsLargePackets
                | LinkSlow
                | LinkBandwidthLow
                | LinkLosesPackets
                | TlsFails
                | DiskSlow
                | DiskStalled
                | DiskFull
                | InodesLow
                | OtherCluster
                | HistoryForked
                | ReleaseTooOld
                | ConnectionsRejected
        )
    }
}

/// The internal form of [`diagnosis::Finding`], which the API returns.
#[derive(Debug, Clone)]
pub(in crate::overview) struct Finding {
    pub code: Code,
    pub problem: Problem,
    /// The IDs of the members that the evidence points to.
    pub culprits: Vec<String>,
    /// The IDs of the members among which the cause lies, if the evidence fits several.
    pub suspects: Vec<String>,
    /// The faulty links, each as the IDs of the connecting member and of its peer.
    pub links: Vec<[String; 2]>,
    /// The observations that support the finding, each printed on its own line.
    pub evidence: Vec<String>,
}

impl Finding {
    pub(super) fn warning(code: Code, text: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            code,
            problem: Problem {
                severity: "warning".to_owned(),
                text: text.into(),
                fix: fix.into(),
                ..Problem::default()
            },
            culprits: Vec::new(),
            suspects: Vec::new(),
            links: Vec::new(),
            evidence: Vec::new(),
        }
    }

    /// A finding about a fault that makes requests fail.
    pub(super) fn error(code: Code, text: impl Into<String>, fix: impl Into<String>) -> Finding {
        let requests_fail = true;
        Finding::warning(code, text, fix).error_if(requests_fail)
    }

    /// Raises the severity to `error` if the fault makes requests fail.
    pub(super) fn error_if(mut self, requests_fail: bool) -> Finding {
        if requests_fail {
            "error".clone_into(&mut self.problem.severity);
        }
        self
    }

    pub(super) fn with_command(mut self, command: impl Into<String>) -> Finding {
        debug_assert!(
            self.code.may_have_command(),
            "the command of {:?} needs a drill: see `may_have_command`",
            self.code
        );
        self.problem.command = Some(command.into());
        self
    }

    /// Adds a compaction as the last resort, after a `fix` that keeps all data. This is the only
    /// way to suggest that command, so that it always follows a description of what it destroys.
    pub(super) fn with_compaction(mut self, revision: i64) -> Finding {
        self.problem.fix += &format!(
            " If you do not need the history, save a backup and compact. That permanently discards the old values of all keys: changes up to revision {revision} can no longer be undone or reverted, and watches that are further behind fail:"
        );
        self.with_command(format!("quorate compact {revision}"))
    }

    pub(super) fn with_culprits<'a>(mut self, ids: impl IntoIterator<Item = &'a str>) -> Finding {
        self.culprits.extend(ids.into_iter().map(str::to_owned));
        self
    }

    pub(super) fn with_suspects<'a>(mut self, ids: impl IntoIterator<Item = &'a str>) -> Finding {
        self.suspects.extend(ids.into_iter().map(str::to_owned));
        self
    }

    pub(super) fn with_evidence(mut self, lines: impl IntoIterator<Item = String>) -> Finding {
        self.evidence.extend(lines);
        self
    }

    pub(super) fn involves(&self, id: &str) -> bool {
        self.culprits
            .iter()
            .chain(&self.suspects)
            .any(|involved| involved == id)
    }

    pub(in crate::overview) fn to_public(&self) -> diagnosis::Finding {
        let mut public = diagnosis::Finding::default();
        public.problem = self.problem.clone();
        public.code = self.code.name().to_owned();
        public.culprits = self.culprits.clone();
        public.suspects = self.suspects.clone();
        public.links = self.links.clone();
        public.evidence = self.evidence.clone();
        public
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_exactly_the_defined_codes() {
        let page = include_str!("../../../../docs/operating/findings.md");
        let rows = page
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
        let mut listed: Vec<&str> = rows.map(|(code, _)| code).collect();
        let mut codes: Vec<&str> = Code::ALL.iter().map(|code| code.name()).collect();

        listed.sort_unstable();
        codes.sort_unstable();
        assert_eq!(listed, codes);
    }

    /// `scripts/chaos/runbooks` fails if a code in this table has no drill.
    #[test]
    fn runbooks_list_exactly_the_codes_with_commands() {
        let page = include_str!("../../../../docs/operating/runbooks.md");
        let first_cells = page
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
        let mut listed: Vec<&str> = first_cells
            .flat_map(|(cell, _)| cell.split("`, `"))
            .collect();
        let with_command = Code::ALL.iter().filter(|code| code.may_have_command());
        let mut codes: Vec<&str> = with_command.map(|code| code.name()).collect();

        listed.sort_unstable();
        codes.sort_unstable();
        assert_eq!(listed, codes);
    }
}
