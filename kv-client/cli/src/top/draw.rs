//! Draws the screen of `top`.

use std::time::{SystemTime, UNIX_EPOCH};

use kv_proto::cluster::{Cluster, Member, duration, health};
use ratatui::backend::TestBackend;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Paragraph, Row, Table, Wrap};
use ratatui::{Frame, Terminal};

use super::{screen::Screen, usage};
use crate::{
    overview::{current, headline, name},
    text::binary_size,
};

const COLUMNS: [(&str, u16); 9] = [
    ("NAME", 9),
    ("ROLE", 8),
    ("HEALTH", 16),
    ("BEHIND", 7),
    ("RTT", 7),
    ("WRITES/S", 9),
    ("READS/S", 8),
    ("STORE", 8),
    ("MEMORY", 8),
];

/// What the keys do.
pub(super) const KEYS: [&str; 2] = [
    "↑↓ select   L make leader   P promote   D remove   A add",
    "U usage  F defragment  B backup  C disarm alarms  Q quit",
];
const BUSIEST: &str = "Hot keys, writes/s";
/// Number of problems that are shown.
const PROBLEMS_MAX: usize = 3;
/// Lines for the log and the latency of a member.
const DETAILS: u16 = 3;
/// Width of the column that says how long ago something happened.
const AGO_WIDTH: usize = 7;

pub(super) fn draw(frame: &mut Frame<'_>, screen: &mut Screen, now: SystemTime) {
    let cluster = &screen.cluster;
    let members = cluster.members.len() as u16 + 1;
    let width = usize::from(frame.area().width);
    let mut problems = problems(cluster, width);
    let others = 2 + members + DETAILS + KEYS.len() as u16;
    problems.truncate(frame.area().height.saturating_sub(others).into());
    let [top, wrong, table, details, rest, keys] = Layout::vertical([
        Constraint::Length(2),
        Constraint::Length(problems.len() as u16),
        Constraint::Length(members),
        Constraint::Length(DETAILS),
        Constraint::Min(0),
        Constraint::Length(KEYS.len() as u16),
    ])
    .areas(frame.area());
    let color = match (&cluster.leader, cluster.problems.is_empty()) {
        _ if screen.lost.is_some() => Color::DarkGray,
        (None, _) => Color::Red,
        (_, true) => Color::Green,
        (_, false) => Color::Yellow,
    };
    let headline = Paragraph::new(headline(cluster)).wrap(Wrap { trim: true });
    frame.render_widget(
        headline.style(Style::new().fg(color).add_modifier(Modifier::BOLD)),
        top,
    );
    frame.render_widget(Paragraph::new(problems), wrong);
    let columns = fitting_columns(table.width);
    let rows = cluster
        .members
        .iter()
        .map(|member| row(member, columns.len()));
    let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
    let list = Table::new(rows, widths)
        .header(Row::new(columns.iter().map(|(title, _)| *title)).dim())
        .column_spacing(0)
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    frame.render_stateful_widget(list, table, &mut screen.selected);
    frame.render_widget(
        Paragraph::new(details_of(screen)).wrap(Wrap { trim: true }),
        details,
    );
    if screen.is_usage_chosen {
        usage::draw(frame, screen.usage.as_ref(), rest);
    } else if rest.height >= 2 * usage::HEIGHT {
        let parts = [Constraint::Min(0), Constraint::Length(usage::HEIGHT + 1)];
        let [events, lists] = Layout::vertical(parts).spacing(1).areas(rest);
        draw_events(frame, cluster, now, events);
        usage::draw(frame, screen.usage.as_ref(), lists);
    } else {
        draw_events(frame, cluster, now, rest);
    }
    frame.render_widget(
        Paragraph::new(footer(screen)).wrap(Wrap { trim: true }),
        keys,
    );
}

/// What has happened, and the busiest keys beside it.
fn draw_events(frame: &mut Frame<'_>, cluster: &Cluster, now: SystemTime, rest: Rect) {
    let busiest = busiest(cluster);
    let widths = busiest.iter().map(Line::width);
    let needed = widths.fold(BUSIEST.len(), usize::max) as u16;
    let [events, prefixes] = Layout::horizontal([
        Constraint::Min(0),
        Constraint::Length(needed.min(rest.width * 2 / 5)),
    ])
    .spacing(2)
    .areas(rest);
    frame.render_widget(
        Paragraph::new(timeline(cluster, now, events.width.into()))
            .block(Block::new().title("Events".bold())),
        events,
    );
    frame.render_widget(
        Paragraph::new(busiest).block(Block::new().title(BUSIEST.bold())),
        prefixes,
    );
}

/// The first problems, and what to do about the most urgent one.
fn problems(cluster: &Cluster, width: usize) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for (at, problem) in cluster.problems.iter().take(PROBLEMS_MAX).enumerate() {
        let text = wrapped(&problem.text, width).into_iter();
        lines.extend(text.map(|line| Line::from(line.yellow())));
        if at == 0 {
            let command = problem.command.as_deref().unwrap_or_default();
            let fix = format!("{} {command}", problem.fix);
            let fix = wrapped(fix.trim_end(), width.saturating_sub(2));
            lines.extend(fix.into_iter().map(|line| Line::from(format!("  {line}"))));
        }
    }
    let more = cluster.problems.len().saturating_sub(PROBLEMS_MAX);
    if more > 0 {
        lines.push(format!("{more} more: quorate status").yellow().into());
    }
    lines
}

/// The first columns, as many as fit. If all were squeezed in, their words would run together.
fn fitting_columns(width: u16) -> Vec<(&'static str, u16)> {
    let mut columns = COLUMNS.to_vec();
    while columns.iter().map(|column| column.1).sum::<u16>() > width {
        columns.pop();
    }
    columns
}

fn row(member: &Member, columns: usize) -> Row<'_> {
    let node = current(member);
    let load = member.load.as_ref();
    let or_nothing = |text: Option<String>| text.unwrap_or_default();
    let cells = [
        name(member).to_owned(),
        member.role.clone(),
        health(&member.health),
        or_nothing(
            member
                .lag
                .filter(|_| member.role != "leader")
                .map(|lag| lag.to_string()),
        ),
        or_nothing(
            member
                .round_trip_us
                .map(|us| us as f64 / 1000.0)
                // The column has room for one digit behind the point only if there is one before
                // it.
                .map(|ms| format!("{ms:.*} ms", usize::from(ms < 10.0))),
        ),
        or_nothing(load.map(|load| format!("{:.0}", load.writes_per_s))),
        or_nothing(load.map(|load| format!("{:.0}", load.reads_per_s))),
        or_nothing(node.map(|node| binary_size(node.db_bytes))),
        or_nothing(node.and_then(|node| node.memory_bytes).map(binary_size)),
    ];
    let row = Row::new(cells.into_iter().take(columns));
    match (member.health.as_str(), member.role.as_str()) {
        ("healthy", "leader") => row.bold(),
        ("healthy", _) => row,
        ("silent", _) => row.red(),
        _ => row.yellow(),
    }
}

/// The latency and the log of the selected member, or of the leader.
fn details_of(screen: &Screen) -> Text<'static> {
    let members = &screen.cluster.members;
    let selected = screen.selected.selected().and_then(|at| members.get(at));
    let leader = || members.iter().find(|member| member.role == "leader");
    let shown = selected
        .or_else(leader)
        .and_then(|member| Some((member, &current(member)?.log)));
    let Some((member, log)) = shown else {
        return Text::default();
    };
    let load = member.load.as_ref();
    let p99 =
        |us: Option<u64>| us.map_or("-".to_owned(), |us| format!("{:.1} ms", us as f64 / 1000.0));
    let latency = format!(
        "Latency of {} (p99): writes {}, reads {}",
        name(member),
        p99(load.and_then(|load| load.write_p99_us)),
        p99(load.and_then(|load| load.read_p99_us)),
    );
    let log = format!(
        "Log: {} to {}, committed {}, applied {}, snapshot {}",
        log.first, log.last, log.committed, log.applied, log.snapshot
    );
    Text::from_iter([latency, log]).dim()
}

/// Splits a text into lines of at most `width` characters.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn timeline(cluster: &Cluster, now: SystemTime, width: usize) -> Vec<Line<'static>> {
    let now = now
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    let lines = |event: &kv_proto::cluster::Event| {
        let ago = duration(now.saturating_sub(event.at_unix_ms));
        let times = std::iter::once(ago).chain(std::iter::repeat(String::new()));
        let texts = wrapped(&event.text, width.saturating_sub(AGO_WIDTH + 2));
        let line = |(ago, text)| {
            Line::from(vec![
                Span::raw(format!("{ago:>AGO_WIDTH$}  ")).dim(),
                Span::raw(text),
            ])
        };
        times.zip(texts).map(line).collect::<Vec<_>>()
    };
    cluster.timeline.iter().flat_map(lines).collect()
}

fn busiest(cluster: &Cluster) -> Vec<Line<'_>> {
    let line = |busy: &'_ kv_proto::cluster::Busy| {
        Line::from(format!("{:>7.0}  {}", busy.writes_per_s, busy.prefix))
    };
    cluster.busiest.iter().map(line).collect()
}

fn footer(screen: &Screen) -> Text<'_> {
    if let Some(url) = &screen.url {
        let text = format!("Its peer URL, such as http://10.0.0.4:2380 (Esc cancels):\n{url}_");
        return Text::from(text).bold();
    }
    match (&screen.question, &screen.lost, screen.message.as_str()) {
        (Some((question, _)), _, _) => format!("{question} Y/N").bold().into(),
        (None, Some(lost), _) => format!("Old figures: {lost}").red().into(),
        (None, None, "") if screen.is_empty() => "Connecting …".into(),
        (None, None, message) if !message.is_empty() => message.yellow().into(),
        (None, None, _) if screen.is_working => "Working …".yellow().into(),
        _ => Text::from_iter(KEYS).dim(),
    }
}

/// The screen as text.
pub(super) fn picture(screen: &mut Screen, size: (u16, u16), now: SystemTime) -> String {
    rendered(size, |frame| draw(frame, screen, now))
}

pub(super) fn rendered((width, height): (u16, u16), draw: impl FnOnce(&mut Frame<'_>)) -> String {
    let mut terminal =
        Terminal::new(TestBackend::new(width, height)).expect("a buffer never fails");
    terminal.draw(draw).expect("a buffer never fails");
    let buffer = terminal.backend().buffer();
    let line = |cells: &[ratatui::buffer::Cell]| {
        let mut text = String::new();
        let mut column = 0;
        while let Some(cell) = cells.get(column) {
            text.push_str(cell.symbol());
            // A wide character covers the next cell.
            column += Span::raw(cell.symbol()).width().max(1);
        }
        format!("{}\n", text.trim_end())
    };
    buffer
        .content()
        .chunks(usize::from(width))
        .map(line)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::top::{ONCE, screen::tests::screen};

    #[test]
    fn fits_a_small_terminal() {
        insta::assert_snapshot!(picture(&mut screen(), ONCE, UNIX_EPOCH + Duration::from_secs(13)), @r"
        2 of 3 voters respond: cannot lose another node; n2 leads in term 5

        n3 has not responded for 34 s
          Start it again, or repair its network. Only if its data is lost for good,
          remove it: quorate member remove 3
        NAME     ROLE    HEALTH          BEHIND RTT    WRITES/S READS/S STORE   MEMORY
        n1       voter   healthy         3      0.2 ms 1234     10      5 MiB   40 MiB
        n2       leader  healthy                       1234     10      5 MiB   40 MiB
        n3       voter   unreachable
        Latency of n2 (p99): writes 3.5 ms, reads -
        Log: 0 to 100, committed 0, applied 0, snapshot 0

        Events                                                  Hot keys, writes/s
           12 s  n2 became the leader of term 5                     900  /registry/pods/








        ↑↓ select   L make leader   P promote   D remove   A add
        U usage  F defragment  B backup  C disarm alarms  Q quit
        ");
    }

    #[test]
    fn a_narrow_terminal_has_fewer_columns() {
        let picture = picture(&mut screen(), (60, 24), UNIX_EPOCH);
        for line in [
            "\nNAME     ROLE    HEALTH          BEHIND RTT    WRITES/S\n",
            "\nn1       voter   healthy         3      0.2 ms 1234\n",
            "  Q quit\n",
        ] {
            assert!(picture.contains(line), "{line:?} in\n{picture}");
        }
    }

    #[test]
    fn long_texts_are_wrapped() {
        let mut screen = screen();
        screen.cluster.problems[0].text =
            "No leader, as seen from n1: 1 of 3 voters responds, but 2 are needed. Writes fail there."
                .to_owned();
        screen.cluster.timeline[0].text =
            "n1 lost contact with the leader, whose name is-very-long".to_owned();
        let picture = picture(&mut screen, ONCE, UNIX_EPOCH + Duration::from_secs(13));
        for line in ["\nfail there.\n", "\n         is-very-long\n"] {
            assert!(picture.contains(line), "{line:?} in\n{picture}");
        }
    }

    #[test]
    fn wide_characters_keep_the_columns() {
        let mut screen = screen();
        screen.cluster.members[0].name = "東京".to_owned();
        let picture = picture(&mut screen, ONCE, UNIX_EPOCH);
        assert!(picture.contains("\n東京     voter "), "{picture}");
    }
}
