//! Checks what `quorate status` would say at each member against the faults that were injected.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use http_body_util::BodyExt;
use kv_proto::{cluster::Member, diagnosis::Finding};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tower::ServiceExt;

use crate::{
    flaws::{Flaw, Link},
    net::{CLIENTS, Host, Net},
    outage::{Outage, Partial},
};

const HOST: Host = CLIENTS + 701;
/// The status timeout, as in the command line client.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Milder faults than these do no harm, and need not be reported.
const FAR_MS_MIN: u64 = 220;
const LOW_BANDWIDTH_BYTES_PER_S_MAX: u64 = 300_000;
/// From this round trip on, a connection may not open in time, or an answer not arrive.
const TOO_FAR_MS: u64 = 1_300;

const BROKEN: &[&str] = &[
    "link-broken",
    "member-unreachable",
    "peer-port-closed",
    "cannot-connect",
];

#[derive(Deserialize)]
pub(super) struct Report {
    members: Vec<Member>,
    problems: Vec<Finding>,
    failure_tolerance: Option<i64>,
}

impl Report {
    fn id(&self, host: Host) -> &String {
        let member = self
            .members
            .iter()
            .find(|member| member.name == format!("n{host}"));
        &member.expect("no member is removed").id
    }

    fn in_words(&self) -> String {
        let words = |it: &Finding| format!("{}: {} {:?}", it.code, it.problem.text, it.evidence);
        format!("{:?}", self.problems.iter().map(words).collect::<Vec<_>>())
    }
}

/// The report of each host; `None` if it does not answer.
pub(super) async fn reports(net: &Arc<Net>, nodes: usize) -> Vec<Option<Report>> {
    let report = |host| async move {
        let request = http::Request::get("/v1/cluster").body(Body::empty()).ok()?;
        let response = net.client(HOST, host).oneshot(request).await.ok()?;
        serde_json::from_slice(&response.into_body().collect().await.ok()?.to_bytes()).ok()
    };
    let asked =
        (0..nodes).map(|host| async move { timeout(STATUS_TIMEOUT, report(host)).await.ok()? });
    join_all(asked).await
}

/// Checks that no member has a finding, now and for this time.
pub(super) async fn stays_empty(
    net: &Arc<Net>,
    nodes: usize,
    time: Duration,
) -> Result<(), String> {
    let end = Instant::now() + time;
    loop {
        for (host, report) in reports(net, nodes).await.iter().enumerate() {
            let report = report
                .as_ref()
                .ok_or(format!("node {host} has no status"))?;
            if !report.problems.is_empty() {
                return Err(format!("node {host} finds {}", report.in_words()));
            }
        }
        if Instant::now() >= end {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that no member blames a healthy one, and that each healthy member reports every fault.
pub(super) fn judge(
    outage: &Outage,
    reports: &[Option<Report>],
    host: &impl Fn(usize) -> Host,
) -> Result<(), String> {
    for node in (0..outage.nodes).filter(|node| !outage.is_down(*node)) {
        let at = host(node);
        let report = reports[at]
            .as_ref()
            .ok_or(format!("node {at} has no status"))?;
        let view = View {
            outage,
            report,
            ids: (0..outage.nodes)
                .map(|node| report.id(host(node)))
                .collect(),
        };
        let is_outside = !outage.is_shared() && !outage.healthy.contains(&node);
        let judged = view
            .blames_no_healthy_member()
            .and_then(|()| if is_outside { Ok(()) } else { view.names_all() });
        judged.map_err(|what| {
            format!(
                "the status of node {at} {what}: it finds {}",
                report.in_words()
            )
        })?;
    }
    Ok(())
}

/// A report, with the members numbered as in the outage.
struct View<'a> {
    outage: &'a Outage,
    report: &'a Report,
    ids: Vec<&'a String>,
}

impl View<'_> {
    fn blames_no_healthy_member(&self) -> Result<(), String> {
        for finding in &self.report.problems {
            if self
                .outage
                .healthy
                .iter()
                .any(|node| finding.culprits.contains(self.ids[*node]))
            {
                return Err("blames a healthy member".to_owned());
            }
            let removed = finding.problem.command.as_deref().unwrap_or_default();
            let is_removed =
                |node: &usize| removed.ends_with(&format!("remove {}", self.ids[*node]));
            if (0..self.outage.nodes)
                .filter(is_removed)
                .any(|node| self.outage.is_shared() || self.outage.healthy.contains(&node))
            {
                return Err("advises removing a healthy member".to_owned());
            }
        }
        Ok(())
    }

    fn names_all(&self) -> Result<(), String> {
        if let Some(fault) = self.outage.faults.iter().find(|fault| !self.names(**fault)) {
            return Err(format!("does not name {fault:?}"));
        }
        let is_fatal = |fault: &Partial| {
            let is_slowing = matches!(
                fault,
                Partial::Flawed(_, Flaw::Far { .. } | Flaw::LowBandwidth { .. })
            );
            !is_slowing && !matches!(fault, Partial::Lookups(_))
        };
        let has_spare = self.report.failure_tolerance > Some(0);
        if self.outage.nodes == 3 && self.outage.faults.iter().any(is_fatal) && has_spare {
            Err("says that the cluster can lose a node".to_owned())
        } else {
            Ok(())
        }
    }

    fn names(&self, fault: Partial) -> bool {
        let of = |node: usize, code: &str| {
            let mut findings = self.report.problems.iter();
            findings
                .any(|finding| finding.code == code && finding.culprits == [self.ids[node].clone()])
        };
        match fault {
            // A member that cannot be asked cannot tell of its disk.
            Partial::LogStalls(node) | Partial::StoreStalls(node) => {
                of(node, "disk-stalled") || self.has_flawed_link(node)
            }
            // The simulated network refuses connections to a machine without power, too.
            Partial::Killed(node) | Partial::PoweredOff(node) => {
                of(node, "member-down") || (self.has_flawed_link(node) && self.involves(node))
            }
            Partial::Frozen(node) => of(node, "member-unreachable"),
            Partial::Lookups(_) => self
                .report
                .problems
                .iter()
                .any(|finding| finding.code == "dns-fails"),
            Partial::Cut(link) | Partial::Flawed(link, _) => self.names_link(link),
        }
    }

    /// A probe stops at the first fault that it meets, so a link with several is named for one of
    /// them.
    fn names_link(&self, (from, to): Link) -> bool {
        let is_healthy =
            |node: usize| self.outage.is_shared() || self.outage.healthy.contains(&node);
        let faults: Vec<Partial> = self
            .outage
            .faults
            .iter()
            .copied()
            .filter(|fault| is_between(*fault, from, to))
            .collect();
        let round_trip_ms = faults.iter().map(|fault| match fault {
            Partial::Flawed(_, Flaw::Far { ms }) => *ms,
            _ => 0,
        });
        let round_trip_ms: u64 = round_trip_ms.sum();
        let codes: Vec<&str> = faults
            .iter()
            .flat_map(|fault| codes(*fault, round_trip_ms))
            .collect();
        let is_harmful = |fault: &Partial| match fault {
            Partial::Flawed(_, Flaw::Far { .. }) => round_trip_ms >= FAR_MS_MIN,
            Partial::Flawed(_, Flaw::LowBandwidth { bytes_per_s }) => {
                *bytes_per_s <= LOW_BANDWIDTH_BYTES_PER_S_MAX
            }
            // Only the member that connects notices that, and it may not be possible to ask it.
            Partial::Flawed((opener, _), Flaw::Closed) => {
                is_healthy(*opener) || self.has_evidence_of(*opener)
            }
            _ => true,
        };
        // No member of the majority can observe a link between two other members. Their evidence
        // cannot cross a link that drops large packets.
        let can_tell =
            |node| is_healthy(node) && (!self.outage.is_shared() || self.has_evidence_of(node));
        if !(can_tell(from) || can_tell(to)) || !faults.iter().any(is_harmful) {
            return true;
        }
        let is_it =
            |link: &[String; 2]| link.contains(self.ids[from]) && link.contains(self.ids[to]);
        let mut findings = self.report.problems.iter();
        findings.any(|finding| codes.contains(&&*finding.code) && finding.links.iter().any(is_it))
    }

    fn has_evidence_of(&self, node: usize) -> bool {
        let mut members = self.report.members.iter();
        members.any(|member| {
            member.id == *self.ids[node] && member.age_ms.is_some_and(|ms| ms < 3_000)
        })
    }

    fn has_flawed_link(&self, node: usize) -> bool {
        let mut faults = self.outage.faults.iter();
        faults.any(|fault| (0..self.outage.nodes).any(|other| is_between(*fault, node, other)))
    }

    fn involves(&self, node: usize) -> bool {
        let mut findings = self.report.problems.iter();
        findings.any(|finding| {
            finding
                .links
                .iter()
                .flatten()
                .any(|id| id == self.ids[node])
        })
    }
}

fn is_between(fault: Partial, one: usize, other: usize) -> bool {
    matches!(fault, Partial::Cut(link) | Partial::Flawed(link, _) if link == (one, other) || link == (other, one))
}

/// The findings that are right for a fault of a link.
fn codes(fault: Partial, round_trip_ms: u64) -> Vec<&'static str> {
    match fault {
        Partial::Flawed(_, Flaw::DropsLarge) => vec!["link-drops-large-packets"],
        // Queueing on a low-bandwidth link also lengthens round trips.
        Partial::Flawed(_, Flaw::LowBandwidth { .. }) => vec!["link-thin", "link-slow"],
        Partial::Flawed(_, Flaw::Far { .. }) if round_trip_ms < TOO_FAR_MS => vec!["link-slow"],
        Partial::Flawed(_, Flaw::Far { .. }) => [BROKEN, &["link-slow", "member-hangs"]].concat(),
        _ => BROKEN.to_vec(),
    }
}
