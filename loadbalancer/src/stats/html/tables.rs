//! The tables of the page. On a narrow screen each row becomes a block, and its cells show their
//! `data-label`.
//!
//! The page shows the balancer's statistics. A service has a pool for each of its URL paths, and an
//! instance is a backend in each of those pools; its `worst_backend` is the one in the worst state.
//! An announcement is the key with which an instance registers its address.

use std::fmt::Write as _;

use super::text::{Escaped, format_count, format_duration, format_latency, write_rate_chart};
use crate::backend::health::State;
use crate::services::{CauseSummary, RejectedPart, RejectionSummary};
use crate::stats::service::{InstanceStats, ServiceStats};
use crate::stats::snapshot::{CheckSnapshot, PoolSnapshot};

/// Number of paths and of instances that are listed in a service's row. Its own page lists all.
const PATHS_SHOWN_MAX: usize = 4;
const INSTANCES_SHOWN_MAX: usize = 8;
/// Number of services without a path that are named.
const PATHLESS_SHOWN_MAX: usize = 20;

/// The heading of a column, and the function that reads its counter.
type Column<T> = (&'static str, fn(&T) -> u64);

/// The counters of a pool.
pub(super) const COUNTERS: [Column<PoolSnapshot>; 6] = [
    ("requests", |pool| pool.requests),
    ("cache hits", |pool| pool.cached),
    ("retries", |pool| pool.retries),
    ("not delivered", |pool| pool.undelivered),
    ("outcome unknown", |pool| pool.broken),
    ("rejected", |pool| pool.rejected),
];

/// Writes a table. A heading that begins with `#` is that of a column of numbers.
fn write_table(
    out: &mut String,
    class: &str,
    headings: &[&str],
    write_rows: impl FnOnce(&mut String),
) {
    let _ = write!(
        out,
        "<div class=\"scroll\"><table class=\"{class}\"><thead><tr>"
    );
    for heading in headings {
        let _ = match heading.strip_prefix('#') {
            Some(heading) => write!(out, "<th scope=\"col\" class=\"n\">{heading}</th>"),
            None => write!(out, "<th scope=\"col\">{heading}</th>"),
        };
    }
    out.push_str("</tr></thead><tbody>\n");

    write_rows(out);
    out.push_str("</tbody></table></div>\n");
}

fn write_number_cell(out: &mut String, label: &str, value: u64) {
    let _ = write!(
        out,
        "<td class=\"n\" data-label=\"{label}\">{}</td>",
        format_count(value)
    );
}

fn write_rate_cell(out: &mut String, per_second: &[u32]) {
    out.push_str("<td data-label=\"last minute\">");
    write_rate_chart(out, per_second);
    out.push_str("</td>");
}

/// Writes the result of a health check. In a row that stands for several instances, `instance`
/// names the one that was checked.
fn write_check_cell(out: &mut String, check: Option<&CheckSnapshot>, instance: Option<&str>) {
    out.push_str("<td class=\"check\" data-label=\"last check\">");
    match check {
        None => out.push_str("<small>none yet</small>"),
        Some(check) => {
            let class = if check.good { "good" } else { "bad" };
            let instance = instance
                .map(|name| format!("{} · ", Escaped(name)))
                .unwrap_or_default();
            let text = Escaped(&check.text);
            let latency = format_latency(check.latency_us);
            let _ = write!(
                out,
                "<span class=\"{class}\">{text}</span><small>{instance}{latency}</small>"
            );
        }
    }
    out.push_str("</td>");
}

/// One row for each service.
pub(super) fn write_services<'a>(
    out: &mut String,
    services: impl Iterator<Item = (&'a str, &'a ServiceStats<'a>)>,
) {
    let headings = [
        "service",
        "state",
        "instances",
        "#requests",
        "last minute",
        "#in flight",
        "#errors",
        "#not served",
        "last check",
    ];

    write_table(out, "services", &headings, |out| {
        for (name, service) in services {
            write_service_row(out, name, service);
        }
    });
}

fn write_service_row(out: &mut String, name: &str, service: &ServiceStats<'_>) {
    let name = Escaped(name);
    let _ = write!(
        out,
        "<tr><th scope=\"row\"><a href=\"?service={name}\">{name}</a><small>"
    );
    for path in service
        .pools
        .iter()
        .filter_map(|pool| pool.path())
        .take(PATHS_SHOWN_MAX)
    {
        let _ = write!(out, "<code>{}</code> ", Escaped(path));
    }
    write_omitted_count(out, service.pools.len().saturating_sub(PATHS_SHOWN_MAX));

    out.push_str("</small></th><td class=\"status\">");
    write_service_state(out, service);
    out.push_str("</td><td class=\"instances\">");
    write_instance_names(out, &service.instances);
    out.push_str("</td>");

    write_number_cell(out, "requests", service.sum(|pool| pool.requests));
    write_rate_cell(out, &service.requests_per_second());

    let mut in_flight = 0;
    let mut errors = 0;
    for instance in &service.instances {
        in_flight += instance.sum(|backend| backend.in_flight as u64);
        errors += instance.sum(|backend| backend.errors);
    }
    write_number_cell(out, "in flight", in_flight);
    write_number_cell(out, "errors", errors);
    write_number_cell(
        out,
        "not served",
        service.sum(|pool| pool.undelivered + pool.rejected),
    );

    let check = service.most_relevant_check();
    let failing_instance = check
        .filter(|(_, check)| !check.good)
        .map(|(instance, _)| instance.label());
    write_check_cell(out, check.map(|(_, check)| check), failing_instance);
    out.push_str("</tr>\n");
}

fn write_service_state(out: &mut String, service: &ServiceStats<'_>) {
    let _ = match (service.up_count(), service.instances.len()) {
        (_, 0) => write!(out, "<span class=\"state bad\">no instances</span>"),
        (0, total) => write!(out, "<span class=\"state bad\">0 of {total} up</span>"),
        (up, total) if up < total => {
            write!(
                out,
                "<span class=\"state notice\">{up} of {total} up</span>"
            )
        }
        (up, total) => write!(out, "<span class=\"state good\">{up} of {total} up</span>"),
    };

    // Show the worst circuit among the service's paths: open is worse than half open.
    let non_closed_pools = service.pools.iter().filter(|pool| pool.circuit != "closed");
    if let Some(pool) = non_closed_pools.max_by_key(|pool| pool.circuit == "open") {
        let _ = write!(out, "<small class=\"bad\">circuit {}</small>", pool.circuit);
    }
}

/// Writes the names of the instances. If there are too many, those that are up are omitted first.
fn write_instance_names(out: &mut String, instances: &[InstanceStats<'_>]) {
    let mut shown: Vec<&InstanceStats<'_>> = instances.iter().collect();
    if shown.len() > INSTANCES_SHOWN_MAX {
        shown.sort_by_key(|instance| instance.state() == State::Up);
    }

    for instance in shown.iter().take(INSTANCES_SHOWN_MAX) {
        let state = instance.state().as_str();
        let address = &instance.worst_backend.address;
        let _ = write!(
            out,
            "<span class=\"instance {state}\" title=\"{}\"><bdi>{}</bdi>",
            Escaped(address),
            Escaped(instance.label())
        );
        if instance.state() != State::Up {
            let _ = write!(out, " {state}");
        }
        out.push_str("</span> ");
    }
    write_omitted_count(out, instances.len().saturating_sub(INSTANCES_SHOWN_MAX));
}

/// The services that have no row, because no requests are routed to them.
pub(super) fn write_pathless_services(out: &mut String, services: &[String]) {
    if services.is_empty() {
        return;
    }

    let shown = services[..services.len().min(PATHLESS_SHOWN_MAX)].join(", ");
    let _ = write!(
        out,
        "<p><small>Announced without a path: {} </small>",
        Escaped(&shown)
    );
    write_omitted_count(out, services.len().saturating_sub(PATHLESS_SHOWN_MAX));
    out.push_str("</p>");
}

fn write_omitted_count(out: &mut String, count: usize) {
    if count > 0 {
        let _ = write!(
            out,
            "<span class=\"more\">and {} more</span>",
            format_count(count as u64)
        );
    }
}

/// One row for each node or instance.
pub(super) fn write_instances(
    out: &mut String,
    name_heading: &str,
    instances: &[InstanceStats<'_>],
) {
    let headings = [
        name_heading,
        "state",
        "since",
        "#requests",
        "last minute",
        "#in flight",
        "#errors",
        "#retries",
        "#ejections",
        "last check",
    ];

    write_table(out, "backends", &headings, |out| {
        for instance in instances {
            write_instance_row(out, instance);
        }
    });
}

fn write_instance_row(out: &mut String, instance: &InstanceStats<'_>) {
    let backend = instance.worst_backend;
    out.push_str("<tr><th scope=\"row\"");
    if let Some(id) = &backend.member_id {
        let _ = write!(out, " title=\"member {id}\"");
    }
    let _ = write!(out, "><bdi>{}</bdi>", Escaped(instance.label()));
    if instance.name.is_some() {
        let _ = write!(out, "<small>{}</small>", Escaped(&backend.address));
    }
    if let (State::WrongCluster, Some(id)) = (backend.state, &backend.cluster_id) {
        let _ = write!(out, "<small>cluster {id}</small>");
    }

    let state = backend.state.as_str();
    let _ = write!(
        out,
        "</th><td class=\"status\"><span class=\"state {state}\">{state}</span>"
    );
    if let Some(path) = instance.worst_path {
        let _ = write!(out, "<small>for <code>{}</code></small>", Escaped(path));
    }
    let _ = write!(
        out,
        "</td><td data-label=\"since\">{}</td>",
        format_duration(backend.since_ms)
    );

    write_number_cell(out, "requests", instance.sum(|stats| stats.requests));
    write_rate_cell(out, &instance.requests_per_second());
    write_number_cell(
        out,
        "in flight",
        instance.sum(|stats| stats.in_flight as u64),
    );
    write_number_cell(out, "errors", instance.sum(|stats| stats.errors));
    write_number_cell(out, "retries", instance.sum(|stats| stats.retries));
    write_number_cell(out, "ejections", instance.sum(|stats| stats.ejections));
    let instance_name = None;
    write_check_cell(out, backend.last_check.as_ref(), instance_name);
    out.push_str("</tr>\n");
}

/// One row for each path of a service.
pub(super) fn write_paths(out: &mut String, pools: &[&PoolSnapshot]) {
    let counters = COUNTERS.map(|(label, _)| format!("#{label}"));
    let headings = ["path", "circuit", "#usable"]
        .into_iter()
        .chain(counters.iter().map(String::as_str));

    write_table(out, "paths", &Vec::from_iter(headings), |out| {
        for pool in pools {
            let path = Escaped(pool.path().unwrap_or_default());
            let circuit = pool.circuit;
            let class = if circuit == "closed" { "good" } else { "bad" };
            let _ = write!(
                out,
                "<tr><th scope=\"row\"><code>{path}</code></th><td class=\"{class}\" data-label=\"circuit\">{circuit}</td>\
                 <td class=\"n\" data-label=\"usable\">{} of {}</td>",
                pool.usable,
                pool.backends.len(),
            );
            for (label, read_counter) in COUNTERS {
                write_number_cell(out, label, read_counter(pool));
            }
            out.push_str("</tr>\n");
        }
    });
}

/// One row for each reason why announcements, or parts of them, are ignored.
pub(super) fn write_rejections(out: &mut String, summary: &RejectionSummary) {
    let headings = ["service", "ignored", "key or path", "reason"];
    write_table(out, "rejections", &headings, |out| {
        for cause in &summary.causes {
            write_rejection_row(out, cause);
        }
    });
    write_omitted_count(out, summary.causes_omitted);
}

fn write_rejection_row(out: &mut String, summary: &CauseSummary) {
    let CauseSummary {
        cause,
        subjects,
        count,
    } = summary;
    let (class, part) = match cause.part {
        RejectedPart::Key => ("bad", "announcement"),
        RejectedPart::Address => ("bad", "address"),
        RejectedPart::Path => ("bad", "path"),
        RejectedPart::Field => ("notice", "field"),
    };

    let service = Escaped(cause.service.as_deref().unwrap_or("–"));
    let _ = write!(
        out,
        "<tr><th scope=\"row\">{service}</th><td class=\"status\"><span class=\"state {class}\">{part}</span></td><td class=\"text\">"
    );

    for subject in subjects {
        let _ = write!(out, "<code>{}</code> ", Escaped(subject));
    }
    write_omitted_count(out, count - subjects.len());
    let _ = writeln!(
        out,
        "</td><td class=\"text\">{}</td></tr>",
        Escaped(&cause.reason)
    );
}
