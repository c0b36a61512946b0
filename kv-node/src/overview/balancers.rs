//! Combines the balancers' reports that the members hold, and finds the sites that are down. No I/O
//! and no clock.
//!
//! A balancer reports to all nodes, so it stays known when one of them restarts or cannot be
//! reached. Its findings are no faults of the cluster, so they do not change the summary.

use std::{collections::BTreeMap, time::Duration};

use kv_process::{plain::escape_controls, words::count};
use kv_proto::{
    diagnosis::Finding,
    internals::{
        balancers::{Balancer, BalancerStatus, Health, Site, SiteState},
        format_duration_ms,
    },
};

use super::{merge::PollResults, units::millis};

/// A balancer counts as silent once its latest report is older than this.
const BALANCER_SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long a balancer that has just started may be without a usable node.
const BALANCER_START_MAX: Duration = Duration::from_secs(10);
/// How long a silent balancer is listed while another one does its work. A replacement in a
/// container has another host name, so it cannot be recognized as the same balancer.
const REPLACED_BALANCER_RETENTION: Duration = Duration::from_secs(600);

const SITE_FIX: &str = "Start the web apps. If they run, the balancer's statistics page shows why they get no requests.";
const SERVICE_FIX: &str = "The balancer's statistics page lists the services and their instances.";
const NODES_FIX: &str = "The balancer's statistics page shows why it cannot use the nodes.";
const BALANCER_FIX: &str = "Start the balancer again. If it runs, its log says why it cannot report to the nodes. A balancer that was removed is forgotten within an hour.";

/// The balancers and their problems.
pub(super) fn status(results: &PollResults, has_leader: bool, is_standby: bool) -> BalancerStatus {
    let known = latest_reports(results);
    let is_listed = |balancer: &&Balancer| !is_obsolete(balancer, &known);
    let mut balancers: Vec<Balancer> = known.iter().filter(is_listed).cloned().collect();
    balancers.sort_by_key(|balancer| balancer.report.name());

    // Without a leader, web apps fail their checks and balancers cannot log in. The cluster's own
    // finding names the cause.
    let mut balancer_problems = Vec::new();
    if has_leader {
        // The nodes and web apps of a standby are not meant to serve before its promotion.
        if !is_standby {
            balancer_problems.extend(check_sites(&balancers));
            balancer_problems.extend(balancers.iter().filter_map(check_nodes));
        }
        for balancer in &balancers {
            balancer_problems.extend(check_balancer(balancer, &balancers));
        }
        balancer_problems.sort_by_key(|finding| finding.problem.severity != "error");
    }

    BalancerStatus {
        balancers,
        balancer_problems,
    }
}

/// Removes the names of instances, because they come from keys that not every user may read.
pub(super) fn without_instances(mut status: BalancerStatus) -> BalancerStatus {
    for balancer in &mut status.balancers {
        if let Some(site) = &mut balancer.report.site {
            site.instances.clear();
        }
    }
    status
}

/// The latest report of each balancer that any member has received.
fn latest_reports(results: &PollResults) -> Vec<Balancer> {
    let mut received = Vec::new();
    for member in &results.members {
        for balancer in member.latest.iter().flat_map(|state| &state.balancers) {
            let age_ms = balancer.age_ms.saturating_add(millis(member.age));
            received.push((age_ms, balancer));
        }
    }
    // A balancer sends nothing after its last report, which some members may have missed.
    received.sort_by_key(|(age_ms, balancer)| (!balancer.report.is_stopping, *age_ms));

    let mut latest = BTreeMap::new();
    for (age_ms, balancer) in received {
        let health = if balancer.report.is_stopping {
            Health::Stopped
        } else if age_ms > millis(BALANCER_SILENCE_MAX) {
            Health::Silent
        } else {
            Health::Up
        };
        latest
            .entry(&balancer.report.id)
            .or_insert_with(|| Balancer {
                age_ms,
                health,
                ..balancer.clone()
            });
    }
    latest.into_values().collect()
}

/// Whether a balancer has been restarted, or is gone and no longer missed.
fn is_obsolete(balancer: &Balancer, all: &[Balancer]) -> bool {
    let is_restarted = all.iter().any(|other| {
        let started_ms_ago = other.age_ms.saturating_add(other.report.uptime_ms);
        other.report.name() == balancer.report.name() && started_ms_ago < balancer.age_ms
    });
    let is_forgettable = match balancer.health {
        Health::Up => false,
        Health::Stopped => true,
        Health::Silent => balancer.age_ms > millis(REPLACED_BALANCER_RETENTION),
    };
    is_restarted || (is_forgettable && has_substitute(balancer, all))
}

/// Whether a running balancer serves the store and, if `gone` had one, a site.
fn has_substitute(gone: &Balancer, all: &[Balancer]) -> bool {
    all.iter().any(|other| {
        other.health == Health::Up && (other.report.site.is_some() || gone.report.site.is_none())
    })
}

/// Findings about the sites of the running balancers.
fn check_sites(balancers: &[Balancer]) -> Vec<Finding> {
    let sites: Vec<(String, &Site)> = balancers
        .iter()
        .filter(|balancer| balancer.health == Health::Up)
        .filter_map(|balancer| Some((name(balancer), balancer.report.site.as_ref()?)))
        .collect();
    let (down, others): (Vec<_>, Vec<_>) = sites
        .iter()
        .partition(|(_, site)| site.state == SiteState::Down);
    let mut findings = Vec::new();

    if !down.is_empty() {
        let text = if others.iter().any(|(_, site)| site.state == SiteState::Up) {
            format!("The site is down on {}", count(down.len(), "balancer"))
        } else {
            "The site is down".to_owned()
        };
        let mut finding = new_finding("site-down", "error", text, SITE_FIX);
        for (name, site) in down {
            finding.evidence.push(match site.frontend.backends {
                0 => format!("the balancer {name} finds no web app"),
                _ => format!("no web app of the balancer {name} is usable"),
            });
        }
        findings.push(finding);
    }

    for (name, site) in others.iter().filter(|(_, site)| site.services_down > 0) {
        let services = count(site.services_down, "service");
        let text = format!("The balancer {name} has {services} without a usable instance");
        findings.push(new_finding("service-down", "warning", text, SERVICE_FIX));
    }
    findings
}

/// The finding about a balancer that no longer reports. A graceful shutdown is a problem only if it
/// closes a site.
fn check_balancer(balancer: &Balancer, all: &[Balancer]) -> Option<Finding> {
    let name = name(balancer);
    let age = format_duration_ms(balancer.age_ms);
    let site = balancer.report.site.as_ref();
    let had_site = site.is_some_and(|site| site.state != SiteState::Waiting);
    let closes_site = had_site && !has_substitute(balancer, all);

    let (text, observation) = match balancer.health {
        Health::Silent => (
            "The site is probably down",
            format!("balancer {name} has not reported for {age}"),
        ),
        Health::Stopped if closes_site => (
            "The site is down",
            format!("balancer {name} was stopped {age} ago"),
        ),
        Health::Up | Health::Stopped => return None,
    };
    if !closes_site {
        let text = format!("The {observation}");
        return Some(new_finding("balancer-down", "warning", text, BALANCER_FIX));
    }

    let mut finding = new_finding("balancer-down", "error", text.to_owned(), BALANCER_FIX);
    finding.evidence.push(format!("the {observation}"));
    Some(finding)
}

/// The finding about a running balancer that has no node to which it can send requests.
fn check_nodes(balancer: &Balancer) -> Option<Finding> {
    let report = &balancer.report;
    let has_started = report.uptime_ms > millis(BALANCER_START_MAX);
    (balancer.health == Health::Up && has_started && report.store.usable == 0).then(|| {
        let text = format!("The balancer {} has no usable node", name(balancer));
        new_finding("balancer-down", "error", text, NODES_FIX)
    })
}

fn name(balancer: &Balancer) -> String {
    escape_controls(balancer.report.name())
}

fn new_finding(code: &str, severity: &str, text: String, fix: &str) -> Finding {
    let mut finding = Finding::default();
    code.clone_into(&mut finding.code);
    severity.clone_into(&mut finding.problem.severity);
    finding.problem.text = text;
    fix.clone_into(&mut finding.problem.fix);
    finding
}

#[cfg(test)]
mod tests {
    use kv_proto::internals::balancers::{Frontend, Report};

    use super::*;
    use crate::overview::{merge::PolledMember, messages::StateResponse};

    /// A balancer whose process `id` on `host` has run for a minute.
    fn balancer(id: &str, host: &str, state: SiteState, age_s: u64) -> Balancer {
        Balancer {
            report: Report {
                id: id.to_owned(),
                host: host.to_owned(),
                uptime_ms: 60_000,
                store: Frontend {
                    usable: 1,
                    ..Frontend::default()
                },
                site: Some(Site {
                    state,
                    ..Site::default()
                }),
                ..Report::default()
            },
            age_ms: age_s * 1000,
            ..Balancer::default()
        }
    }

    fn stopped(mut balancer: Balancer) -> Balancer {
        balancer.report.is_stopping = true;
        balancer
    }

    /// The IDs of the listed balancers and the findings, if each report is held by another member.
    fn describe(reports: Vec<Balancer>) -> String {
        let is_standby = false;
        describe_for(reports, is_standby)
    }

    fn describe_for(reports: Vec<Balancer>, is_standby: bool) -> String {
        let members = reports.into_iter().map(|balancer| PolledMember {
            latest: Some(StateResponse {
                balancers: vec![balancer],
                ..StateResponse::default()
            }),
            ..PolledMember::default()
        });
        let results = PollResults {
            members: members.collect(),
            ..PollResults::default()
        };

        let has_leader = true;
        let status = status(&results, has_leader, is_standby);
        let ids = status.balancers.into_iter().map(|listed| listed.report.id);
        let findings = status.balancer_problems.into_iter();
        let texts = findings.map(|finding| finding.problem.text);
        ids.chain(texts).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn latest_report_decides_whether_a_site_is_down() {
        let up = |id, age_s| balancer(id, id, SiteState::Up, age_s);
        let down = |id, age_s| balancer(id, id, SiteState::Down, age_s);

        assert_eq!(describe(vec![down("a", 30), up("a", 1)]), "a");
        assert_eq!(
            describe(vec![up("a", 3), down("a", 1)]),
            "a, The site is down"
        );
        assert_eq!(
            describe(vec![up("a", 1), down("b", 1)]),
            "a, b, The site is down on 1 balancer"
        );
    }

    #[test]
    fn a_balancer_needs_a_usable_node_once_it_has_started() {
        let mut cut_off = balancer("a", "a", SiteState::Up, 1);
        cut_off.report.store.usable = 0;
        assert_eq!(
            describe(vec![cut_off.clone()]),
            "a, The balancer a:0 has no usable node"
        );

        let is_standby = true;
        assert_eq!(describe_for(vec![cut_off.clone()], is_standby), "a");

        cut_off.report.uptime_ms = 1000;
        assert_eq!(describe(vec![cut_off]), "a");
    }

    #[test]
    fn vanished_balancer_is_reported_until_it_is_replaced() {
        let up = |id, age_s| balancer(id, id, SiteState::Up, age_s);
        let restarted = balancer("a2", "a", SiteState::Up, 1);

        assert_eq!(describe(vec![up("a", 700)]), "a, The site is probably down");
        assert_eq!(
            describe(vec![up("a", 1), stopped(up("a", 1))]),
            "a, The site is down"
        );
        assert_eq!(
            describe(vec![up("a", 70), up("b", 1)]),
            "a, b, The balancer a:0 has not reported for 70 s"
        );
        assert_eq!(describe(vec![up("a", 700), up("b", 1)]), "b");
        assert_eq!(describe(vec![stopped(up("a", 1)), up("b", 1)]), "b");
        assert_eq!(describe(vec![up("a", 70), restarted]), "a2");
    }
}
