//! Draws the screen of `top`.

use std::time::{SystemTime, UNIX_EPOCH};

use kv_proto::{
    cluster::{Cluster, Member},
    internals::{format_duration_ms, health_label},
};
use ratatui::backend::TestBackend;
use ratatui::layout::{Constraint, Layout, Rect, Size};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Paragraph, Row, Table, Wrap};
use ratatui::{Frame, Terminal};

use super::{screen::Screen, usage};
use crate::{
    overview::{fresh_node_status, headline, member_name},
    text::format_binary_size,
};

/// The title and width of each column of the member table.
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

/// The help for the keyboard shortcuts.
pub(super) const KEY_HELP: [&str; 2] = [
    "↑↓ select   L make leader   P promote   D remove   A add",
    "U usage  F defragment  B backup  C disarm alarms  Q quit",
];
const HOT_KEYS_TITLE: &str = "Hot keys, writes/s";
/// Number of problems that are shown.
const PROBLEMS_MAX: usize = 3;
/// Lines for the summary of the cluster.
const HEADLINE_HEIGHT: u16 = 2;
/// Lines for the log and the latency of a member.
const DETAILS_HEIGHT: u16 = 3;
/// Width of the column that says how long ago something happened.
const AGE_WIDTH: usize = 7;

pub(super) fn draw(frame: &mut Frame<'_>, screen: &mut Screen, now: SystemTime) {
    let cluster = &screen.cluster;
    let table_height = cluster.members.len() as u16 + 1; // One line is the header.
    let width = usize::from(frame.area().width);
    let mut problems = problem_lines(cluster, &screen.status_command, width);
    let reserved_height = HEADLINE_HEIGHT + table_height + DETAILS_HEIGHT + KEY_HELP.len() as u16;
    problems.truncate(frame.area().height.saturating_sub(reserved_height).into());

    let [
        headline_area,
        problems_area,
        table_area,
        details_area,
        events_area,
        footer_area,
    ] = Layout::vertical([
        Constraint::Length(HEADLINE_HEIGHT),
        Constraint::Length(problems.len() as u16),
        Constraint::Length(table_height),
        Constraint::Length(DETAILS_HEIGHT),
        Constraint::Min(0),
        Constraint::Length(KEY_HELP.len() as u16),
    ])
    .areas(frame.area());

    let color = if screen.report_error.is_some() {
        Color::DarkGray
    } else if cluster.leader.is_none() {
        Color::Red
    } else if cluster.problems.is_empty() {
        Color::Green
    } else {
        Color::Yellow
    };
    let headline = Paragraph::new(headline(cluster)).wrap(Wrap { trim: true });
    frame.render_widget(
        headline.style(Style::new().fg(color).add_modifier(Modifier::BOLD)),
        headline_area,
    );
    frame.render_widget(Paragraph::new(problems), problems_area);

    let columns = fitting_columns(table_area.width);
    let rows = cluster
        .members
        .iter()
        .map(|member| member_row(member, columns.len()));
    let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
    let member_table = Table::new(rows, widths)
        .header(Row::new(columns.iter().map(|(title, _)| *title)).dim())
        .column_spacing(0)
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    frame.render_stateful_widget(member_table, table_area, &mut screen.table_state);
    frame.render_widget(
        Paragraph::new(member_details(screen)).wrap(Wrap { trim: true }),
        details_area,
    );

    // The usage lists show which clients and prefixes use the store most.
    let usage_height = usage::height(screen.usage.as_ref());
    if screen.shows_usage {
        usage::draw(frame, screen.usage.as_ref(), events_area);
    } else if events_area.height >= 2 * usage_height {
        // A tall terminal has room for both the events and the usage lists.
        let parts = [Constraint::Min(0), Constraint::Length(usage_height + 1)];
        let [upper_area, usage_area] = Layout::vertical(parts).spacing(1).areas(events_area);
        draw_events(frame, cluster, now, upper_area);
        usage::draw(frame, screen.usage.as_ref(), usage_area);
    } else {
        draw_events(frame, cluster, now, events_area);
    }

    frame.render_widget(
        Paragraph::new(footer(screen)).wrap(Wrap { trim: true }),
        footer_area,
    );
}

/// Draws the recent events, and the most frequently written prefixes beside them.
fn draw_events(frame: &mut Frame<'_>, cluster: &Cluster, now: SystemTime, area: Rect) {
    let hot_keys = hot_key_lines(cluster);
    let widths = hot_keys.iter().map(Line::width);
    let needed_width = widths.fold(HOT_KEYS_TITLE.len(), usize::max) as u16;
    let hot_keys_width_max = area.width * 2 / 5;
    let [events_area, hot_keys_area] = Layout::horizontal([
        Constraint::Min(0),
        Constraint::Length(needed_width.min(hot_keys_width_max)),
    ])
    .spacing(2)
    .areas(area);

    frame.render_widget(
        Paragraph::new(event_lines(cluster, now, events_area.width.into()))
            .block(Block::new().title("Events".bold())),
        events_area,
    );
    frame.render_widget(
        Paragraph::new(hot_keys).block(Block::new().title(HOT_KEYS_TITLE.bold())),
        hot_keys_area,
    );
}

/// The first problems, and what to do about the most urgent one.
fn problem_lines(cluster: &Cluster, status_command: &str, width: usize) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for (index, problem) in cluster.problems.iter().take(PROBLEMS_MAX).enumerate() {
        let text = wrap_text(&problem.text, width).into_iter();
        lines.extend(text.map(|line| Line::from(line.yellow())));
        if index == 0 {
            let command = problem.command.as_deref().unwrap_or_default();
            let fix = format!("{} {command}", problem.fix);
            let fix = wrap_text(fix.trim_end(), width.saturating_sub(2));
            lines.extend(fix.into_iter().map(|line| Line::from(format!("  {line}"))));
        }
    }

    let hidden_count = cluster.problems.len().saturating_sub(PROBLEMS_MAX);
    if hidden_count > 0 {
        let text = wrap_text(&format!("{hidden_count} more: {status_command}"), width);
        lines.extend(text.into_iter().map(|line| Line::from(line.yellow())));
    }
    lines
}

/// The first columns, as many as fit. If all were squeezed in, their words would run together.
fn fitting_columns(width: u16) -> Vec<(&'static str, u16)> {
    let mut columns = COLUMNS.to_vec();
    while columns
        .iter()
        .map(|(_, column_width)| *column_width)
        .sum::<u16>()
        > width
    {
        columns.pop();
    }
    columns
}

fn member_row(member: &Member, column_count: usize) -> Row<'_> {
    // The status that the member reports about itself, or `None` if that is outdated.
    let node = fresh_node_status(member);
    let load = member.load.as_ref();
    let or_empty = |text: Option<String>| text.unwrap_or_default();
    let cells = [
        member_name(member).to_owned(),
        member.role.clone(),
        health_label(&member.health),
        or_empty(
            member
                .lag
                .filter(|_| member.role != "leader")
                .map(|lag| lag.to_string()),
        ),
        or_empty(
            member
                .round_trip_us
                .map(|us| format_round_trip(us as f64 / 1000.0)),
        ),
        or_empty(load.map(|load| format!("{:.0}", load.writes_per_s))),
        or_empty(load.map(|load| format!("{:.0}", load.reads_per_s))),
        or_empty(node.map(|node| format_binary_size(node.db_bytes))),
        or_empty(
            node.and_then(|node| node.memory_bytes)
                .map(format_binary_size),
        ),
    ];

    let row = Row::new(cells.into_iter().take(column_count));
    match (member.health.as_str(), member.role.as_str()) {
        ("healthy", "leader") => row.bold(),
        ("healthy", _) => row,
        ("silent", _) => row.red(),
        _ => row.yellow(),
    }
}

fn format_round_trip(ms: f64) -> String {
    // The column only has room for a decimal place if the number is below 10.
    if ms < 10.0 {
        format!("{ms:.1} ms")
    } else {
        format!("{ms:.0} ms")
    }
}

/// The latency and the log of the selected member, or of the leader.
fn member_details(screen: &Screen) -> Text<'static> {
    let members = &screen.cluster.members;
    let selected = screen
        .table_state
        .selected()
        .and_then(|index| members.get(index));
    let shown = selected
        .or_else(|| members.iter().find(|member| member.role == "leader"))
        .and_then(|member| Some((member, &fresh_node_status(member)?.log)));
    let Some((member, log)) = shown else {
        return Text::default();
    };

    let load = member.load.as_ref();
    let format_latency =
        |us: Option<u64>| us.map_or("-".to_owned(), |us| format!("{:.1} ms", us as f64 / 1000.0));
    let latency = format!(
        "Latency of {} (p99): writes {}, reads {}",
        member_name(member),
        format_latency(load.and_then(|load| load.write_p99_us)),
        format_latency(load.and_then(|load| load.read_p99_us)),
    );
    let log = format!(
        "Log: {} to {}, committed {}, applied {}, snapshot {}",
        log.first, log.last, log.committed, log.applied, log.snapshot
    );
    Text::from_iter([latency, log]).dim()
}

/// Splits a text into lines of at most `width` characters.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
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

fn event_lines(cluster: &Cluster, now: SystemTime, width: usize) -> Vec<Line<'static>> {
    let now = now
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;

    let mut lines = Vec::new();
    for event in &cluster.timeline {
        let mut age = format_duration_ms(now.saturating_sub(event.at_unix_ms));
        for text in wrap_text(&event.text, width.saturating_sub(AGE_WIDTH + 2)) {
            lines.push(Line::from(vec![
                Span::raw(format!("{age:>AGE_WIDTH$}  ")).dim(),
                Span::raw(text),
            ]));
            // Only the first line of an event shows its age.
            age.clear();
        }
    }
    lines
}

fn hot_key_lines(cluster: &Cluster) -> Vec<Line<'_>> {
    cluster
        .busiest
        .iter()
        .map(|busy| Line::from(format!("{:>7.0}  {}", busy.writes_per_s, busy.prefix)))
        .collect()
}

fn footer(screen: &Screen) -> Text<'_> {
    if let Some(url) = &screen.peer_url_input {
        let text = format!("Its peer URL, such as http://10.0.0.4:2380 (Esc cancels):\n{url}_");
        return Text::from(text).bold();
    }

    match (
        &screen.confirmation,
        &screen.report_error,
        screen.message.as_str(),
    ) {
        (Some((question, _)), _, _) => format!("{question} Y/N").bold().into(),
        (None, Some(error), _) => format!("Old figures: {error}").red().into(),
        (None, None, "") if screen.awaits_first_report() => "Connecting …".into(),
        (None, None, message) if !message.is_empty() => message.yellow().into(),
        (None, None, _) if screen.is_working => "Working …".yellow().into(),
        _ => Text::from_iter(KEY_HELP).dim(),
    }
}

/// The screen as text.
pub(super) fn render_screen(screen: &mut Screen, size: Size, now: SystemTime) -> String {
    render_to_text(size, |frame| draw(frame, screen, now))
}

pub(super) fn render_to_text(size: Size, draw: impl FnOnce(&mut Frame<'_>)) -> String {
    let mut terminal =
        Terminal::new(TestBackend::new(size.width, size.height)).expect("a buffer never fails");
    terminal.draw(draw).expect("a buffer never fails");

    let buffer = terminal.backend().buffer();
    buffer
        .content()
        .chunks(usize::from(size.width))
        .map(cells_to_line)
        .collect()
}

fn cells_to_line(cells: &[ratatui::buffer::Cell]) -> String {
    let mut text = String::new();
    let mut column = 0;
    while let Some(cell) = cells.get(column) {
        text.push_str(cell.symbol());
        // A wide character covers the next cell.
        column += Span::raw(cell.symbol()).width().max(1);
    }
    format!("{}\n", text.trim_end())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::top::{ONCE_SCREEN_SIZE, screen::tests::sample_screen};

    #[test]
    fn screen_fits_a_small_terminal() {
        insta::assert_snapshot!(render_screen(&mut sample_screen(), ONCE_SCREEN_SIZE, UNIX_EPOCH + Duration::from_secs(13)), @r"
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
        let screen_text = render_screen(&mut sample_screen(), Size::new(60, 24), UNIX_EPOCH);
        for line in [
            "\nNAME     ROLE    HEALTH          BEHIND RTT    WRITES/S\n",
            "\nn1       voter   healthy         3      0.2 ms 1234\n",
            "  Q quit\n",
        ] {
            assert!(screen_text.contains(line), "{line:?} in\n{screen_text}");
        }
    }

    #[test]
    fn long_texts_are_wrapped() {
        let mut screen = sample_screen();
        screen.cluster.problems[0].text =
            "No leader, as seen from n1: 1 of 3 voters responds, but 2 are needed. Writes fail there."
                .to_owned();
        screen.cluster.timeline[0].text =
            "n1 lost contact with the leader, whose name is-very-long".to_owned();

        let screen_text = render_screen(
            &mut screen,
            ONCE_SCREEN_SIZE,
            UNIX_EPOCH + Duration::from_secs(13),
        );
        for line in ["\nfail there.\n", "\n         is-very-long\n"] {
            assert!(screen_text.contains(line), "{line:?} in\n{screen_text}");
        }
    }

    #[test]
    fn wide_characters_keep_the_columns() {
        let mut screen = sample_screen();
        screen.cluster.members[0].name = "東京".to_owned();
        let screen_text = render_screen(&mut screen, ONCE_SCREEN_SIZE, UNIX_EPOCH);
        assert!(screen_text.contains("\n東京     voter "), "{screen_text}");
    }

    #[test]
    fn a_long_headline_keeps_the_term() {
        let mut screen = sample_screen();
        screen
            .cluster
            .summary
            .insert_str(0, "Reads and writes work. ");
        let screen_text = render_screen(&mut screen, ONCE_SCREEN_SIZE, UNIX_EPOCH);
        let headline = screen_text.lines().take(2).collect::<Vec<_>>().join(" ");
        assert!(headline.ends_with("n2 leads in term 5"), "{screen_text}");
    }
}
