//! `top`: the cluster in a terminal, updated every second.

mod usage;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use kv_client::Error;
use kv_process::{errln, plain::plain};
use kv_proto::cluster::{Cluster, Member, duration, health};
use kv_proto::etcdserverpb::{AlarmRequest, MemberAddRequest, alarm_request::AlarmAction};
use kv_proto::usage::Usage;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Paragraph, Row, Table, TableState, Wrap};
use ratatui::{Frame, Terminal};
use tokio::sync::mpsc;
use tonic::Code;

use super::{
    commands::{Outcome, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure},
    members::parse_member,
    output::print,
    overview::{current, headline, name},
    snapshot,
    text::binary_size,
    text::plain_report,
};

/// Interval of the updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often `--once` asks again if the load is not known yet.
const LOAD_TRIES: usize = 5;
/// How often the thread that reads keys checks whether it is still needed.
const KEY_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the picture that `--once` prints.
const ONCE: (u16, u16) = (80, 24);

/// Arguments of `top`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct TopArgs {
    /// Print the screen once as text, for scripts
    #[arg(long)]
    pub once: bool,
}

/// What the screen shows.
#[derive(Default)]
struct Screen {
    cluster: Cluster,
    selected: TableState,
    /// The peer URL of a new member, while it is typed.
    url: Option<String>,
    /// A question that waits for Y or N, and what Y does.
    question: Option<(String, Pressed)>,
    /// Whether an action is in progress.
    is_working: bool,
    /// The result of the last action.
    message: String,
    /// Why there is no new report.
    lost: Option<String>,
    /// Who loads the store, or why that is not known.
    usage: Option<Result<Usage, String>>,
    /// Whether that is shown in place of what has happened. A tall terminal shows both.
    is_usage_chosen: bool,
}

/// A change that a key starts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Lead(String),
    Promote(String),
    Remove(String),
    /// Adds a voter with this peer URL.
    Add(String),
    Defragment,
    BackUp(PathBuf),
    ClearAlarms,
}

impl Session {
    pub(super) async fn top(&self, args: TopArgs) -> Outcome {
        if args.once {
            return self.top_once().await;
        }
        if !std::io::stdout().is_terminal() {
            return Err(Failure::usage(
                "top needs a terminal",
                "use --once to print the cluster as text",
            ));
        }
        let mut terminal = ratatui::init();
        let ended = self.follow(&mut terminal).await;
        ratatui::restore();
        ended
    }

    async fn top_once(&self) -> Outcome {
        let mut cluster = self.client.cluster().await?;
        // Only administrators get it.
        let usage = self.client.usage().await.ok();
        // A node knows the load from its second report on. Behind a balancer, the next request may reach another one.
        for _ in 0..LOAD_TRIES {
            if cluster.members.iter().any(|member| member.load.is_some()) {
                break;
            }
            tokio::time::sleep(INTERVAL).await;
            cluster = self.client.cluster().await?;
        }
        let mut screen = Screen {
            cluster: plain_report(&cluster),
            ..Screen::default()
        };
        let picture = picture(&mut screen, ONCE, SystemTime::now());
        // The last lines say what the keys do.
        let lines: Vec<&str> = picture.lines().take(usize::from(ONCE.1) - KEYS.len()).collect();
        print(format!("{}\n", lines.join("\n").trim_end()))?;
        if let Some(usage) = usage.map(Ok) {
            let lists = rendered((ONCE.0, usage::HEIGHT), |frame| {
                usage::draw(frame, Some(&usage), frame.area())
            });
            print(format!("\n{}\n", lists.trim_end()))?;
        }
        Ok(Exit::Ok)
    }

    async fn follow(&self, terminal: &mut ratatui::DefaultTerminal) -> Outcome {
        let mut screen = Screen::default();
        let mut keys = keys();
        let (mut reports, mut usages) = (self.reports(), self.usages());
        // A backup can take minutes. Meanwhile, the screen is updated, and keys work.
        let mut actions: FuturesUnordered<LocalBoxFuture<'_, Result<String, Failure>>> =
            FuturesUnordered::new();
        loop {
            screen.is_working = !actions.is_empty();
            if let Err(error) = terminal.draw(|frame| draw(frame, &mut screen, SystemTime::now())) {
                errln!("cannot draw: {error}");
                return Ok(Exit::Other);
            }
            tokio::select! {
                Some(report) = reports.recv() => match report {
                    Ok(cluster) => (screen.cluster, screen.lost) = (plain_report(&cluster), None),
                    // Behind a balancer, some nodes may run an older release.
                    Err(Error::Rejected { code, .. }) if code == Code::Unimplemented && !screen.is_empty() => {}
                    // Later, it may be temporary: a node may have too many requests. The last screen then stays.
                    Err(error @ Error::Rejected { .. }) if screen.is_empty() => return Err(error.into()),
                    Err(error) => screen.lost = Some(plain(error)),
                },
                Some(usage) = usages.recv() => screen.usage = Some(usage.map_err(plain)),
                key = keys.recv() => match key.map(|key| screen.press(key)) {
                    None | Some(Pressed::Quit) => return Ok(Exit::Ok),
                    Some(Pressed::Nothing) => {}
                    Some(Pressed::Do(action)) => actions.push(Box::pin(self.act(action))),
                },
                Some(done) = actions.next() => screen.message = done.unwrap_or_else(|failure| failure.what),
            }
        }
    }

    /// A report every second. They are requested by a task of their own, so that keys work while the cluster does not respond.
    fn reports(&self) -> mpsc::Receiver<Result<Cluster, Error>> {
        let (sender, reports) = mpsc::channel(1);
        let client = self.client.clone();
        tokio::spawn(async move {
            while sender.send(client.cluster().await).await.is_ok() {
                tokio::time::sleep(INTERVAL).await;
            }
        });
        reports
    }

    /// The same for who loads the store. A user who may not know is not asked for again, which would fill the audit log.
    fn usages(&self) -> mpsc::Receiver<Result<Usage, Error>> {
        let (sender, usages) = mpsc::channel(1);
        let client = self.client.clone();
        tokio::spawn(async move {
            loop {
                let usage = client.usage().await;
                let is_denied = matches!(&usage, Err(Error::Rejected { message, .. }) if message.contains("permission denied"));
                if sender.send(usage).await.is_err() || is_denied {
                    return;
                }
                tokio::time::sleep(INTERVAL).await;
            }
        });
        usages
    }

    /// Makes a change, and says what has happened.
    async fn act(&self, action: Action) -> Result<String, Failure> {
        let id = |text: &str| parse_member(text).map_err(|error| Failure::usage(error, ""));
        match action {
            Action::Lead(member) => self.client.make_leader(id(&member)?).await?,
            Action::Promote(member) => drop(self.client.member_promote(id(&member)?).await?),
            Action::Remove(member) => drop(self.client.member_remove(id(&member)?).await?),
            Action::Add(url) => {
                let request = MemberAddRequest {
                    peer_ur_ls: vec![url],
                    is_learner: false,
                };
                self.client.member_add(request).await?;
                return Ok("Added. Now start it with --initial-cluster-state existing.".to_owned());
            }
            Action::Defragment => {
                let mut outcome = Ok(());
                for endpoint in self.endpoints(EndpointArgs { cluster: true }).await? {
                    // One member may be down. The others still get their space back.
                    outcome = outcome.and(self.client.defragment(&endpoint).await.map(drop));
                }
                outcome?;
            }
            Action::BackUp(file) => {
                let endpoint = self.endpoints.first().map_or("", String::as_str);
                let size = snapshot::save_silently(&self.client, endpoint, &file).await?;
                return Ok(format!("Saved {} ({}).", file.display(), binary_size(size)));
            }
            Action::ClearAlarms => {
                let ask = |action: AlarmAction| AlarmRequest {
                    action: action.into(),
                    ..AlarmRequest::default()
                };
                for alarm in self.client.alarm(ask(AlarmAction::Get)).await?.alarms {
                    let request = AlarmRequest {
                        member_id: alarm.member_id,
                        alarm: alarm.alarm,
                        ..ask(AlarmAction::Deactivate)
                    };
                    self.client.alarm(request).await?;
                }
            }
        }
        Ok("Done.".to_owned())
    }
}

/// The pressed keys, read by a thread of their own, because reading them blocks.
fn keys() -> mpsc::Receiver<KeyEvent> {
    let (sender, keys) = mpsc::channel(16);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let key = match event::poll(KEY_INTERVAL) {
                Ok(true) => event::read(),
                Ok(false) => continue,
                Err(_) => return,
            };
            if let Ok(Event::Key(key)) = key
                && key.kind == KeyEventKind::Press
            {
                // The receiver may just have ended.
                let _ = sender.blocking_send(key);
            }
        }
    });
    keys
}

enum Pressed {
    Nothing,
    Quit,
    Do(Action),
}

impl Screen {
    fn is_empty(&self) -> bool {
        self.cluster.members.is_empty()
    }

    fn press(&mut self, key: KeyEvent) -> Pressed {
        self.message.clear();
        let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
        if self.url.is_some() && !is_interrupt {
            self.type_url(key.code);
            return Pressed::Nothing;
        }
        if let Some((_, confirmed)) = self.question.take() {
            return match key.code {
                KeyCode::Char('y' | 'Y') => confirmed,
                _ if is_interrupt => Pressed::Quit,
                _ => Pressed::Nothing,
            };
        }
        let selected = self
            .selected
            .selected()
            .and_then(|at| self.cluster.members.get(at));
        let (question, action) = match (key.code, selected) {
            _ if is_interrupt => return Pressed::Quit,
            (KeyCode::Char('q' | 'Q') | KeyCode::Esc, _) => return self.quit(),
            (KeyCode::Up | KeyCode::Char('k'), _) => return self.select(-1),
            (KeyCode::Down | KeyCode::Char('j'), _) => return self.select(1),
            (KeyCode::Char('l' | 'L'), Some(member)) if member.role != "leader" => (
                format!("Make {} the leader?", name(member)),
                Action::Lead(member.id.clone()),
            ),
            (KeyCode::Char('p' | 'P'), Some(member)) if member.role == "learner" => (
                format!("Make {} a voter?", name(member)),
                Action::Promote(member.id.clone()),
            ),
            (KeyCode::Char('d' | 'D'), Some(member)) => (
                format!("Remove {} permanently?", name(member)),
                Action::Remove(member.id.clone()),
            ),
            (KeyCode::Char('u' | 'U'), _) => {
                self.is_usage_chosen = !self.is_usage_chosen;
                return Pressed::Nothing;
            }
            (KeyCode::Char('a' | 'A'), _) => {
                self.url = Some(String::new());
                return Pressed::Nothing;
            }
            (KeyCode::Char('f' | 'F'), _) => (
                "Defragment all members, one after another?".to_owned(),
                Action::Defragment,
            ),
            (KeyCode::Char('b' | 'B'), _) => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let file = format!("quorate-{}.db", now.as_secs());
                (
                    format!("Save a backup to {file} in this directory?"),
                    Action::BackUp(file.into()),
                )
            }
            (KeyCode::Char('c' | 'C'), _) => ("Disarm all alarms?".to_owned(), Action::ClearAlarms),
            _ => return Pressed::Nothing,
        };
        self.question = Some((question, Pressed::Do(action)));
        Pressed::Nothing
    }

    fn quit(&mut self) -> Pressed {
        if !self.is_working {
            return Pressed::Quit;
        }
        let question = "Still working: an unfinished backup would be discarded. Quit?";
        self.question = Some((question.to_owned(), Pressed::Quit));
        Pressed::Nothing
    }

    /// Handles a key while the peer URL of a new member is typed.
    fn type_url(&mut self, key: KeyCode) {
        let mut url = self.url.take().unwrap_or_default();
        match key {
            KeyCode::Enter if !url.is_empty() => {
                let question = format!("Add a member at {url}?");
                self.question = Some((question, Pressed::Do(Action::Add(url))));
                return;
            }
            KeyCode::Esc => return,
            KeyCode::Backspace => drop(url.pop()),
            KeyCode::Char(char) => url.push(char),
            _ => {}
        }
        self.url = Some(url);
    }

    fn select(&mut self, step: isize) -> Pressed {
        let last = self.cluster.members.len().saturating_sub(1);
        let next = self
            .selected
            .selected()
            .map_or(0, |at| at.saturating_add_signed(step).min(last));
        self.selected.select(Some(next));
        Pressed::Nothing
    }
}

// --- Drawing ---------------------------------------------------------------------------------------------------------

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
const KEYS: [&str; 2] = [
    "↑↓ select   L make leader   P promote   D remove   A add",
    "U usage  F defragment  B backup  C disarm alarms  Q quit",
];
const BUSIEST: &str = "Busiest keys, writes/s";
/// Number of problems that are shown.
const PROBLEMS_MAX: usize = 3;
/// Lines for the log and the latency of a member.
const DETAILS: u16 = 3;
/// Width of the column that says how long ago something happened.
const AGO_WIDTH: usize = 7;

fn draw(frame: &mut Frame<'_>, screen: &mut Screen, now: SystemTime) {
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
    frame.render_widget(
        Paragraph::new(headline(cluster)).style(Style::new().fg(color).add_modifier(Modifier::BOLD)),
        top,
    );
    frame.render_widget(Paragraph::new(problems), wrong);
    let columns = fitting_columns(table.width);
    let rows = cluster.members.iter().map(|member| row(member, columns.len()));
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
    frame.render_widget(Paragraph::new(footer(screen)).wrap(Wrap { trim: true }), keys);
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
            .block(Block::new().title("What happened".bold())),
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
    let (node, load) = (current(member), member.load.as_ref());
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
                // The column has room for one digit behind the point only if there is one before it.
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
    let p99 = |us: Option<u64>| us.map_or("-".to_owned(), |us| format!("{:.1} ms", us as f64 / 1000.0));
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
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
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
fn picture(screen: &mut Screen, size: (u16, u16), now: SystemTime) -> String {
    rendered(size, |frame| draw(frame, screen, now))
}

fn rendered((width, height): (u16, u16), draw: impl FnOnce(&mut Frame<'_>)) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a buffer never fails");
    terminal.draw(draw).expect("a buffer never fails");
    let buffer = terminal.backend().buffer();
    let line = |cells: &[ratatui::buffer::Cell]| {
        let (mut text, mut column) = (String::new(), 0);
        while let Some(cell) = cells.get(column) {
            text.push_str(cell.symbol());
            // A wide character covers the next cell.
            column += Span::raw(cell.symbol()).width().max(1);
        }
        format!("{}\n", text.trim_end())
    };
    buffer.content().chunks(usize::from(width)).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::tests::cluster;

    fn screen() -> Screen {
        Screen {
            cluster: cluster(),
            ..Screen::default()
        }
    }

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

        What happened                                           Busiest keys, writes/s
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

    #[test]
    fn only_learners_can_be_promoted() {
        let mut screen = screen();
        screen.cluster.members[0].role = "learner".to_owned();
        for (member, is_asked) in [(0, true), (1, false)] {
            screen.selected.select(Some(member));
            screen.press(KeyCode::Char('p').into());
            assert_eq!(screen.question.take().is_some(), is_asked, "{member}");
        }
    }

    #[test]
    fn changes_are_confirmed() {
        let mut screen = screen();
        let mut press = |key: char| match screen.press(KeyCode::Char(key).into()) {
            Pressed::Do(action) => Some(action),
            Pressed::Nothing | Pressed::Quit => None,
        };
        // Nothing is selected yet.
        assert_eq!([press('d'), press('y')], [None, None]);
        assert_eq!([press('j'), press('d'), press('n')], [None, None, None]);
        assert_eq!(
            [press('j'), press('d'), press('y')],
            [None, None, Some(Action::Remove("2".to_owned()))]
        );
        assert_eq!([press('c'), press('y')], [None, Some(Action::ClearAlarms)]);
        assert_eq!([press('f'), press('y')], [None, Some(Action::Defragment)]);
        assert_eq!(press('b'), None);
        assert!(matches!(press('y'), Some(Action::BackUp(_))));
    }

    #[test]
    fn quitting_is_only_confirmed_while_something_is_in_progress() {
        let mut screen = screen();
        let quits =
            |screen: &mut Screen, key: char| matches!(screen.press(KeyCode::Char(key).into()), Pressed::Quit);
        assert!(quits(&mut screen, 'q'));
        screen.is_working = true;
        assert!(!quits(&mut screen, 'q'));
        assert!(!quits(&mut screen, 'n'));
        assert!(!quits(&mut screen, 'q'));
        assert!(quits(&mut screen, 'y'));
    }

    #[test]
    fn a_new_member_needs_an_address() {
        let mut screen = screen();
        let mut press = |keys: &[KeyCode]| {
            keys.iter()
                .fold(None, |_, key| match screen.press((*key).into()) {
                    Pressed::Do(action) => Some(action),
                    Pressed::Nothing | Pressed::Quit => None,
                })
        };
        let typed = |text: &str| -> Vec<KeyCode> { text.chars().map(KeyCode::Char).collect() };
        // While the address is typed, the keys have no other meaning.
        assert_eq!(press(&typed("ahttp://d:2380q")), None);
        assert_eq!(press(&[KeyCode::Backspace, KeyCode::Enter]), None);
        assert_eq!(press(&typed("y")), Some(Action::Add("http://d:2380".to_owned())));
        assert_eq!(
            press(&[KeyCode::Char('a'), KeyCode::Enter, KeyCode::Char('y')]),
            None
        );
        assert_eq!(press(&[KeyCode::Esc, KeyCode::Char('y')]), None);
    }
}
