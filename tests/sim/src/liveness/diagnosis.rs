//! Checks what `quorate status` would say at each member against the faults that were injected.
//!
//! An `Outage` is the set of faults in a run. It either spares a `healthy` majority, or is
//! *shared*: all members have the same fault. A `Flawed` link has a `LinkFault` in one direction,
//! such as added latency (`Far`) or a firewall that drops new connections (`Closed`). `Lookups` is
//! a fault of DNS.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use http_body_util::BodyExt;
use kv_proto::{cluster::Member, diagnosis::Finding};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tower::ServiceExt;

use crate::{
    link_faults::{Link, LinkFault},
    net::{FIRST_CLIENT_HOST, Host, Net},
    outage::{Outage, OutageFault},
};

const CLIENT_HOST: Host = FIRST_CLIENT_HOST + 701;
/// The status timeout, as in the command line client.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A link with a shorter round trip does no harm, and need not be reported.
const HARMFUL_ROUND_TRIP_MS_MIN: u64 = 220;
/// A link with a higher bandwidth does no harm, and need not be reported.
const HARMFUL_BANDWIDTH_BYTES_PER_S_MAX: u64 = 300_000;
/// With a round trip this long, connections and requests can time out.
const UNUSABLE_ROUND_TRIP_MS_MIN: u64 = 1_300;
/// The status of a member in a report counts as recent if it is younger than this.
const RECENT_STATUS_AGE_MS: u64 = 3_000;

const BROKEN_LINK_CODES: &[&str] = &[
    "link-broken",
    "member-unreachable",
    "peer-port-closed",
    "cannot-connect",
];

#[derive(Deserialize)]
pub(super) struct StatusReport {
    members: Vec<Member>,
    problems: Vec<Finding>,
    failure_tolerance: Option<i64>,
}

impl StatusReport {
    fn member_id(&self, host: Host) -> &String {
        let member = self
            .members
            .iter()
            .find(|member| member.name == format!("n{host}"));
        &member.expect("no member is removed").id
    }

    fn describe_problems(&self) -> String {
        let descriptions = self.problems.iter().map(|finding| {
            format!(
                "{}: {} {:?}",
                finding.code, finding.problem.text, finding.evidence
            )
        });
        format!("{:?}", descriptions.collect::<Vec<_>>())
    }
}

/// The report of each host; `None` if it does not answer.
pub(super) async fn fetch_reports(net: &Arc<Net>, nodes: usize) -> Vec<Option<StatusReport>> {
    let requests = (0..nodes).map(|host| async move {
        timeout(STATUS_TIMEOUT, fetch_report(net, host))
            .await
            .ok()?
    });
    join_all(requests).await
}

async fn fetch_report(net: &Arc<Net>, host: Host) -> Option<StatusReport> {
    let request = http::Request::get("/v1/cluster").body(Body::empty()).ok()?;
    let response = net.client(CLIENT_HOST, host).oneshot(request).await.ok()?;
    serde_json::from_slice(&response.into_body().collect().await.ok()?.to_bytes()).ok()
}

/// Checks that no member has a finding, now and throughout `duration`.
pub(super) async fn check_no_findings(
    net: &Arc<Net>,
    nodes: usize,
    duration: Duration,
) -> Result<(), String> {
    let deadline = Instant::now() + duration;
    loop {
        for (host, report) in fetch_reports(net, nodes).await.iter().enumerate() {
            let report = report
                .as_ref()
                .ok_or(format!("node {host} has no status"))?;
            if !report.problems.is_empty() {
                return Err(format!("node {host} finds {}", report.describe_problems()));
            }
        }

        if Instant::now() >= deadline {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that no member blames a healthy one, and that each healthy member reports every fault.
/// `reports` is indexed by host, and `to_host` maps the outage's member numbers to hosts.
pub(super) fn check_reports(
    outage: &Outage,
    reports: &[Option<StatusReport>],
    to_host: &impl Fn(usize) -> Host,
) -> Result<(), String> {
    for node in (0..outage.nodes).filter(|node| !outage.is_down(*node)) {
        let reporter = to_host(node);
        let report = reports[reporter]
            .as_ref()
            .ok_or(format!("node {reporter} has no status"))?;
        let view = ReportView {
            outage,
            report,
            member_ids: (0..outage.nodes)
                .map(|node| report.member_id(to_host(node)))
                .collect(),
        };

        let is_in_minority = !outage.affects_all_members() && !outage.healthy.contains(&node);
        let mut result = view.check_no_healthy_member_blamed();
        if result.is_ok() && !is_in_minority {
            result = view.check_all_faults_reported();
        }
        result.map_err(|violation| {
            format!(
                "the status of node {reporter} {violation}: it finds {}",
                report.describe_problems()
            )
        })?;
    }
    Ok(())
}

/// A report, with the members numbered as in the outage.
struct ReportView<'a> {
    outage: &'a Outage,
    report: &'a StatusReport,
    member_ids: Vec<&'a String>,
}

impl ReportView<'_> {
    /// If all members share the fault, no member is to blame, and all count as healthy.
    fn is_healthy(&self, node: usize) -> bool {
        self.outage.affects_all_members() || self.outage.healthy.contains(&node)
    }

    fn check_no_healthy_member_blamed(&self) -> Result<(), String> {
        for finding in &self.report.problems {
            if self
                .outage
                .healthy
                .iter()
                .any(|node| finding.culprits.contains(self.member_ids[*node]))
            {
                return Err("blames a healthy member".to_owned());
            }

            let command = finding.problem.command.as_deref().unwrap_or_default();
            let removes_healthy_member = (0..self.outage.nodes)
                .filter(|node| command.ends_with(&format!("remove {}", self.member_ids[*node])))
                .any(|node| self.is_healthy(node));
            if removes_healthy_member {
                return Err("advises removing a healthy member".to_owned());
            }
        }
        Ok(())
    }

    fn check_all_faults_reported(&self) -> Result<(), String> {
        if let Some(fault) = self
            .outage
            .faults
            .iter()
            .find(|fault| !self.is_fault_reported(**fault))
        {
            return Err(format!("does not name {fault:?}"));
        }

        // With one of three members out of service, the cluster cannot lose another. Slow links and
        // DNS faults may leave the member in service.
        let is_member_out_of_service = self.outage.faults.iter().any(|fault| {
            let is_slow_link = matches!(
                fault,
                OutageFault::Flawed(_, LinkFault::Far { .. } | LinkFault::LowBandwidth { .. })
            );
            !is_slow_link && !matches!(fault, OutageFault::Lookups(_))
        });
        let claims_failure_tolerance = self.report.failure_tolerance > Some(0);
        if self.outage.nodes == 3 && is_member_out_of_service && claims_failure_tolerance {
            Err("says that the cluster can lose a node".to_owned())
        } else {
            Ok(())
        }
    }

    fn is_fault_reported(&self, fault: OutageFault) -> bool {
        let has_finding = |node: usize, code: &str| {
            let mut findings = self.report.problems.iter();
            findings.any(|finding| {
                finding.code == code && finding.culprits == [self.member_ids[node].clone()]
            })
        };

        match fault {
            // A member with a faulty link may be unable to report its stalled disk.
            OutageFault::LogStalls(node) | OutageFault::StoreStalls(node) => {
                has_finding(node, "disk-stalled") || self.has_faulty_link(node)
            }
            // Both look the same, because the simulated network also refuses connections to a
            // machine without power. Behind a faulty link, a finding about the link is enough.
            OutageFault::Killed(node) | OutageFault::PoweredOff(node) => {
                has_finding(node, "member-down")
                    || (self.has_faulty_link(node) && self.is_on_reported_link(node))
            }
            OutageFault::Frozen(node) => has_finding(node, "member-unreachable"),
            OutageFault::Lookups(_) => self
                .report
                .problems
                .iter()
                .any(|finding| finding.code == "dns-fails"),
            OutageFault::Cut(link) | OutageFault::Flawed(link, _) => self.is_link_reported(link),
        }
    }

    /// Whether the report has a matching finding for this link, or needs none because its faults
    /// are harmless or cannot be observed. A probe stops at the first fault that it meets, so a
    /// finding for any one fault of the link is enough.
    fn is_link_reported(&self, link: Link) -> bool {
        let (from, to) = link;
        let faults: Vec<OutageFault> = self
            .outage
            .faults
            .iter()
            .copied()
            .filter(|fault| affects_link_between(*fault, from, to))
            .collect();

        let round_trip_ms = faults.iter().map(|fault| match fault {
            OutageFault::Flawed(_, LinkFault::Far { ms }) => *ms,
            _ => 0,
        });
        let round_trip_ms: u64 = round_trip_ms.sum();
        let codes: Vec<&str> = faults
            .iter()
            .flat_map(|fault| expected_codes(*fault, round_trip_ms))
            .collect();

        let has_harmful_fault = faults.iter().any(|fault| match fault {
            OutageFault::Flawed(_, LinkFault::Far { .. }) => {
                round_trip_ms >= HARMFUL_ROUND_TRIP_MS_MIN
            }
            OutageFault::Flawed(_, LinkFault::LowBandwidth { bytes_per_s }) => {
                *bytes_per_s <= HARMFUL_BANDWIDTH_BYTES_PER_S_MAX
            }
            // Only the member that opens connections notices a firewall, so its status is needed.
            OutageFault::Flawed((opener, _), LinkFault::Closed) => {
                self.is_healthy(*opener) || self.has_recent_status_from(*opener)
            }
            _ => true,
        });

        // A finding is required only if a healthy member is at one end of the link. If all members
        // share the fault, the report must also have that member's status, which a link that drops
        // large packets can block.
        let can_observe = |node: usize| {
            self.is_healthy(node)
                && (!self.outage.affects_all_members() || self.has_recent_status_from(node))
        };
        if !(can_observe(from) || can_observe(to)) || !has_harmful_fault {
            return true;
        }

        self.report.problems.iter().any(|finding| {
            codes.contains(&&*finding.code)
                && finding.links.iter().any(|ends| {
                    ends.contains(self.member_ids[from]) && ends.contains(self.member_ids[to])
                })
        })
    }

    fn has_recent_status_from(&self, node: usize) -> bool {
        let mut members = self.report.members.iter();
        members.any(|member| {
            member.id == *self.member_ids[node]
                && member.age_ms.is_some_and(|ms| ms < RECENT_STATUS_AGE_MS)
        })
    }

    fn has_faulty_link(&self, node: usize) -> bool {
        let mut faults = self.outage.faults.iter();
        faults.any(|fault| {
            (0..self.outage.nodes).any(|other| affects_link_between(*fault, node, other))
        })
    }

    fn is_on_reported_link(&self, node: usize) -> bool {
        let mut findings = self.report.problems.iter();
        findings.any(|finding| {
            finding
                .links
                .iter()
                .flatten()
                .any(|id| id == self.member_ids[node])
        })
    }
}

/// Whether `fault` affects the link between two members, in either direction.
fn affects_link_between(fault: OutageFault, first: usize, second: usize) -> bool {
    let (OutageFault::Cut(link) | OutageFault::Flawed(link, _)) = fault else {
        return false;
    };
    link == (first, second) || link == (second, first)
}

/// The codes of the findings that are acceptable for a fault of a link.
fn expected_codes(fault: OutageFault, round_trip_ms: u64) -> Vec<&'static str> {
    match fault {
        OutageFault::Flawed(_, LinkFault::DropsLarge) => vec!["link-drops-large-packets"],
        // Queueing on a low-bandwidth link also lengthens round trips.
        OutageFault::Flawed(_, LinkFault::LowBandwidth { .. }) => vec!["link-thin", "link-slow"],
        OutageFault::Flawed(_, LinkFault::Far { .. })
            if round_trip_ms < UNUSABLE_ROUND_TRIP_MS_MIN =>
        {
            vec!["link-slow"]
        }
        OutageFault::Flawed(_, LinkFault::Far { .. }) => {
            [BROKEN_LINK_CODES, &["link-slow", "member-hangs"]].concat()
        }
        _ => BROKEN_LINK_CODES.to_vec(),
    }
}
