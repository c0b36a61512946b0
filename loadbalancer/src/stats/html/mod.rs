//! The stats page. A small script updates it; without scripts, the browser reloads it.
//!
//! The overview has one row for each service. `?service=NAME` shows the instances and paths of one.
//! Links to the page's own files are relative, so that it works below a proxy's path prefix.
//! The markup is in `loadbalancer/templates`, where askama escapes all text.
//!
//! A *pool* has the backends of a listener, or of one path (`route`) of a service. A `Finding` is a
//! problem with a certificate.

mod responses;
mod tables;
mod text;

use askama::Template;
use kv_process::plain::EscapeControls;

// The templates use these names, too.
use self::responses::{percentiles, status_counts};
use self::tables::{COUNTERS, InstanceRow, ServiceRow, pathless_services};
use self::text::{RateChart, format_count, format_duration};
use super::certificates::Finding;
use super::links::Links;
use super::service::{ServiceStats, group_by_service};
use super::snapshot::{PoolSnapshot, Snapshot};
use crate::backend::Kind;
use crate::backend::health::State;
use crate::services::{RejectedPart, RejectionSummary};

/// Seconds between reloads.
const REFRESH_S: u32 = 2;
/// The logo is inline, because the page's security policy allows no images.
const ICON: &str = include_str!("icon.svg");

/// The common parts of both pages.
struct PageLayout<'a> {
    snapshot: &'a Snapshot,
    findings: &'a [Finding],
    links: Links<'a>,
    /// The pools of the listeners, without those of the services' paths.
    listeners: Vec<&'a PoolSnapshot>,
    uptime: String,
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    layout: PageLayout<'a>,
    services: Vec<ServiceRow<'a>>,
    rejections: Vec<&'a RejectionSummary>,
    rejected_count: usize,
}

#[derive(Template)]
#[template(path = "service.html")]
struct ServicePage<'a> {
    layout: PageLayout<'a>,
    name: &'a str,
    service: ServiceStats<'a>,
}

/// Renders the page of `service`, or the overview if that is `None`.
pub(super) fn render_page(
    snapshot: &Snapshot,
    findings: &[Finding],
    links: Links<'_>,
    service: Option<&str>,
) -> String {
    let listeners = snapshot.pools.iter().filter(|pool| pool.route.is_none());
    let layout = PageLayout {
        snapshot,
        findings,
        links,
        listeners: listeners.collect(),
        uptime: format_duration(snapshot.uptime_s * 1000),
    };

    let page = match service {
        None => render_overview(layout),
        Some(name) => render_service(layout, name),
    };
    page.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot render a page");
        String::new()
    })
}

fn render_overview(layout: PageLayout<'_>) -> askama::Result<String> {
    let pools = &layout.snapshot.pools;
    let services = group_by_service(pools);
    let rejections: Vec<_> = pools
        .iter()
        .filter_map(|pool| pool.rejections.as_ref())
        .collect();

    let page = OverviewPage {
        layout,
        services: services
            .iter()
            .map(|(name, service)| ServiceRow::new(name, service))
            .collect(),
        rejected_count: rejections.iter().map(|summary| summary.count).sum(),
        rejections,
    };
    page.render()
}

fn render_service(layout: PageLayout<'_>, name: &str) -> askama::Result<String> {
    let pools = layout.snapshot.pools.iter().filter(|pool| {
        pool.route
            .as_ref()
            .is_some_and(|route| route.service == name)
    });

    let page = ServicePage {
        service: ServiceStats::new(pools.collect()),
        layout,
        name,
    };
    page.render()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::backend::health::{FailureKind, Thresholds};
    use crate::backend::{Backend, LastCheck};
    use crate::config::PublishedPorts;
    use crate::pool::Pool;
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
            is_leader: false,
            was_refused: false,
            service: None,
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
                r"&#60;b&#62;\u202eweb",
                "&#60;script&#62;&#38;",
            ]) {
                assert!(page.contains(part), "{part}: {page}");
            }
        }

        assert!(!render_page(&snapshot, &[], links, Some("<b>")).contains("<b>"));
    }
}
