//! `top`: the cluster in a terminal, updated every second.

mod draw;
mod screen;
mod usage;

use std::io::IsTerminal;
use std::time::{Duration, SystemTime};

use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use kv_client::{Client, Error};
use kv_process::{errln, plain::escape_controls};
use kv_proto::cluster::Cluster;
use kv_proto::etcdserverpb::{AlarmRequest, MemberAddRequest, alarm_request::AlarmAction};
use kv_proto::internals::ErrorCode;
use kv_proto::usage::Usage;
use ratatui::crossterm::event::{self, Event, KeyEvent, KeyEventKind};
use ratatui::layout::Size;
use tokio::sync::mpsc;
use tonic::Code;

use self::{
    draw::{KEY_HELP, draw, render_screen, render_to_text},
    screen::{Action, KeyOutcome, Screen},
};
use super::{
    commands::{CommandResult, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure, rejection_code},
    hint_command::HintCommandBuilder,
    members::parse_member,
    output::print,
    snapshot,
    text::escape_report,
    text::format_binary_size,
};

/// Interval of the updates.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often `--once` asks again if the load is not known yet.
const LOAD_RETRIES: usize = 5;
/// How often the thread that reads key presses checks whether it is still needed.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the screen that `--once` prints.
const ONCE_SCREEN_SIZE: Size = Size::new(80, 24);

/// Arguments of `top`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Print the screen once as text, for scripts
    #[arg(long)]
    pub once: bool,
}

impl Session {
    pub(super) async fn top(&self, args: TopArgs) -> CommandResult {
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
        let outcome = self.run_top_event_loop(&mut terminal).await;
        ratatui::restore();
        outcome
    }

    async fn top_once(&self) -> CommandResult {
        // This client only reads the state of the cluster, and can log in without a leader.
        let client = self.connect_for_diagnosis()?;
        let mut cluster = client.cluster().await?;
        // Only administrators may read the usage statistics. For other users, the report hides
        // the busiest prefixes.
        let usage = if cluster.hides_busiest {
            None
        } else {
            client.usage().await.ok()
        };

        // A node needs two reports to compute the load, so ask again. This can take several
        // attempts, because behind a balancer each request may reach a different node.
        for _ in 0..LOAD_RETRIES {
            if cluster.members.iter().any(|member| member.load.is_some()) {
                break;
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
            cluster = client.cluster().await?;
        }

        let mut screen = Screen::default();
        self.show_report(&mut screen, cluster);
        let screen_text = render_screen(&mut screen, ONCE_SCREEN_SIZE, SystemTime::now());
        // Leave out the help for keyboard shortcuts in the last lines.
        let lines: Vec<&str> = screen_text
            .lines()
            .take(usize::from(ONCE_SCREEN_SIZE.height) - KEY_HELP.len())
            .collect();
        print(format!("{}\n", lines.join("\n").trim_end()))?;

        // The `usage` functions take the result of a request, because they can also show an error.
        if let Some(usage) = usage.map(Ok) {
            let height = usage::height(Some(&usage));
            let lists = render_to_text(Size::new(ONCE_SCREEN_SIZE.width, height), |frame| {
                usage::draw(frame, Some(&usage), frame.area())
            });
            print(format!("\n{}\n", lists.trim_end()))?;
        }
        Ok(Exit::Ok)
    }

    async fn run_top_event_loop(&self, terminal: &mut ratatui::DefaultTerminal) -> CommandResult {
        let mut screen = Screen::default();
        let mut key_presses = spawn_key_reader();
        let mut reports = spawn_report_poller(self.connect_for_diagnosis()?);
        let mut usages = self.spawn_usage_poller();
        // A backup can take minutes. Meanwhile, the screen is updated, and key presses are
        // handled.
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
                    Ok(cluster) => self.show_report(&mut screen, cluster),
                    // Behind a balancer, some nodes may run an older release.
                    Err(Error::Rejected { code, .. }) if code == Code::Unimplemented && !screen.awaits_first_report() => {}
                    // A rejection ends `top` only before the first report. Later, it may be
                    // temporary, as when a node has too many requests, so the last screen stays.
                    Err(error @ Error::Rejected { .. }) if screen.awaits_first_report() => return Err(error.into()),
                    Err(error) => screen.report_error = Some(escape_controls(error)),
                },
                Some(usage) = usages.recv() => screen.usage = Some(usage.map_err(escape_controls)),
                key = key_presses.recv() => match key.map(|key| screen.handle_key(key)) {
                    None | Some(KeyOutcome::Quit) => return Ok(Exit::Ok),
                    Some(KeyOutcome::Nothing) => {}
                    Some(KeyOutcome::Run(action)) => actions.push(Box::pin(self.run_top_action(action))),
                },
                Some(result) = actions.next() => screen.message = result.unwrap_or_else(|failure| failure.message),
            }
        }
    }

    /// Puts a report on the screen, with this client's connection flags in the suggested commands.
    fn show_report(&self, screen: &mut Screen, mut cluster: Cluster) {
        let hint_builder = HintCommandBuilder::for_remedies(&self.global, self.caller, &cluster);
        for problem in &mut cluster.problems {
            hint_builder.complete_problem(problem);
        }

        // Escape the control characters in the report's texts before they reach the terminal.
        screen.cluster = escape_report(&cluster);
        screen.status_command = self.hint_builder().command("status");
        screen.report_error = None;
    }

    /// Polls the usage statistics. Stops if the user lacks the permission, because repeated denials
    /// would fill the audit log.
    fn spawn_usage_poller(&self) -> mpsc::Receiver<Result<Usage, Error>> {
        let (sender, usages) = mpsc::channel(1);
        let client = self.client.clone();
        tokio::spawn(async move {
            loop {
                let usage = client.usage().await;
                let is_denied = usage.as_ref().err().and_then(rejection_code)
                    == Some(ErrorCode::PermissionDenied);
                if sender.send(usage).await.is_err() || is_denied {
                    return;
                }
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        });
        usages
    }

    /// Runs an action, and returns the message to show in the footer.
    async fn run_top_action(&self, action: Action) -> Result<String, Failure> {
        let parse_id = |text: &str| parse_member(text).map_err(|error| Failure::usage(error, ""));
        match action {
            Action::TransferLeader(member) => self.client.make_leader(parse_id(&member)?).await?,
            Action::Promote(member) => drop(self.client.member_promote(parse_id(&member)?).await?),
            Action::Remove(member) => drop(self.client.member_remove(parse_id(&member)?).await?),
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
                for endpoint in self
                    .select_endpoints(EndpointArgs { cluster: true })
                    .await?
                {
                    // One member may be down. The others still get their space back.
                    outcome = outcome.and(self.client.defragment(&endpoint).await.map(drop));
                }
                outcome?;
            }
            Action::BackUp(file) => {
                let size = snapshot::save_silently(&self.global, &file).await?;
                return Ok(format!(
                    "Saved {} ({}).",
                    file.display(),
                    format_binary_size(size)
                ));
            }
            Action::ClearAlarms => {
                let alarm_request = |action: AlarmAction| AlarmRequest {
                    action: action.into(),
                    ..AlarmRequest::default()
                };
                for alarm in self
                    .client
                    .alarm(alarm_request(AlarmAction::Get))
                    .await?
                    .alarms
                {
                    let request = AlarmRequest {
                        member_id: alarm.member_id,
                        alarm: alarm.alarm,
                        ..alarm_request(AlarmAction::Deactivate)
                    };
                    self.client.alarm(request).await?;
                }
            }
        }

        Ok("Done.".to_owned())
    }
}

/// Requests a cluster report every second. This runs in a separate task, so that key presses are
/// handled while the cluster does not respond.
fn spawn_report_poller(client: Client) -> mpsc::Receiver<Result<Cluster, Error>> {
    let (sender, reports) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut had_leader = true;
        loop {
            let report = client.cluster().await;
            let has_leader = report
                .as_ref()
                .is_ok_and(|cluster| cluster.leader.is_some());
            if has_leader && !had_leader {
                // A token from a login without a leader hides what only root may see. Discarding it
                // makes the client log in again.
                client.give_up_token();
            }
            had_leader = has_leader;

            if sender.send(report).await.is_err() {
                return;
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    });
    reports
}

/// Reads key presses on a separate thread, because reading them blocks.
fn spawn_key_reader() -> mpsc::Receiver<KeyEvent> {
    let (sender, keys) = mpsc::channel(16);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let key = match event::poll(KEY_POLL_INTERVAL) {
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

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::{args::Cli, caller::Caller, overview::tests::sample_cluster};

    #[tokio::test]
    async fn suggested_commands_have_the_connection_flags() {
        let arguments = ["q", "top", "--endpoints=127.0.0.1:1"].map(OsString::from);
        let global = Cli::read("q", "1", &arguments).unwrap().global;
        let session = Session {
            caller: Caller::Prompt,
            ..Session::new(&global).unwrap()
        };
        let mut cluster = sample_cluster();
        cluster.problems = vec![cluster.problems[0].clone(); 4];

        let mut screen = Screen::default();
        session.show_report(&mut screen, cluster);

        let text = render_screen(&mut screen, ONCE_SCREEN_SIZE, SystemTime::UNIX_EPOCH);
        for command in ["member remove 3", "1 more: status"] {
            let expected = format!("{command} --endpoints=127.0.0.1:1\n");
            assert!(text.contains(&expected), "{text}");
        }
    }
}
