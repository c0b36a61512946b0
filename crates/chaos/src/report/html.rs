//! The HTML report: a timeline and two tables, in one file without scripts.

use std::fmt::Write as _;

use quorate_checkers::history::Record;

use super::timeline::{Slice, Timeline};
use super::{Summary, checked_items, words};
use crate::fault::{Injected, StatusFinding};

/// Width of the timeline.
const WIDTH: f64 = 1200.0;
/// Space for labels to the left of the timeline.
const LEFT: f64 = 80.0;
/// Top and height of each part.
const LEADER: (f64, f64) = (20.0, 24.0);
const OPERATIONS: (f64, f64) = (70.0, 200.0);
const LATENCY: (f64, f64) = (315.0, 145.0);
const HEIGHT: f64 = 500.0;
/// The range of the latency axis in milliseconds. The scale is logarithmic.
const LATENCY_MS: (f64, f64) = (0.1, 10_000.0);
/// Colours of nodes, by the order in which they first led.
const COLOURS: [&str; 6] = ["#4c78a8", "#f58518", "#54a24b", "#b279a2", "#9d755d", "#72b7b2"];
/// The style sheet. Light or dark mode follows the system's setting.
const STYLE: &str = include_str!("style.css");

/// What the colours mean.
const LEGEND: &str = "<ul class=legend><li><i class=answered></i>operations that were answered<li><i class=failed></i>failed, \
    certainly without effect<li><i class=unknown></i>outcome unknown<li><i class=fault></i>fault, until every node serves \
    requests again<li><i class=gap></i>longest time without an acknowledged write<li><i class=p50></i>median latency<li>\
    <i class=max></i>longest latency</ul>";

/// The whole page.
pub(super) fn page(summary: &Summary, history: &[Record]) -> String {
    let timeline = Timeline::new(history);
    let good = summary.conclusion() == super::Conclusion::Passed;
    let class = if good { "ok" } else { "bad" };
    let counts = summary.operations;
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'><title>{title}</title><style>{STYLE}</style>\
         <h1>{title}</h1><p class={class}>{verdict}</p>\
         <p>{started}, {seconds:.0} s, {nodes} nodes, seed {seed}. {total} operations: {ok} answered, {failed} failed, \
         {unknown} with an unknown outcome.{gap}</p>{steadiness}{drawing}{legend}{faults}{checks}</html>\n",
        title = escape(&summary.title),
        verdict = summary.verdict(),
        started = summary.started.format("%Y-%m-%d %H:%M:%S UTC"),
        seconds = summary.seconds,
        nodes = summary.nodes,
        seed = summary.seed,
        total = counts.total(),
        ok = counts.ok,
        failed = counts.failed,
        unknown = counts.unknown,
        gap = summary.gap_p50_and_max_ms.map_or_else(String::new, |(p50, max)| format!(
            " Longest time without an acknowledged write around a fault: p50 {p50:.0} ms, max {max:.0} ms."
        )),
        steadiness = summary.steadiness.iter().map(|figures| format!("<p>{}.</p>", escape(&figures.to_string()))).collect::<String>(),
        drawing = drawing(summary, &timeline),
        legend = LEGEND,
        faults = fault_table(summary),
        checks = check_table(summary),
    )
}

fn drawing(summary: &Summary, timeline: &Timeline) -> String {
    let x = |ns: u64| LEFT + ns as f64 / timeline.end_ns as f64 * (WIDTH - LEFT);
    let mut svg =
        format!("<div class=scroll><svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role='img' aria-label='timeline'>");
    for fault in &summary.faults {
        let width = (x(fault.end_ns) - x(fault.start_ns)).max(1.0);
        let _ = write!(
            svg,
            "<rect x='{:.1}' y='{}' width='{width:.1}' height='{}' fill='#d62728' opacity='.15'><title>{}</title></rect>",
            x(fault.start_ns),
            LEADER.0,
            LATENCY.0 + LATENCY.1 - LEADER.0,
            escape(&fault.words),
        );
    }
    svg += &leaders(summary, timeline, &x);
    svg += &operations(timeline, &x);
    for gap in summary.gaps.iter().flatten() {
        let _ = write!(
            svg,
            "<rect x='{:.1}' y='{}' width='{:.1}' height='5' class=gap><title>no write for {:.0} ms</title></rect>",
            x(gap.from_ns),
            OPERATIONS.0 + OPERATIONS.1 + 2.0,
            (x(gap.to_ns) - x(gap.from_ns)).max(1.0),
            gap.ms(),
        );
    }
    svg += &latencies(timeline, &x);
    svg += &time_axis(timeline, &x);
    svg + "</svg></div><p class=narrow>Scroll the chart sideways to see the whole run.</p>"
}

fn leaders(summary: &Summary, timeline: &Timeline, x: &dyn Fn(u64) -> f64) -> String {
    let mut svg = format!("<text x='0' y='{}'>leader</text>", LEADER.0 + 16.0);
    let mut known: Vec<&str> = Vec::new();
    let ends = summary.reigns.iter().skip(1).map(|next| next.from_ns);
    for (reign, to_ns) in summary.reigns.iter().zip(ends.chain([timeline.end_ns])) {
        let Some(leader) = reign.leader.as_deref() else {
            continue;
        };
        if !known.contains(&leader) {
            known.push(leader);
        }
        let place = known.iter().position(|name| *name == leader).unwrap_or(0);
        let from = x(reign.from_ns);
        let width = x(to_ns.max(reign.from_ns)) - x(reign.from_ns);
        let _ = write!(
            svg,
            "<rect x='{from:.1}' y='{}' width='{width:.1}' height='{}' fill='{}'><title>{leader}, term {}</title></rect>",
            LEADER.0,
            LEADER.1,
            COLOURS[place % COLOURS.len()],
            reign.term,
        );
        if width > 20.0 {
            let _ = write!(
                svg,
                "<text x='{:.1}' y='{}' style='fill:#fff'>{leader}</text>",
                from + 4.0,
                LEADER.0 + 16.0
            );
        }
    }
    svg
}

fn operations(timeline: &Timeline, x: &dyn Fn(u64) -> f64) -> String {
    let per_second = |count: u64| count as f64 * 1e9 / timeline.slice_ns as f64;
    let all = |slice: &Slice| slice.ok + slice.failed + slice.unknown;
    let highest = timeline.slices.iter().map(all).max().unwrap_or(0).max(1);
    let (top, height) = OPERATIONS;
    let mut svg = format!(
        "<text x='0' y='{}'>operations/s</text><text x='0' y='{}'>{:.0}</text><text x='0' y='{}'>0</text>",
        top - 6.0,
        top + 12.0,
        per_second(highest),
        top + height
    );
    for (index, slice) in timeline.slices.iter().enumerate() {
        let from = x(index as u64 * timeline.slice_ns);
        let width = x(timeline.slice_ns) - x(0);
        let mut bottom = top + height;
        for (count, colour) in [
            (slice.ok, "#7fb3d5"),
            (slice.failed, "#f0a202"),
            (slice.unknown, "#b00020"),
        ] {
            let part = count as f64 / highest as f64 * height;
            if count > 0 {
                bottom -= part;
                let _ = write!(
                    svg,
                    "<rect x='{from:.1}' y='{bottom:.1}' width='{width:.1}' height='{:.1}' fill='{colour}'/>",
                    part.max(0.5)
                );
            }
        }
    }
    svg
}

fn latencies(timeline: &Timeline, x: &dyn Fn(u64) -> f64) -> String {
    let (top, height) = LATENCY;
    let y = |ms: f64| {
        let low = LATENCY_MS.0.ln();
        let high = LATENCY_MS.1.ln();
        let part = (ms.clamp(LATENCY_MS.0, LATENCY_MS.1).ln() - low) / (high - low);
        top + height - part * height
    };
    let mut svg = format!("<text x='0' y='{}'>latency (p50, max)</text>", top - 14.0);
    for ms in [0.1, 1.0, 10.0, 100.0, 1_000.0, 10_000.0] {
        let _ = write!(
            svg,
            "<text x='0' y='{:.1}'>{ms} ms</text><line x1='{LEFT}' x2='{WIDTH}' y1='{:.1}' y2='{:.1}' class=line />",
            y(ms) + 4.0,
            y(ms),
            y(ms)
        );
    }
    svg += &curve(timeline, x, "#4c78a8", |slice| y(slice.p50_ms));
    svg += &curve(timeline, x, "#e45756", |slice| y(slice.max_ms));
    svg
}

/// A line through all slices with answered operations.
fn curve(timeline: &Timeline, x: &dyn Fn(u64) -> f64, colour: &str, y: impl Fn(&Slice) -> f64) -> String {
    let mut path = String::new();
    let mut pen = "M";
    for (index, slice) in timeline.slices.iter().enumerate() {
        if slice.ok == 0 {
            pen = "M";
            continue;
        }
        let middle = x(index as u64 * timeline.slice_ns + timeline.slice_ns / 2);
        let _ = write!(path, "{pen}{middle:.1} {:.1}", y(slice));
        pen = "L";
    }
    format!("<path d=\"{path}\" fill='none' stroke='{colour}' />")
}

fn time_axis(timeline: &Timeline, x: &dyn Fn(u64) -> f64) -> String {
    let seconds = timeline.end_ns as f64 / 1e9;
    let step = [1_u32, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600]
        .into_iter()
        .find(|step| seconds / f64::from(*step) <= 15.0)
        .unwrap_or(7_200);
    let mut svg = String::new();
    let mut second = 0_u64;
    while second as f64 <= seconds {
        let _ = write!(
            svg,
            "<text x='{:.1}' y='{}'>{second} s</text>",
            x(second * 1_000_000_000),
            LATENCY.0 + LATENCY.1 + 20.0
        );
        second += u64::from(step);
    }
    svg
}

fn fault_table(summary: &Summary) -> String {
    let mut table =
        "<h2>Faults</h2><table><tr><th>start<th>fault<th>what the status said<th>recovered after<th>longest time without a write"
            .to_owned();
    for (fault, gap) in summary.faults.iter().zip(&summary.gaps_ms) {
        let _ = write!(
            table,
            "<tr><td class=n>{:.1} s<td>{}<td>{}<td class=n>{:.1} s<td class=n>{}",
            fault.start_ns as f64 / 1e9,
            escape(&fault.words),
            diagnosis(fault),
            (fault.end_ns - fault.start_ns) as f64 / 1e9,
            gap.map_or_else(|| "—".to_owned(), |ms| format!("{ms:.0} ms")),
        );
    }
    table + "</table>"
}

fn diagnosis(fault: &Injected) -> String {
    let line = |said: &StatusFinding| {
        let after_s = (said.at_ns - fault.start_ns) as f64 / 1e9;
        format!(
            "<div><b>{}</b> after {after_s:.0} s: {}</div>",
            escape(&said.code),
            escape(&said.text)
        )
    };
    if fault.diagnosis.is_empty() {
        "—".to_owned()
    } else {
        fault.diagnosis.iter().map(line).collect()
    }
}

fn check_table(summary: &Summary) -> String {
    let mut table = "<h2>Checks</h2><table>".to_owned();
    for check in &summary.checks {
        let (word, detail) = words(&check.verdict);
        let class = if word == "ok" { "ok" } else { "bad" };
        let _ = write!(
            table,
            "<tr><td class={class}>{word}<td>{}<td class=n>{}<td><pre>{}</pre>",
            escape(&check.checker),
            escape(&checked_items(check)),
            escape(detail),
        );
    }
    table + "</table>"
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
