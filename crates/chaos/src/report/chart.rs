//! The report's chart: faults, leaders, the visitors' waits and the store's load, on one time axis
//! that ends with the load.
//!
//! Visitors are simulated users who register names on the site, which is the example web app behind
//! the balancer.

use std::fmt::Write as _;
use std::ops::Range;

use quorate_checkers::history::Record;

use super::RunSummary;
use super::timeline::{TimeSlice, Timeline};
use crate::fault::InjectedFault;
use crate::leader_observer::LeaderPeriod;
use crate::visitors::{SiteHistory, VisitOutcome};

/// The width of the time axis, unless the labels of the faults need more.
const WIDTH_MIN: f64 = 1100.0;
/// Limits the width if two faults are very close together.
const WIDTH_PER_FAULT_MAX: f64 = 60.0;
/// On a small screen, the chart shrinks to this fraction of its width, and then scrolls.
const SCALE_MIN: f64 = 0.8;
/// With a wider time axis, the hint to scroll is always shown. Otherwise, the CSS class `narrow`
/// shows it only on small screens.
const SCROLL_HINT_WIDTH: f64 = 1.3 * WIDTH_MIN;
/// The margins beside the time axis.
const MARGIN_LEFT: f64 = 60.0;
const MARGIN_RIGHT: f64 = 20.0;
/// The space that text takes.
const CHARACTER_WIDTH: f64 = 7.0;
const LINE_HEIGHT: f64 = 14.0;
/// The space above each panel, which holds its title.
const TITLE_HEIGHT: f64 = 34.0;
/// The number of colours for leaders. The style sheet has a class for each: `t0`, `t1` and so on.
const LEADER_COLOURS: usize = 5;
/// A shorter gap within one term is taken for a slow response to the poll. No fault is that short,
/// so a leader that was killed or frozen and kept its term still leaves a gap.
const LEADER_GAP_NS_MIN: u64 = 500_000_000;
/// Moves a vertical label to the right, so that it lies above its fault instead of before it.
const VERTICAL_LABEL_INDENT: f64 = 9.0;
/// The space between the fault labels and the shaded areas of the faults.
const LABEL_MARGIN: f64 = 6.0;
/// The row of leaders: the space above it, its height, and the position of text within it.
const LEADER_ROW_MARGIN: f64 = 8.0;
const LEADER_ROW_HEIGHT: f64 = 22.0;
const LEADER_TEXT_INDENT: f64 = 4.0;
const LEADER_TEXT_BOTTOM_PADDING: f64 = 7.0;
const OPERATIONS_PANEL_HEIGHT: f64 = 130.0;
const DURATION_PANEL_HEIGHT: f64 = 110.0;
/// The grid lines for the visitors' waits, as powers of ten in milliseconds: 1 ms to 100 s.
const WAIT_POWERS: Range<i32> = 0..6;
/// The grid lines for the store's latency, likewise: 0.1 ms to 10 s.
const LATENCY_POWERS: Range<i32> = -1..5;

/// Lays out the chart. `templates/_chart.html` turns its shapes into SVG.
pub(super) fn draw(summary: &RunSummary, history: &[Record]) -> Chart {
    let timeline = Timeline::new(history, summary.load_ended_ns);
    let mut chart = Chart::new(&summary.faults, timeline.end_ns);
    chart.draw_fault_labels(&summary.faults);
    let panels_top = chart.bottom;

    chart.draw_leaders(&without_missed_polls(&summary.leader_periods));
    if let Some(site) = &summary.site {
        chart.draw_visits(site);
    }
    chart.draw_operations(&timeline);
    for gap in summary.gaps.iter().flatten() {
        chart.mark_period_below_panel("gap", gap.from_ns..gap.to_ns, "no write");
    }
    chart.draw_latencies(&timeline);
    chart.draw_time_axis();

    // The faults are drawn last, when the height is known, but appear behind the panels.
    let panels = std::mem::take(&mut chart.shapes);
    for fault in &summary.faults {
        chart.draw_rectangle(
            "fault",
            fault.start_ns..fault.end_ns,
            panels_top..chart.bottom,
            &fault.description,
        );
    }
    chart.shapes.extend(panels);
    chart
}

/// Joins the periods of one leader and term that only a short gap separates.
fn without_missed_polls(periods: &[LeaderPeriod]) -> Vec<LeaderPeriod> {
    let mut joined: Vec<LeaderPeriod> = Vec::new();
    for period in periods {
        if let [.., before, gap] = joined.as_slice()
            && gap.leader.is_none()
            && before.leader == period.leader
            && before.term == period.term
            && period.from_ns - gap.from_ns < LEADER_GAP_NS_MIN
        {
            joined.pop();
        } else {
            joined.push(period.clone());
        }
    }
    joined
}

/// An element of the chart. The style sheet gives each class its colours.
pub(super) enum Shape {
    Rectangle {
        class: String,
        x: f64,
        y: f64,
        width: f64,
        height: f64,
        tooltip: String,
    },
    Path {
        class: &'static str,
        commands: String,
    },
    Text {
        class: &'static str,
        x: f64,
        y: f64,
        text: String,
    },
    /// A link to the row `index` in the table of faults.
    FaultLabel {
        index: usize,
        x: f64,
        y: f64,
        angle: i32,
        text: String,
    },
}

/// A drawing to which panels are added from top to bottom.
pub(super) struct Chart {
    /// Later shapes cover earlier ones.
    pub(super) shapes: Vec<Shape>,
    /// The names of the leaders, in the order in which they get their colours.
    leaders: Vec<String>,
    end_ns: u64,
    width: f64,
    /// The lower edge of the latest panel.
    bottom: f64,
}

/// A logarithmic axis for durations.
struct LogScale {
    /// The shortest and the longest duration on the axis.
    ms: Range<f64>,
    /// The upper and lower edge of the panel.
    y: Range<f64>,
}

impl LogScale {
    /// The vertical position of a duration. Longer ones are higher up.
    fn y_of(&self, ms: f64) -> f64 {
        let fraction = (ms / self.ms.start)
            .log(self.ms.end / self.ms.start)
            .clamp(0.0, 1.0);
        self.y.end - fraction * (self.y.end - self.y.start)
    }
}

impl Chart {
    /// An empty chart that is wide enough for a vertical label on each fault.
    fn new(faults: &[InjectedFault], end_ns: u64) -> Chart {
        let closest_ns = faults
            .windows(2)
            .map(|pair| pair[1].start_ns - pair[0].start_ns)
            .min();
        // The width at which the two closest faults are one line of text apart.
        let needed_width = LINE_HEIGHT * end_ns as f64 / closest_ns.unwrap_or(end_ns) as f64;
        let width = needed_width
            .min(WIDTH_PER_FAULT_MAX * faults.len() as f64)
            .max(WIDTH_MIN);

        Chart {
            shapes: Vec::new(),
            leaders: Vec::new(),
            end_ns,
            width,
            bottom: 0.0,
        }
    }

    /// The width including the margins.
    pub(super) fn outer_width(&self) -> f64 {
        MARGIN_LEFT + self.width + MARGIN_RIGHT
    }

    /// The height including the labels of the time axis.
    pub(super) fn outer_height(&self) -> f64 {
        self.bottom + 2.0 * LINE_HEIGHT
    }

    /// The width below which the chart scrolls instead of shrinking.
    pub(super) fn shrunk_width(&self) -> f64 {
        self.outer_width() * SCALE_MIN
    }

    /// Whether the chart scrolls even on a large screen.
    pub(super) fn is_wide(&self) -> bool {
        self.width > SCROLL_HINT_WIDTH
    }

    /// The names of the leaders for each colour in use. A short bar has no room for its name.
    pub(super) fn leaders_by_colour(&self) -> Vec<String> {
        let mut labels = Vec::new();
        for colour in 0..self.leaders.len().min(LEADER_COLOURS) {
            let names = self.leaders.iter().skip(colour).step_by(LEADER_COLOURS);
            labels.push(names.map(String::as_str).collect::<Vec<_>>().join(" or "));
        }
        labels
    }

    /// Writes the labels horizontally if they all fit, and otherwise vertically.
    fn draw_fault_labels(&mut self, faults: &[InjectedFault]) {
        let lengths = faults
            .iter()
            .map(|fault| fault.fault.label().chars().count());
        let longest_label_width = lengths.max().unwrap_or(0) as f64 * CHARACTER_WIDTH;
        let starts: Vec<f64> = faults
            .iter()
            .map(|fault| self.x_of(fault.start_ns))
            .chain([MARGIN_LEFT + self.width])
            .collect();
        let fits_horizontally = starts
            .windows(2)
            .all(|pair| pair[1] - pair[0] > longest_label_width);
        let (baseline, indent, angle) = if fits_horizontally {
            (LINE_HEIGHT, 0.0, 0)
        } else {
            (longest_label_width, VERTICAL_LABEL_INDENT, -90)
        };

        for (index, (fault, x)) in faults.iter().zip(starts).enumerate() {
            self.shapes.push(Shape::FaultLabel {
                index,
                x: x + indent,
                y: baseline,
                angle,
                text: fault.fault.label(),
            });
        }
        self.bottom = baseline + LABEL_MARGIN;
    }

    fn draw_leaders(&mut self, periods: &[LeaderPeriod]) {
        let top = self.bottom + LEADER_ROW_MARGIN;
        let y = top..top + LEADER_ROW_HEIGHT;
        let baseline = y.end - LEADER_TEXT_BOTTOM_PADDING;
        self.bottom = y.end;
        self.draw_text("title", 0.0, baseline, "Leader");

        let ends = periods.iter().skip(1).map(|next| next.from_ns);
        for (period, to_ns) in periods.iter().zip(ends.chain([self.end_ns])) {
            let Some(leader) = period.leader.as_deref() else {
                continue;
            };

            let colour = self.assign_colour(leader);
            let tooltip = format!("{leader}, term {}", period.term);
            self.draw_rectangle(
                &format!("t{colour}"),
                period.from_ns..to_ns,
                y.clone(),
                &tooltip,
            );

            let x = self.x_of(period.from_ns) + LEADER_TEXT_INDENT;
            let name_fits = self.x_of(to_ns) - x > leader.len() as f64 * CHARACTER_WIDTH;
            if name_fits {
                self.draw_text("leader", x, baseline, leader);
            }
        }
    }

    /// The number of a leader's colour, which it keeps for the whole run.
    fn assign_colour(&mut self, leader: &str) -> usize {
        let known = self.leaders.iter().position(|name| name == leader);
        let index = known.unwrap_or(self.leaders.len());
        if known.is_none() {
            self.leaders.push(leader.to_owned());
        }
        index % LEADER_COLOURS
    }

    fn draw_visits(&mut self, site: &SiteHistory) {
        let scale =
            self.add_duration_panel("Wait from opening the form to the answer", WAIT_POWERS);

        let mut answered = String::new();
        let mut errors = String::new();
        for visit in site
            .visits
            .iter()
            .filter(|visit| visit.start_ns < self.end_ns)
        {
            // A name that is already taken is a regular answer, not an error.
            let dots = match visit.outcome {
                VisitOutcome::Confirmed(_) | VisitOutcome::Taken(_) => &mut answered,
                _ => &mut errors,
            };
            // A line of length zero, which the style sheet's round line caps turn into a dot.
            let _ = write!(
                dots,
                "M{:.1} {:.1}h0",
                self.x_of(visit.start_ns),
                scale.y_of(visit.wait_ms())
            );
        }
        self.draw_path("visit", answered);
        self.draw_path("error", errors);

        // The site is "closed" while connections fail, or the balancer has no web app.
        for outage in &site.outages {
            self.mark_period_below_panel("closed", outage.clone(), "closed");
        }
    }

    fn draw_operations(&mut self, timeline: &Timeline) {
        let y = self.add_panel(
            "Operations of the store per second",
            OPERATIONS_PANEL_HEIGHT,
        );
        let totals = timeline
            .slices
            .iter()
            .map(|slice| slice.ok + slice.failed + slice.unknown);
        let highest_total = totals.max().unwrap_or(0).max(1) as f64;
        let highest_per_s = highest_total * 1e9 / timeline.slice_ns as f64;
        self.draw_grid_line(y.start, &format!("{highest_per_s:.0}"));
        self.draw_grid_line(y.end, "0");

        // Each slice is a stacked bar, with one segment for each outcome.
        for (index, slice) in (0..).zip(&timeline.slices) {
            let period = index * timeline.slice_ns..(index + 1) * timeline.slice_ns;
            let mut bottom = y.end;
            for (count, class) in [
                (slice.ok, "answered"),
                (slice.failed, "failed"),
                (slice.unknown, "unknown"),
            ] {
                if count > 0 {
                    let height = (count as f64 / highest_total * (y.end - y.start)).max(1.0);
                    self.draw_rectangle(
                        class,
                        period.clone(),
                        bottom - height..bottom,
                        &format!("{count} {class}"),
                    );
                    bottom -= height;
                }
            }
        }
    }

    fn draw_latencies(&mut self, timeline: &Timeline) {
        let scale = self.add_duration_panel("Latency of the store", LATENCY_POWERS);
        self.draw_curve("p50", timeline, |slice| scale.y_of(slice.p50_ms));
        self.draw_curve("max", timeline, |slice| scale.y_of(slice.max_ms));
    }

    /// A line through all slices with answered operations. A slice without any interrupts the line:
    /// the SVG command `M` moves to the next point, whereas `L` draws a line to it.
    fn draw_curve(
        &mut self,
        class: &'static str,
        timeline: &Timeline,
        y: impl Fn(&TimeSlice) -> f64,
    ) {
        let mut path = String::new();
        let mut path_command = "M";
        for (index, slice) in (0..).zip(&timeline.slices) {
            if slice.ok == 0 {
                path_command = "M";
                continue;
            }
            let middle = self.x_of(index * timeline.slice_ns + timeline.slice_ns / 2);
            let _ = write!(path, "{path_command}{middle:.1} {:.1}", y(slice));
            path_command = "L";
        }

        self.draw_path(class, path);
    }

    fn draw_time_axis(&mut self) {
        let seconds = self.end_ns / 1_000_000_000;
        // Each label gets the width of ten characters.
        let ticks_max = self.width / (10.0 * CHARACTER_WIDTH);
        // Use the smallest round step, in seconds, at which the labels fit.
        let mut steps = [1_usize, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600].into_iter();
        let step = steps
            .find(|step| seconds as f64 / *step as f64 <= ticks_max)
            .unwrap_or(7_200);

        for second in (0..=seconds).step_by(step) {
            self.draw_text(
                "time",
                self.x_of(second * 1_000_000_000),
                self.bottom + 20.0,
                &format!("{second} s"),
            );
        }
    }

    /// Adds an empty panel, and returns its upper and lower edge.
    fn add_panel(&mut self, title: &str, height: f64) -> Range<f64> {
        let top = self.bottom + TITLE_HEIGHT;
        self.draw_text("title", 0.0, top - 11.0, title);
        self.bottom = top + height;
        top..self.bottom
    }

    /// Adds a panel with a grid line for each of these powers of ten, in milliseconds.
    fn add_duration_panel(&mut self, title: &str, powers: Range<i32>) -> LogScale {
        let scale = LogScale {
            ms: 10_f64.powi(powers.start)..10_f64.powi(powers.end - 1),
            y: self.add_panel(title, DURATION_PANEL_HEIGHT),
        };

        for ms in powers.map(|power| 10_f64.powi(power)) {
            let label = if ms < 1e3 {
                format!("{ms} ms")
            } else {
                format!("{} s", ms / 1e3)
            };
            self.draw_grid_line(scale.y_of(ms), &label);
        }
        scale
    }

    fn draw_grid_line(&mut self, y: f64, label: &str) {
        self.draw_text("value", MARGIN_LEFT - 8.0, y + 4.0, label);
        self.draw_path("line", format!("M{MARGIN_LEFT} {y:.1}h{:.1}", self.width));
    }

    /// Marks a period below the latest panel.
    fn mark_period_below_panel(&mut self, class: &str, period: Range<u64>, label: &str) {
        let tooltip = format!("{label} for {} ms", (period.end - period.start) / 1_000_000);
        self.draw_rectangle(
            class,
            period,
            self.bottom + 2.0..self.bottom + 7.0,
            &tooltip,
        );
    }

    fn draw_rectangle(&mut self, class: &str, period: Range<u64>, y: Range<f64>, tooltip: &str) {
        let x = self.x_of(period.start);
        self.shapes.push(Shape::Rectangle {
            class: class.to_owned(),
            x,
            y: y.start,
            width: (self.x_of(period.end) - x).max(1.0),
            height: y.end - y.start,
            tooltip: tooltip.to_owned(),
        });
    }

    fn draw_path(&mut self, class: &'static str, commands: String) {
        self.shapes.push(Shape::Path { class, commands });
    }

    fn draw_text(&mut self, class: &'static str, x: f64, y: f64, text: &str) {
        let text = text.to_owned();
        self.shapes.push(Shape::Text { class, x, y, text });
    }

    /// The horizontal position of a time.
    fn x_of(&self, ns: u64) -> f64 {
        MARGIN_LEFT + ns.min(self.end_ns) as f64 / self.end_ns as f64 * self.width
    }
}

#[cfg(test)]
mod tests {
    use askama::Template;

    use super::*;
    use crate::fault::{Fault, FaultKind};

    const SECOND_NS: u64 = 1_000_000_000;

    #[derive(Template)]
    #[template(path = "_chart.html")]
    struct ChartSvg<'a> {
        chart: &'a Chart,
    }

    fn period(from_ms: u64, leader: Option<&str>, term: u64) -> LeaderPeriod {
        LeaderPeriod {
            from_ns: from_ms * 1_000_000,
            leader: leader.map(str::to_owned),
            term,
        }
    }

    #[test]
    fn a_missed_poll_leaves_no_gap_but_an_election_or_an_outage_does() {
        let missed_polls = [
            period(0, Some("n1"), 2),
            period(1_000, None, 2),
            period(1_200, Some("n1"), 2),
            period(2_000, None, 0),
            period(2_400, Some("n1"), 2),
        ];
        assert_eq!(
            without_missed_polls(&missed_polls),
            [period(0, Some("n1"), 2)]
        );

        let election_and_outage = [
            period(0, Some("n1"), 2),
            period(1_000, None, 2),
            period(1_200, Some("n1"), 3),
            period(2_000, None, 0),
            period(3_000, Some("n1"), 3),
        ];
        assert_eq!(
            without_missed_polls(&election_and_outage),
            election_and_outage
        );
    }

    #[test]
    fn the_legend_names_the_colour_of_every_leader() {
        let names = ["n2", "n1", "n2", "n3", "n4", "n5", "n6"];
        let periods: Vec<_> = (0..)
            .zip(names)
            .map(|(index, name)| period(index, Some(name), index))
            .collect();

        let mut chart = Chart::new(&[], SECOND_NS);
        chart.draw_leaders(&periods);

        assert_eq!(
            chart.leaders_by_colour(),
            ["n2 or n6", "n1", "n3", "n4", "n5"]
        );
        let svg = ChartSvg { chart: &chart }.render().unwrap();
        assert_eq!(svg.matches("class=\"t0\"").count(), 3);
    }

    #[test]
    fn every_fault_of_a_long_run_has_room_for_its_label() {
        // The faults start alternately 6 s and 4 s apart.
        let faults = (0..120).map(|index| InjectedFault {
            fault: Fault {
                kind: FaultKind::RestartBalancer,
                hold_ms: 0,
            },
            description: String::new(),
            start_ns: (5 * index + index % 2) * SECOND_NS,
            end_ns: (5 * index + 3) * SECOND_NS,
            elections: None,
            diagnosis: Vec::new(),
        });
        let faults: Vec<_> = faults.collect();

        let mut chart = Chart::new(&faults, 600 * SECOND_NS);
        chart.draw_fault_labels(&faults);

        let svg = ChartSvg { chart: &chart }.render().unwrap();
        assert_eq!(svg.matches("rotate(-90)\">restart balancer<").count(), 120);
        for pair in faults.windows(2) {
            assert!(
                (chart.x_of(pair[1].start_ns) - chart.x_of(pair[0].start_ns)).round()
                    >= LINE_HEIGHT
            );
        }
    }
}
