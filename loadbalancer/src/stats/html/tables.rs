//! The tables of the page. On a narrow screen each row becomes a block, and its cells show their
//! `data-label`.

use std::fmt::Write as _;

use super::text::{Text, curve, grouped, latency, span};
use crate::health::State;
use crate::services::{Listed, Part, Summary};
use crate::stats::service::{Instance, Service};
use crate::stats::snapshot::{CheckSnapshot, PoolSnapshot};

/// Number of paths and of instances that the row of a service names. Its own page has all.
const PATHS_SHOWN: usize = 4;
const INSTANCES_SHOWN: usize = 8;
/// Number of services without a path that are named.
const PATHLESS_SHOWN: usize = 20;

/// A column of counters.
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
fn table(out: &mut String, id: &str, headings: &[&str], rows: impl FnOnce(&mut String)) {
    let _ = write!(
        out,
        "<div class=\"scroll\"><table class=\"{id}\"><thead><tr>"
    );
    for heading in headings {
        let _ = match heading.strip_prefix('#') {
            Some(heading) => write!(out, "<th scope=\"col\" class=\"n\">{heading}</th>"),
            None => write!(out, "<th scope=\"col\">{heading}</th>"),
        };
    }
    out.push_str("</tr></thead><tbody>\n");
    rows(out);
    out.push_str("</tbody></table></div>\n");
}

fn number(out: &mut String, label: &str, value: u64) {
    let _ = write!(
        out,
        "<td class=\"n\" data-label=\"{label}\">{}</td>",
        grouped(value)
    );
}

fn rate(out: &mut String, per_second: &[u32]) {
    out.push_str("<td data-label=\"last minute\">");
    curve(out, per_second);
    out.push_str("</td>");
}

/// `of` names the instance, in a row that stands for several.
fn last_check(out: &mut String, check: Option<&CheckSnapshot>, of: Option<&str>) {
    out.push_str("<td class=\"check\" data-label=\"last check\">");
    match check {
        None => out.push_str("<small>none yet</small>"),
        Some(check) => {
            let class = if check.good { "good" } else { "bad" };
            let of = of
                .map(|name| format!("{} · ", Text(name)))
                .unwrap_or_default();
            let text = Text(&check.text);
            let latency = latency(check.latency_us);
            let _ = write!(
                out,
                "<span class=\"{class}\">{text}</span><small>{of}{latency}</small>"
            );
        }
    }
    out.push_str("</td>");
}

/// One row for each service.
pub(super) fn services<'a>(
    out: &mut String,
    all: impl Iterator<Item = (&'a str, &'a Service<'a>)>,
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
    table(out, "services", &headings, |out| {
        all.for_each(|(name, it)| service(out, name, it))
    });
}

fn service(out: &mut String, name: &str, service: &Service<'_>) {
    let name = Text(name);
    let _ = write!(
        out,
        "<tr><th scope=\"row\"><a href=\"/?service={name}\">{name}</a><small>"
    );
    for path in service
        .pools
        .iter()
        .filter_map(|pool| pool.path())
        .take(PATHS_SHOWN)
    {
        let _ = write!(out, "<code>{}</code> ", Text(path));
    }
    more(out, service.pools.len().saturating_sub(PATHS_SHOWN));
    out.push_str("</small></th><td class=\"status\">");
    service_state(out, service);
    out.push_str("</td><td class=\"instances\">");
    names(out, &service.instances);
    out.push_str("</td>");
    number(out, "requests", service.sum(|pool| pool.requests));
    rate(out, &service.per_second());
    let instances = service.instances.iter();
    number(
        out,
        "in flight",
        instances
            .clone()
            .map(|it| it.sum(|it| it.in_flight as u64))
            .sum(),
    );
    number(
        out,
        "errors",
        instances.map(|it| it.sum(|it| it.errors)).sum(),
    );
    number(
        out,
        "not served",
        service.sum(|pool| pool.undelivered + pool.rejected),
    );
    let check = service.last_check();
    let of = check
        .filter(|(_, check)| !check.good)
        .map(|(instance, _)| instance.label());
    last_check(out, check.map(|(_, check)| check), of);
    out.push_str("</tr>\n");
}

fn service_state(out: &mut String, service: &Service<'_>) {
    let _ = match (service.up(), service.instances.len()) {
        (_, 0) => write!(out, "<span class=\"state bad\">no instances</span>"),
        (0, all) => write!(out, "<span class=\"state bad\">0 of {all} up</span>"),
        (up, all) if up < all => {
            write!(out, "<span class=\"state notice\">{up} of {all} up</span>")
        }
        (up, all) => write!(out, "<span class=\"state good\">{up} of {all} up</span>"),
    };
    let tripped = service.pools.iter().filter(|pool| pool.circuit != "closed");
    if let Some(pool) = tripped.max_by_key(|pool| pool.circuit == "open") {
        let _ = write!(out, "<small class=\"bad\">circuit {}</small>", pool.circuit);
    }
}

/// The instances by name. If there are too many, those that are up make room.
fn names(out: &mut String, instances: &[Instance<'_>]) {
    let mut shown: Vec<&Instance<'_>> = instances.iter().collect();
    if shown.len() > INSTANCES_SHOWN {
        shown.sort_by_key(|instance| instance.state() == State::Up);
    }
    for instance in shown.iter().take(INSTANCES_SHOWN) {
        let state = instance.state().as_str();
        let address = &instance.worst.0.address;
        let _ = write!(
            out,
            "<span class=\"instance {state}\" title=\"{}\"><bdi>{}</bdi>",
            Text(address),
            Text(instance.label())
        );
        if instance.state() != State::Up {
            let _ = write!(out, " {state}");
        }
        out.push_str("</span> ");
    }
    more(out, instances.len().saturating_sub(INSTANCES_SHOWN));
}

/// The services that have no row, because no requests are routed to them.
pub(super) fn pathless(out: &mut String, services: &[String]) {
    if services.is_empty() {
        return;
    }
    let shown = services[..services.len().min(PATHLESS_SHOWN)].join(", ");
    let _ = write!(
        out,
        "<p><small>Announced without a path: {} </small>",
        Text(&shown)
    );
    more(out, services.len().saturating_sub(PATHLESS_SHOWN));
    out.push_str("</p>");
}

fn more(out: &mut String, count: usize) {
    if count > 0 {
        let _ = write!(
            out,
            "<span class=\"more\">and {} more</span>",
            grouped(count as u64)
        );
    }
}

/// One row for each node or instance.
pub(super) fn instances(out: &mut String, what: &str, instances: &[Instance<'_>]) {
    let headings = [
        what,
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
    table(out, "backends", &headings, |out| {
        instances.iter().for_each(|it| instance(out, it))
    });
}

fn instance(out: &mut String, instance: &Instance<'_>) {
    let (backend, path) = instance.worst;
    out.push_str("<tr><th scope=\"row\"");
    if let Some(id) = &backend.member_id {
        let _ = write!(out, " title=\"member {id}\"");
    }
    let _ = write!(out, "><bdi>{}</bdi>", Text(instance.label()));
    if instance.name.is_some() {
        let _ = write!(out, "<small>{}</small>", Text(&backend.address));
    }
    if let (State::WrongCluster, Some(id)) = (backend.state, &backend.cluster_id) {
        let _ = write!(out, "<small>cluster {id}</small>");
    }
    let state = backend.state.as_str();
    let _ = write!(
        out,
        "</th><td class=\"status\"><span class=\"state {state}\">{state}</span>"
    );
    if let Some(path) = path {
        let _ = write!(out, "<small>for <code>{}</code></small>", Text(path));
    }
    let _ = write!(
        out,
        "</td><td data-label=\"since\">{}</td>",
        span(backend.since_ms)
    );
    number(out, "requests", instance.sum(|it| it.requests));
    rate(out, &instance.per_second());
    number(out, "in flight", instance.sum(|it| it.in_flight as u64));
    number(out, "errors", instance.sum(|it| it.errors));
    number(out, "retries", instance.sum(|it| it.retries));
    number(out, "ejections", instance.sum(|it| it.ejections));
    last_check(out, backend.last_check.as_ref(), None);
    out.push_str("</tr>\n");
}

/// One row for each path of a service.
pub(super) fn paths(out: &mut String, pools: &[&PoolSnapshot]) {
    let counters = COUNTERS.map(|(label, _)| format!("#{label}"));
    let headings = ["path", "circuit", "#usable"]
        .into_iter()
        .chain(counters.iter().map(String::as_str));
    table(out, "paths", &Vec::from_iter(headings), |out| {
        for pool in pools {
            let path = Text(pool.path().unwrap_or_default());
            let circuit = pool.circuit;
            let class = if circuit == "closed" { "good" } else { "bad" };
            let _ = write!(
                out,
                "<tr><th scope=\"row\"><code>{path}</code></th><td class=\"{class}\" data-label=\"circuit\">{circuit}</td>\
                 <td class=\"n\" data-label=\"usable\">{} of {}</td>",
                pool.usable,
                pool.backends.len(),
            );
            for (label, value) in COUNTERS {
                number(out, label, value(pool));
            }
            out.push_str("</tr>\n");
        }
    });
}

/// One row for each cause.
pub(super) fn rejections(out: &mut String, summary: &Summary) {
    table(
        out,
        "rejections",
        &["service", "ignored", "key or path", "reason"],
        |out| {
            summary
                .causes
                .iter()
                .for_each(|listed| rejection(out, listed));
        },
    );
    more(out, summary.causes_omitted);
}

fn rejection(
    out: &mut String,
    Listed {
        cause,
        subjects,
        count,
    }: &Listed,
) {
    let (class, part) = match cause.part {
        Part::Key => ("bad", "announcement"),
        Part::Address => ("bad", "address"),
        Part::Path => ("bad", "path"),
        Part::Field => ("notice", "field"),
    };
    let service = Text(cause.service.as_deref().unwrap_or("–"));
    let _ = write!(
        out,
        "<tr><th scope=\"row\">{service}</th><td class=\"status\"><span class=\"state {class}\">{part}</span></td><td class=\"text\">"
    );
    for subject in subjects {
        let _ = write!(out, "<code>{}</code> ", Text(subject));
    }
    more(out, count - subjects.len());
    let _ = writeln!(
        out,
        "</td><td class=\"text\">{}</td></tr>",
        Text(&cause.reason)
    );
}
