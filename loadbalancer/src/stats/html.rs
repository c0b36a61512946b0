//! The stats page. A small script updates it; without scripts, the browser reloads it.

use std::fmt::{self, Write as _};

use super::{BackendSnapshot, PoolSnapshot, Snapshot};
use crate::backend::Kind;
use crate::health::State;
use crate::history;

/// Seconds between reloads.
const REFRESH_S: u32 = 2;
/// Width and height of the chart of requests per second, in pixels.
const CURVE: (u32, u32) = (120, 24);

/// Untrusted text, escaped for HTML.
struct Text<'a>(&'a str);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                c => f.write_char(c)?,
            }
        }
        Ok(())
    }
}

/// Renders the page. `visited` is the host name with which the browser reached it.
pub(super) fn page(snapshot: &Snapshot, visited: &str) -> String {
    let mut out = String::with_capacity(16 << 10);
    let host = Text(&snapshot.host);
    let _ = write!(
        out,
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\">\
         <noscript><meta http-equiv=\"refresh\" content=\"{REFRESH_S}\"></noscript>\
         <title>Quorate balancer</title><link rel=\"stylesheet\" href=\"/style.css\">\
         <script src=\"/live.js\" defer></script></head>\n<body><main>\
         <header><h1>Balancer</h1><p>on {host} · {} · up {}</p></header>\n",
        snapshot.version,
        span(snapshot.uptime_s * 1000),
    );
    if let Some(console) = console(snapshot, visited) {
        let _ = writeln!(
            out,
            "<p><a href=\"{}\">See the cluster behind it</a></p>",
            Text(&console)
        );
    }
    if snapshot.draining {
        out.push_str(
            "<p class=\"notice\">Draining: no new connections are accepted, and the balancer will stop soon.</p>\n",
        );
    }
    for shown in &snapshot.pools {
        pool(&mut out, shown);
    }
    out.push_str(
        "<footer><a href=\"/stats.json\">stats.json</a> <a href=\"/metrics\">metrics</a> \
         <a href=\"/readyz\">readyz</a></footer></main></body></html>\n",
    );
    out
}

/// The address of the cluster's console, through this balancer.
fn console(snapshot: &Snapshot, visited: &str) -> Option<String> {
    let nodes = snapshot.pools.iter().find(|pool| pool.kind == Kind::Node)?;
    let port = nodes.listen.rsplit(':').next()?;
    let scheme = if nodes.is_secure { "https" } else { "http" };
    Some(format!("{scheme}://{visited}:{port}/console/"))
}

fn pool(out: &mut String, pool: &PoolSnapshot) {
    let title = match (&pool.route, pool.kind) {
        (Some(route), _) => format!("{} <code>{}</code>", Text(&route.service), route.path),
        (None, Kind::Node) => "Storage nodes".to_owned(),
        (None, Kind::Web) if pool.has_backends => "Web apps".to_owned(),
        (None, Kind::Web) => "Services".to_owned(),
    };
    let _ = writeln!(
        out,
        "<section><h2>{title} <small>on {}</small></h2>\n<dl>",
        pool.listen
    );
    let (usable, all) = (pool.usable, pool.backends.len());
    if pool.has_backends {
        let class = if usable == 0 { " class=\"bad\"" } else { "" };
        let _ = write!(out, "<div><dt>usable</dt><dd{class}>{usable} of {all}</dd></div>");
    }
    if pool.circuit != "closed" {
        let _ = write!(
            out,
            "<div><dt>circuit</dt><dd class=\"bad\">{}</dd></div>",
            pool.circuit
        );
    }
    let clients = pool.clients.as_ref();
    let connections_rejected = clients.map_or(0, |clients| clients.connections_rejected);
    // A listener that only has routes passes on no requests itself.
    let own = |count| pool.has_backends.then_some(count);
    for (name, value) in [
        ("requests", own(pool.requests)),
        (
            "client connections",
            clients.map(|clients| clients.connections as u64),
        ),
        ("retries", own(pool.retries)),
        ("not delivered", own(pool.undelivered)),
        ("outcome unknown", own(pool.broken)),
        ("rejected", Some(pool.rejected + connections_rejected)),
    ] {
        if let Some(value) = value {
            let _ = write!(out, "<div><dt>{name}</dt><dd>{}</dd></div>", grouped(value));
        }
    }
    out.push_str("</dl>\n");
    if pool.backends.is_empty() {
        out.push_str(match pool.has_backends {
            true => "<p class=\"notice\">No backends found yet. Check that the names resolve, or that the service has been announced.</p></section>\n",
            false => "<p>Services that announce a path are listed below, with their requests.</p></section>\n",
        });
        return;
    }
    out.push_str(
        "<div class=\"scroll\"><table><thead><tr><th>backend</th><th>kind</th><th>state</th><th>since</th>\
         <th class=\"n\">requests</th><th>last minute</th><th class=\"n\">in flight</th><th class=\"n\">errors</th>\
         <th class=\"n\">retries</th><th class=\"n\">ejected</th><th>last check</th></tr></thead><tbody>\n",
    );
    for shown in &pool.backends {
        backend(out, pool.kind, shown);
    }
    out.push_str("</tbody></table></div></section>\n");
}

fn backend(out: &mut String, kind: Kind, backend: &BackendSnapshot) {
    let state = backend.state.as_str();
    let _ = write!(out, "<tr><td>{}", backend.address);
    if let Some(id) = &backend.member_id {
        let _ = write!(out, "<small>{id}</small>");
    }
    if let (State::WrongCluster, Some(id)) = (backend.state, &backend.cluster_id) {
        let _ = write!(out, "<small>cluster {id}</small>");
    }
    let _ = write!(
        out,
        "</td><td>{}</td><td><span class=\"state {state}\">{state}</span></td><td>{}</td><td class=\"n\">{}</td><td>",
        kind.as_str(),
        span(backend.since_ms),
        grouped(backend.requests),
    );
    curve(out, &backend.requests_per_second);
    out.push_str("</td>");
    for value in [
        backend.in_flight as u64,
        backend.errors,
        backend.retries,
        backend.ejections,
    ] {
        let _ = write!(out, "<td class=\"n\">{}</td>", grouped(value));
    }
    match &backend.last_check {
        None => out.push_str("<td>none yet</td>"),
        Some(check) => {
            let class = if check.good { "good" } else { "bad" };
            let latency = latency(check.latency_us);
            let _ = write!(
                out,
                "<td class=\"{class}\">{}<small>{latency}</small></td>",
                Text(&check.text)
            );
        }
    }
    out.push_str("</tr>\n");
}

/// A chart of the last minute, newest on the right, followed by the value of the last second.
fn curve(out: &mut String, per_second: &[u32]) {
    let (width, height) = CURVE;
    let top = per_second.iter().copied().max().unwrap_or(0).max(1);
    let _ = write!(
        out,
        "<svg width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" aria-hidden=\"true\">\
         <polyline points=\""
    );
    let step = f64::from(width) / (history::SECONDS - 1) as f64;
    let first = history::SECONDS.saturating_sub(per_second.len());
    for (i, value) in per_second.iter().enumerate() {
        let x = (first + i) as f64 * step;
        let y = f64::from(height - 1) - f64::from(*value) / f64::from(top) * f64::from(height - 2);
        let _ = write!(out, "{x:.1},{y:.1} ");
    }
    let last = per_second.last().copied().unwrap_or(0);
    let _ = write!(out, "\"/></svg><small>{}/s</small>", grouped(u64::from(last)));
}

/// A number with thin spaces between groups of three digits.
fn grouped(n: u64) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3 * 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push('\u{202f}');
        }
        out.push(digit);
    }
    out
}

/// A time span in a suitable unit.
fn span(ms: u64) -> String {
    match ms / 1000 {
        0 => "now".into(),
        s @ 1..=119 => format!("{s} s"),
        s @ 120..=7199 => format!("{} min", s / 60),
        s @ 7200..=172_799 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

fn latency(us: u64) -> String {
    if us < 1000 {
        format!("{us} µs")
    } else {
        format!("{}.{} ms", us / 1000, us % 1000 / 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::CheckSnapshot;

    #[test]
    fn figures() {
        assert_eq!(grouped(0), "0");
        assert_eq!(grouped(1_234_567), "1\u{202f}234\u{202f}567");
        assert_eq!(grouped(123), "123");
        assert_eq!(
            ["now", "5 s", "2 min", "2 h", "3 d"],
            [900, 5_000, 120_000, 7_300_000, 260_000_000].map(span)[..]
        );
        assert_eq!([latency(80), latency(1_250)], ["80 µs", "1.2 ms"]);
    }

    #[test]
    fn text_from_backends_is_escaped() {
        let check = CheckSnapshot {
            good: false,
            text: "<script>&".into(),
            latency_us: 1,
            age_ms: 1,
        };
        let shown = BackendSnapshot {
            address: "10.0.0.1:2379".into(),
            member_id: Some("8e9e05c52164694d".into()),
            cluster_id: None,
            state: State::Down,
            since_ms: 61_000,
            requests: 1000,
            in_flight: 0,
            errors: 3,
            retries: 2,
            ejections: 1,
            connections: 0,
            checks: 9,
            checks_failed: 3,
            last_check: Some(check),
            requests_per_second: vec![0, 5, 10],
        };
        let mut out = String::new();
        backend(&mut out, Kind::Node, &shown);
        assert!(
            out.contains("&lt;script&gt;&amp;") && !out.contains("<script"),
            "{out}"
        );
        for part in ["10.0.0.1:2379", "8e9e05c52164694d", "state down", "61 s", "10/s"] {
            assert!(out.contains(part), "{part}: {out}");
        }
    }
}
