//! The stats page. A small script updates it; without scripts, the browser reloads it.
//!
//! The overview has one row for each service. `?service=NAME` shows the instances and paths of one.
//! Links to the page's own files are relative, so that it works below a proxy's path prefix.
//!
//! A *pool* has the backends of a listener, or of one path (`route`) of a service. Instances
//! register with *announcements*, which are leased keys. A `Finding` is a problem with a
//! certificate.

mod responses;
mod tables;
mod text;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use self::text::{Escaped, format_count, format_duration};
use super::certificates::Finding;
use super::links::Links;
use super::service::{ServiceStats, group_by_service};
use super::snapshot::{PoolSnapshot, Snapshot};
use crate::backend::Kind;

/// Seconds between reloads.
const REFRESH_S: u32 = 2;
/// The logo is inline, because the page's security policy allows no images.
const ICON: &str = include_str!("icon.svg");

/// Renders the page of `service`, or the overview if that is `None`.
pub(super) fn render_page(
    snapshot: &Snapshot,
    findings: &[Finding],
    links: Links<'_>,
    service: Option<&str>,
) -> String {
    let mut out = String::with_capacity(16 << 10);
    let header = render_header(snapshot, links);
    let _ = write!(
        out,
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\">\
         <noscript><meta http-equiv=\"refresh\" content=\"{REFRESH_S}\"></noscript>\
         <title>Quorate balancer</title><link rel=\"stylesheet\" href=\"style.css\">\
         <script src=\"live.js\" defer></script></head>\n<body>{header}<main>\
         <header><h1>Balancer</h1><p>version {} · up {}</p></header>\n",
        snapshot.version,
        format_duration(snapshot.uptime_s * 1000),
    );

    if snapshot.draining {
        out.push_str(
            "<p class=\"notice\">Draining: no new connections are accepted, and the balancer will stop soon.</p>\n",
        );
    }
    for finding in findings {
        let _ = writeln!(out, "<p class=\"notice\">{}</p>", Escaped(&finding.text));
    }

    match service {
        None => write_overview(&mut out, snapshot, links),
        Some(name) => write_service_details(&mut out, snapshot, name),
    }

    out.push_str(
        "<footer><a href=\"stats.json\">stats.json</a> <a href=\"metrics\">metrics</a> \
         <a href=\"readyz\">readyz</a></footer></main></body></html>\n",
    );
    out
}

/// The bar at the top, as in the web app.
fn render_header(snapshot: &Snapshot, links: Links<'_>) -> String {
    let mut nav_links = String::new();
    for pool in snapshot.pools.iter().filter(|pool| pool.route.is_none()) {
        let title = match pool.kind {
            Kind::Node => "Console",
            Kind::Web => "Site",
        };
        let _ = write!(
            nav_links,
            "<a href=\"{}\">{title}</a>",
            Escaped(&links.url(pool))
        );
    }

    format!(
        "<header class=\"bar\"><a class=\"brand\" href=\"./\">{ICON}Quorate</a>\
         <nav aria-label=\"Quorate\">{nav_links}</nav>\
         <p class=\"host\"><span class=\"host-label\">Served by</span> <strong>{}</strong></p></header>\n",
        Escaped(&snapshot.host)
    )
}

/// Opens the section of a listener, and its list of figures.
fn open_section(out: &mut String, title: &str, pool: &PoolSnapshot, links: Links<'_>) {
    let address = links.address(pool);
    let _ = write!(
        out,
        "<section><h2>{title} <small>on <a href=\"{}\">{}</a>",
        Escaped(&links.url(pool)),
        Escaped(&address)
    );

    // `address` has the host that the browser visited and the published port, so it can differ from
    // the address that is bound.
    if address != pool.listen {
        let _ = write!(
            out,
            " <span class=\"more\">listening on {}</span>",
            pool.listen
        );
    }
    out.push_str("</small></h2>\n<dl>");
}

fn write_overview(out: &mut String, snapshot: &Snapshot, links: Links<'_>) {
    out.push_str("<nav>");
    let rejection_summaries = snapshot
        .pools
        .iter()
        .filter_map(|pool| pool.rejections.as_ref());
    let count: usize = rejection_summaries
        .clone()
        .map(|summary| summary.count)
        .sum();
    if count > 0 {
        let _ = write!(
            out,
            "<a class=\"bad\" href=\"#rejected\">Rejected announcements: {}</a>",
            format_count(count as u64)
        );
    }
    out.push_str("</nav>\n");

    let services = group_by_service(&snapshot.pools);
    for pool in snapshot.pools.iter().filter(|pool| pool.route.is_none()) {
        if pool.can_have_backends {
            write_listener_section(out, pool, links);
        }
        // An empty list of services is shown only if the listener serves nothing else.
        if pool.kind == Kind::Web && (!services.is_empty() || !pool.can_have_backends) {
            write_services_section(out, pool, &services, links);
        }
    }

    for summary in rejection_summaries.filter(|summary| !summary.causes.is_empty()) {
        out.push_str("<section id=\"rejected\"><h2>Rejected announcements</h2>\n");
        tables::write_rejections(out, summary);
        out.push_str("</section>\n");
    }
}

fn write_services_section(
    out: &mut String,
    pool: &PoolSnapshot,
    services: &BTreeMap<&str, ServiceStats<'_>>,
    links: Links<'_>,
) {
    open_section(out, "Services", pool, links);
    // If the listener has backends of its own, their section already shows these figures.
    if !pool.can_have_backends {
        write_client_figures(out, pool);
    }
    out.push_str("</dl>\n");
    if !pool.can_have_backends {
        responses::write_responses(out, pool);
    }

    if services.is_empty() {
        out.push_str("<p>No service has announced a path yet.</p>");
    } else {
        tables::write_services(out, services.iter().map(|(name, service)| (*name, service)));
    }
    tables::write_pathless_services(out, &pool.pathless);
    out.push_str("</section>\n");
}

/// The backends of a listener itself: the nodes, or the web apps that get all requests that match
/// no announced path.
fn write_listener_section(out: &mut String, pool: &PoolSnapshot, links: Links<'_>) {
    let (title, name_heading) = match pool.kind {
        Kind::Node => ("Storage nodes", "node"),
        Kind::Web => ("Web apps", "instance"),
    };
    open_section(out, title, pool, links);

    let usable = pool.usable;
    let total = pool.backends.len();
    write_figure(out, "usable", &format!("{usable} of {total}"), usable == 0);
    if pool.circuit != "closed" {
        let is_bad = true;
        write_figure(out, "circuit", pool.circuit, is_bad);
    }
    for (name, value) in [
        ("requests", pool.requests),
        ("retries", pool.retries),
        ("not delivered", pool.undelivered),
        ("outcome unknown", pool.broken),
    ] {
        write_count(out, name, value);
    }
    write_client_figures(out, pool);
    out.push_str("</dl>\n");
    responses::write_responses(out, pool);

    if pool.backends.is_empty() {
        out.push_str("<p class=\"notice\">No backends found yet. Check that the names resolve, or that the service has been announced.</p>");
    } else {
        tables::write_instances(out, name_heading, &ServiceStats::new(vec![pool]).instances);
    }
    out.push_str("</section>\n");
}

fn write_client_figures(out: &mut String, pool: &PoolSnapshot) {
    let Some(clients) = &pool.clients else { return };

    write_count(out, "client connections", clients.connections as u64);
    write_count(
        out,
        "rejected",
        pool.rejected + clients.connections_rejected,
    );
}

fn write_count(out: &mut String, name: &str, count: u64) {
    let is_bad = false;
    write_figure(out, name, &format_count(count), is_bad);
}

/// Writes a labelled value into the list at the top of a section.
fn write_figure(out: &mut String, name: &str, value: &str, is_bad: bool) {
    let class = if is_bad { " class=\"bad\"" } else { "" };
    let _ = write!(out, "<div><dt>{name}</dt><dd{class}>{value}</dd></div>");
}

fn write_service_details(out: &mut String, snapshot: &Snapshot, name: &str) {
    let _ = writeln!(
        out,
        "<nav><a href=\"./\">All services</a></nav>\n<section><h2>{}</h2>",
        Escaped(name)
    );

    let pools = snapshot.pools.iter().filter(|pool| {
        pool.route
            .as_ref()
            .is_some_and(|route| route.service == name)
    });
    let service = ServiceStats::new(pools.collect());
    if service.pools.is_empty() {
        return out.push_str(
            "<p class=\"notice\">This service has no path at the moment.</p></section>\n",
        );
    }

    out.push_str("<dl>");
    let up = format!("{} of {}", service.up_count(), service.instances.len());
    write_figure(out, "up", &up, service.up_count() == 0);
    for (name, read_counter) in tables::COUNTERS {
        write_count(out, name, service.sum(read_counter));
    }
    out.push_str("</dl>\n");

    if service.instances.is_empty() {
        out.push_str("<p class=\"notice\">This service has no instances.</p>")
    } else {
        tables::write_instances(out, "instance", &service.instances)
    }

    out.push_str("</section>\n<section><h2>Paths</h2>\n");
    tables::write_paths(out, &service.pools);
    out.push_str("</section>\n");
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::backend::health::{FailureKind, Thresholds};
    use crate::backend::{Backend, LastCheck};
    use crate::pool::Pool;
    use crate::stats::links::PublishedPorts;
    use crate::stats::snapshot::{RouteSnapshot, pool_snapshot};
    use crate::upstream::Limits;

    const IN_FLIGHT_MAX: usize = 1;
    // Values for `is_ejected`.
    const UP: bool = false;
    const EJECTED: bool = true;

    /// The path of a service with one instance, which has had three requests.
    fn route_snapshot(path: &str, is_ejected: bool) -> PoolSnapshot {
        let addr = SocketAddr::from(([10, 0, 0, 1], 3000));
        let backend = Backend::new(
            addr.into(),
            Kind::Web,
            Thresholds {
                eject_base: Duration::from_secs(30),
                ..Thresholds::default()
            },
            &Limits::default(),
        );

        backend.set_name(Some("<b>\u{202e}web".to_owned()));
        backend.record_check(LastCheck {
            has_response: true,
            answers_checks_while_busy: false,
            term_id: None,
            passed: true,
            summary: "<script>&".to_owned(),
            latency: Duration::ZERO,
            finished_at: Instant::now(),
        });
        backend.history.lock().record_total(3);
        if is_ejected {
            backend.record_failure(FailureKind::Connect, &"refused");
        }

        let pool = Pool::for_service(IN_FLIGHT_MAX);
        pool.publish(vec![backend]);
        PoolSnapshot {
            route: Some(RouteSnapshot {
                path: path.to_owned(),
                service: "web".to_owned(),
            }),
            ..pool_snapshot(&pool, addr)
        }
    }

    #[test]
    fn links_have_the_visited_host_and_the_published_ports() {
        let listener = |kind, port: u16| PoolSnapshot {
            kind,
            is_secure: kind == Kind::Node,
            ..pool_snapshot(
                &Pool::for_service(IN_FLIGHT_MAX),
                SocketAddr::from(([0, 0, 0, 0], port)),
            )
        };
        let snapshot = Snapshot {
            host: String::new(),
            version: "1.2.3",
            uptime_s: 0,
            draining: false,
            pools: vec![listener(Kind::Node, 2379), listener(Kind::Web, 8080)],
        };

        for (console, site, urls) in [
            (
                None,
                None,
                ["https://box:2379/console/", "http://box:8080/"],
            ),
            (
                Some(9379),
                Some(9080),
                ["https://box:9379/console/", "http://box:9080/"],
            ),
        ] {
            let links = Links {
                host: "box",
                published_ports: PublishedPorts {
                    console,
                    site,
                    stats: None,
                },
            };
            let page = render_page(&snapshot, &[], links, None);
            for url in urls {
                assert_eq!(
                    page.matches(url).count(),
                    2,
                    "{url} in the header and a heading: {page}"
                );
            }
        }
    }

    #[test]
    fn service_totals_cover_all_paths_and_text_is_escaped() {
        let listener = PoolSnapshot {
            can_have_backends: false,
            ..pool_snapshot(
                &Pool::for_service(IN_FLIGHT_MAX),
                SocketAddr::from(([127, 0, 0, 1], 80)),
            )
        };
        let snapshot = Snapshot {
            host: String::new(),
            version: "1.2.3",
            uptime_s: 0,
            draining: false,
            pools: vec![
                listener,
                route_snapshot("/a", UP),
                route_snapshot("/b", EJECTED),
            ],
        };
        let links = Links {
            host: "localhost",
            published_ports: PublishedPorts::default(),
        };

        let overview = render_page(&snapshot, &[], links, None);
        assert_eq!(
            overview.matches("<th scope=\"row\"").count(),
            1,
            "{overview}"
        );

        let details = render_page(&snapshot, &[], links, Some("web"));
        for (page, parts) in [
            (overview, ["0 of 1 up", "</bdi> ejected", "circuit open"]),
            (
                details,
                ["10.0.0.1:3000", "state ejected", "for <code>/b</code>"],
            ),
        ] {
            for part in parts.into_iter().chain([
                "6/s · peak 6/s",
                r"&lt;b&gt;\u202eweb",
                "&lt;script&gt;&amp;",
            ]) {
                assert!(page.contains(part), "{part}: {page}");
            }
        }

        assert!(!render_page(&snapshot, &[], links, Some("<b>")).contains("<b>"));
    }
}
