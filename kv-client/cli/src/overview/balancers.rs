//! The lines of `status` about the balancers that report to the cluster.

use kv_process::{plain::escape_controls, words::count};
use kv_proto::internals::{
    balancers::{Balancer, Frontend, Health, SiteState},
    format_duration_ms,
};

/// One line for each balancer, after an empty one.
pub(super) fn format_balancers(balancers: &[Balancer]) -> String {
    let mut lines = String::new();
    for balancer in balancers {
        let name = escape_controls(balancer.report.name());
        lines += &format!("\nBalancer {name}: {}", describe(balancer));
    }

    if lines.is_empty() {
        lines
    } else {
        lines + "\n"
    }
}

fn describe(balancer: &Balancer) -> String {
    let age = format_duration_ms(balancer.age_ms);
    match balancer.health {
        Health::Stopped => return format!("stopped {age} ago"),
        Health::Silent => return format!("no report for {age}"),
        Health::Up => {}
    }

    let nodes = describe_backends(&balancer.report.store, "node");
    match &balancer.report.site {
        Some(site) if site.state != SiteState::Waiting => {
            let web_apps = describe_backends(&site.frontend, "web app");
            format!("uses {nodes} and {web_apps}")
        }
        _ => format!("uses {nodes}"),
    }
}

/// A phrase such as `2 of 3 nodes`.
fn describe_backends(frontend: &Frontend, noun: &str) -> String {
    match frontend.backends {
        0 => format!("no {noun}"),
        backends => format!("{} of {}", frontend.usable, count(backends, noun)),
    }
}
