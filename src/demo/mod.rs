//! `quorate demo`: a complete system on one machine, as child processes of one command.
//!
//! All children have ended when the demo has ended, however that happens. A child that dies is
//! reported and restarted. Nothing outside the data directory is changed.
//!
//! Nodes simulate partitions and slow disks themselves, so these faults need no privileges. The
//! demo puts load on the cluster only while the console is open.
//!
//! The console is the nodes' web UI. Through the demo's `ControlPort`, it injects faults and adds
//! nodes.

mod child;
mod clock;
mod control;
mod data;
mod names;
mod plan;
mod ports;
mod report;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use http::StatusCode;
use kv_client::{Credentials, LoginArgs};
use kv_process::private::make_new_files_private;
use kv_process::{errln, outln};
use kv_tls::ClientTls;
use quorate_chaos::remove_leftover_guests as remove_members_added_by_chaos;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::certs::Certs;

use child::{ChildEvent, ConsoleCommand, EventKind, StopMode, Supervisor};
use control::ControlPort;
use data::{ClusterLayout, DataDir};
use plan::{
    BASE_PORT_MAX, BASE_PORT_MIN, CONSOLE_NODES_MAX, ChildSpec, ExtraCommand, NODES_MAX, Ports,
    Role,
};

/// Timeout until all children are ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// After this time, the demo prints which children are not ready yet.
const SLOW_START_NOTICE_AFTER: Duration = Duration::from_secs(10);
/// The demo gives up if a child has died this often without ever being ready.
const FAILED_STARTS_MAX: u32 = 3;
/// Time between SIGTERM and SIGKILL of one child. The balancer needs up to 10 s for requests in
/// flight.
const STOP_GRACE: Duration = Duration::from_secs(15);
/// An interrupt this soon after the first one is ignored, because some senders signal both process
/// and process group.
const SECOND_INTERRUPT_AFTER: Duration = Duration::from_millis(500);
/// Without certificates, URLs use `http://`.
const NO_CERTS: Option<&Certs> = None;
/// Events waiting to be printed. If there are more, supervisors wait.
const QUEUED_EVENTS_MAX: usize = 64;
/// Commands from the console that a child has not carried out yet.
const CONSOLE_COMMANDS_MAX: usize = 8;

/// Arguments of `quorate demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    // The help contains the limits, which are constants.
    #[arg(long, default_value_t = 3, help = format!("Number of storage nodes, 1 to {NODES_MAX}"), value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Directory for the nodes' data, which is kept between starts
    #[arg(long, value_name = "DIR", default_value = "./quorate-data")]
    data_dir: PathBuf,
    /// Keep the data in a temporary directory that is removed at the end
    #[arg(long, conflicts_with = "data_dir")]
    ephemeral: bool,
    #[arg(long, help = base_port_help(), value_name = "PORT", value_parser = clap::value_parser!(u16).range(i64::from(BASE_PORT_MIN)..=i64::from(BASE_PORT_MAX)))]
    base_port: Option<u16>,
    /// Use TLS everywhere, with certificates created in the data directory
    #[arg(long)]
    tls: bool,
    /// Start no web apps: only services that announce a path are reachable over HTTP
    #[arg(long)]
    no_web_apps: bool,
    /// Serve the files in a directory under a path, such as /assets=./public. Can be repeated
    #[arg(long, value_name = "PATH=DIR")]
    web_files: Vec<String>,
    /// Also run this command, and restart it if it fails, such as --run 'api=./my-service --port
    /// 3000'. Can be repeated
    #[arg(long = "run", value_name = "NAME=COMMAND")]
    extras: Vec<ExtraCommand>,
    /// Print the addresses only once this URL returns a status other than 404 or 5xx. Use with
    /// --run. Can be repeated
    #[arg(long, value_name = "URL")]
    wait_for: Vec<http::Uri>,
    /// Text to print with the addresses. If it contains passwords, set the variable, because other
    /// users can see flags. Child processes do not inherit it
    #[arg(long, env = "QUORATE_DEMO_NOTE", hide = true, hide_env_values = true)]
    note: Option<String>,
    /// For the balancer and the web apps
    #[command(flatten)]
    login: LoginArgs,
}

fn base_port_help() -> String {
    format!(
        "Use other ports, with PORT from {BASE_PORT_MIN} to {BASE_PORT_MAX}: balancer on PORT (key-value), PORT+1 (web), \
         PORT+2 (stats), web apps on PORT+3 and PORT+4, node I on PORT+10*I (clients) and PORT+10*I+1 (peers)"
    )
}

/// Runs the demo until `shutdown` completes. An interrupt while it stops kills the remaining
/// children.
pub(crate) async fn run(
    args: Args,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<ExitCode> {
    make_new_files_private();
    let mut ports = Ports::new(args.nodes, args.base_port);
    if args.no_web_apps {
        ports.web.clear();
    }
    ensure_ports_are_free(&ports)?;

    let layout = ClusterLayout {
        nodes: args.nodes,
        base_port: args.base_port,
        tls: args.tls,
    };
    let data = Arc::new(if args.ephemeral {
        DataDir::ephemeral()?
    } else {
        DataDir::open(&args.data_dir, layout)?
    });
    let extra_hosts = &[];
    let users = &[];
    let certs = args
        .tls
        .then(|| Certs::generate(&data.path().join("certs"), extra_hosts, users));

    let (add_node_sender, add_node_requests) = mpsc::channel(1);
    // The load and the faults of the console need a cluster without TLS and users.
    let has_user = args
        .login
        .user
        .as_deref()
        .is_some_and(|user| !user.is_empty());
    let web_url = (!args.no_web_apps).then(|| plan::store_url(ports.http, NO_CERTS));
    let control = if args.tls || has_user {
        None
    } else {
        Some(ControlPort::open(ports.kv, web_url, add_node_sender).await?)
    };

    let mut demo = Demo::start(
        ports,
        data,
        certs.transpose()?,
        &args.login,
        DemoOptions {
            extra_commands: args.extras,
            web_files: args.web_files,
            control,
            add_node_requests,
            base_port: args.base_port,
            note: args.note,
            pending_urls: args.wait_for.iter().map(ToString::to_string).collect(),
        },
    )?;
    demo.restart_previously_added_nodes();

    let mut shutdown = std::pin::pin!(shutdown);
    let outcome = tokio::select! {
        outcome = demo.monitor() => outcome,
        () = &mut shutdown => {
            outln!("\nStopping (press Ctrl-C again to kill the remaining processes).");
            Ok(())
        }
    };
    demo.stop().await?;
    outcome.map(|()| ExitCode::SUCCESS)
}

fn ensure_ports_are_free(ports: &Ports) -> anyhow::Result<()> {
    // Only the ports of the children matter here.
    let unused_data_dir = std::path::Path::new("");
    let unavailable = ports::find_unavailable(&plan::child_specs(ports, unused_data_dir, NO_CERTS));
    if unavailable.is_empty() {
        return Ok(());
    }

    let lines: Vec<String> = unavailable.iter().map(ToString::to_string).collect();
    bail!(
        "{}\nnothing was started; use other ports with --base-port PORT{}",
        lines.join("\n"),
        ports::ephemeral_range_hint(&unavailable, ports::ephemeral_range())
    );
}

/// Whether a URL of `--wait-for` is ready if it responds with this status.
fn is_ready_status(status: StatusCode) -> bool {
    status != StatusCode::NOT_FOUND && !status.is_server_error()
}

/// Completes at the second interrupt.
async fn wait_for_second_interrupt() {
    tokio::time::sleep(SECOND_INTERRUPT_AFTER).await;
    match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt()) {
        Ok(mut interrupt) => drop(interrupt.recv().await),
        // Without a signal handler, each child is still killed after its grace period.
        Err(_) => std::future::pending().await,
    }
}

/// Instructions for logging in as the user that was given with `--user`.
struct LoginHints {
    /// The instruction for the web console.
    console: String,
    /// The command for a shell.
    shell: String,
}

fn login_hints(login: &LoginArgs) -> Option<LoginHints> {
    let user = login.user.as_deref().filter(|user| !user.is_empty())?;
    let name = user.split(':').next().unwrap_or_default();
    Some(
        match login.password_file.as_deref().map(report::display_path) {
            Some(file) => LoginHints {
                console: format!("log in as \"{name}\" with the password in {file}"),
                shell: format!("export ETCDCTL_USER=\"{name}:$(cat {file})\""),
            },
            None => LoginHints {
                console: format!("log in as \"{name}\""),
                shell: format!("export ETCDCTL_USER={name}:PASSWORD"),
            },
        },
    )
}

/// A running demo.
struct Demo {
    ports: Ports,
    base_port: Option<u16>,
    certs: Option<Certs>,
    data: Arc<DataDir>,
    children: Vec<ChildState>,
    launcher: ChildLauncher,
    events: mpsc::Receiver<ChildEvent>,
    /// `None` with `--tls` or `--user`, where the console has no load and no faults.
    control: Option<ControlPort>,
    /// Gets a message when the console wants another node.
    add_node_requests: mpsc::Receiver<()>,
    supervisors: Vec<SupervisorHandle>,
    started: Instant,
    /// Whether all children have been ready, and the addresses printed.
    is_startup_complete: bool,
    /// `None` without `--user`.
    login_hints: Option<LoginHints>,
    /// Text from `--note`, which is printed with the addresses.
    note: Option<String>,
    /// The URLs of `--wait-for` that are not served yet.
    pending_urls: Vec<String>,
}

/// The remaining inputs of [`Demo::start`].
struct DemoOptions {
    extra_commands: Vec<ExtraCommand>,
    web_files: Vec<String>,
    control: Option<ControlPort>,
    add_node_requests: mpsc::Receiver<()>,
    base_port: Option<u16>,
    note: Option<String>,
    pending_urls: Vec<String>,
}

/// The password file, unless only this process can read it, such as a pipe or standard input.
fn password_file_for_children(login: &LoginArgs) -> Option<String> {
    let path = kv_client::internals::password_file(login)?.path;
    let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc/self"]
        .iter()
        .any(|prefix| path.starts_with(prefix));
    if is_descriptor || !path.is_file() {
        return None;
    }
    path.to_str().map(str::to_owned)
}

/// Starts children with the settings that they share.
struct ChildLauncher {
    binary: PathBuf,
    tls: Option<ClientTls>,
    login: Option<Credentials>,
    password_file: Option<String>,
    data: Arc<DataDir>,
    events: mpsc::Sender<ChildEvent>,
}

impl ChildLauncher {
    /// Starts a child. Also returns the channel for commands from the console.
    fn start(
        &self,
        index: usize,
        spec: &ChildSpec,
    ) -> (SupervisorHandle, mpsc::Sender<ConsoleCommand>) {
        let (stop, stop_receiver) = watch::channel(StopMode::KeepRunning);
        let (commands, command_receiver) = mpsc::channel(CONSOLE_COMMANDS_MAX);
        let login = match spec.role {
            Role::Balancer | Role::Web => self.login.clone(),
            Role::Node | Role::Extra => None,
        };

        let supervisor = Supervisor {
            index,
            spec: spec.clone(),
            binary: self.binary.clone(),
            tls: self.tls.clone(),
            login,
            password_file: self.password_file.clone(),
            data: Arc::clone(&self.data),
            events: self.events.clone(),
            commands: command_receiver,
            stop: stop_receiver,
            grace_period: STOP_GRACE,
        };
        let handle = SupervisorHandle {
            role: spec.role,
            stop,
            task: tokio::spawn(supervisor.run()),
        };
        (handle, commands)
    }
}

struct ChildState {
    spec: ChildSpec,
    pid: Option<u32>,
    is_ready: bool,
    failed_starts: u32,
}

impl ChildState {
    fn new(spec: ChildSpec) -> ChildState {
        ChildState {
            spec,
            pid: None,
            is_ready: false,
            failed_starts: 0,
        }
    }
}

/// Stops the supervisor of a child, and waits for it.
struct SupervisorHandle {
    role: Role,
    stop: watch::Sender<StopMode>,
    task: tokio::task::JoinHandle<()>,
}

impl Demo {
    fn start(
        ports: Ports,
        data: Arc<DataDir>,
        certs: Option<Certs>,
        login_args: &LoginArgs,
        options: DemoOptions,
    ) -> anyhow::Result<Demo> {
        let login = login_args.credentials()?;
        let binary = std::env::current_exe().context("cannot find the path of this binary")?;

        let mut plan = plan::child_specs(&ports, data.path(), certs.as_ref());
        for balancer in plan.iter_mut().filter(|child| child.role == Role::Balancer) {
            let files = options
                .web_files
                .iter()
                .map(|files| format!("--web-files={files}"));
            balancer.args.extend(files);
        }
        plan.extend(
            options
                .extra_commands
                .into_iter()
                .map(ExtraCommand::into_child_spec),
        );
        let tls = certs
            .as_ref()
            .map(|certs| certs.administrator_tls().load())
            .transpose()?;
        // Nodes accept injected faults only with `--demo`.
        if options.control.is_some() {
            for node in plan.iter_mut().filter(|child| child.role == Role::Node) {
                node.args.push("--demo".to_owned());
            }
        }

        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let launcher = ChildLauncher {
            binary,
            tls,
            login,
            password_file: password_file_for_children(login_args),
            data: Arc::clone(&data),
            events: sender,
        };

        let mut supervisors = Vec::with_capacity(plan.len());
        for (index, spec) in plan.iter().enumerate() {
            let (handle, commands) = launcher.start(index, spec);
            supervisors.push(handle);
            // The nodes come first in the plan, so no other child has an entry in `ports.nodes`.
            if let (Some(control), Some(ports)) = (&options.control, ports.nodes.get(index)) {
                control.register_node(&spec.name, *ports, commands);
            }
        }

        let children = plan.into_iter().map(ChildState::new).collect();
        Ok(Demo {
            ports,
            base_port: options.base_port,
            certs,
            data,
            children,
            launcher,
            events,
            control: options.control,
            add_node_requests: options.add_node_requests,
            supervisors,
            started: Instant::now(),
            is_startup_complete: false,
            login_hints: login_hints(login_args),
            note: options.note,
            pending_urls: options.pending_urls,
        })
    }

    /// Prints the children's events. Returns only if there is an error.
    async fn monitor(&mut self) -> anyhow::Result<()> {
        report::print_starting(&self.children, &self.data);

        let notice_at = self.started + SLOW_START_NOTICE_AFTER;
        let deadline = self.started + READY_TIMEOUT;
        if let Ok(result) = timeout_at(notice_at.into(), self.wait_until_ready()).await {
            result?;
        } else {
            report::print_still_waiting(&self.not_ready_names(), &self.data);
            let result = timeout_at(deadline.into(), self.wait_until_ready()).await;
            result.map_err(|_| self.report_ready_timeout())??;
        }

        self.remove_chaos_members().await;
        self.is_startup_complete = true;
        let elapsed = self.started.elapsed();
        report::print_ready(self, elapsed).await;

        loop {
            tokio::select! {
                event = self.events.recv() => {
                    self.handle_event(event.context("all supervisors ended")?)?;
                }
                Some(()) = self.add_node_requests.recv() => {
                    if self.ports.nodes.len() < CONSOLE_NODES_MAX.into() {
                        self.add_node();
                    }
                }
            }
        }
    }

    /// Removes the members that `quorate chaos` had added when the demo was last stopped, if there
    /// are any.
    async fn remove_chaos_members(&self) {
        let urls: Vec<String> = self
            .ports
            .nodes
            .iter()
            .map(|node| plan::store_url(node.client, NO_CERTS))
            .collect();
        if let Err(error) =
            remove_members_added_by_chaos(self.data.path(), &urls, self.launcher.login.clone())
                .await
        {
            errln!("warning: cannot clean up after `quorate chaos`: {error:#}");
        }
    }

    /// Prints the children's events until everything is ready. Can be cancelled and called again.
    async fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        while !self.not_ready_names().is_empty() {
            let url = self.pending_urls.first().map(String::as_str);
            let tls = self.launcher.tls.as_ref();
            tokio::select! {
                event = self.events.recv() => {
                    self.handle_event(event.context("all supervisors ended")?)?;
                }
                () = child::wait_for_status(url, tls, is_ready_status), if url.is_some() => {
                    self.pending_urls.remove(0);
                }
            }
        }
        Ok(())
    }

    /// Starts the nodes that were added in the console before the demo was last stopped.
    fn restart_previously_added_nodes(&mut self) {
        let first_added_number = self.ports.nodes.len() as u16 + 1;
        let highest_number_with_data = (first_added_number..=CONSOLE_NODES_MAX)
            .rev()
            .find(|number| self.data.path().join(format!("n{number}")).is_dir());
        while self.ports.nodes.len() < highest_number_with_data.unwrap_or(0).into() {
            self.add_node();
        }
    }

    /// Starts one more node, which joins the others.
    fn add_node(&mut self) {
        let index = self.ports.nodes.len();
        self.ports.nodes = Ports::new(index as u16 + 1, self.base_port).nodes;
        let mut spec = plan::added_node_spec(&self.ports, self.data.path());
        if self.control.is_some() {
            spec.args.push("--demo".to_owned());
        }

        let (handle, commands) = self.launcher.start(self.children.len(), &spec);
        self.supervisors.push(handle);
        if let Some(control) = &self.control {
            control.register_node(&spec.name, self.ports.nodes[index], commands);
        }
        self.children.push(ChildState::new(spec));
    }

    /// Prints an event and updates the state of its child. Fails if the child keeps failing to
    /// start.
    fn handle_event(&mut self, ChildEvent { child, kind }: ChildEvent) -> anyhow::Result<()> {
        let is_startup_complete = self.is_startup_complete;
        let child = &mut self.children[child];
        // A command of `--run` has no readiness probe, so its `Ready` event means nothing.
        let is_unprobed_ready =
            child.spec.role == Role::Extra && matches!(kind, EventKind::Ready { .. });
        if !is_unprobed_ready {
            report::print_event(&child.spec.name, child.pid, &kind, is_startup_complete);
        }

        let start_failed = match kind {
            EventKind::Started { pid } => {
                child.pid = Some(pid);
                false
            }
            EventKind::Ready { .. } => {
                child.is_ready = true;
                false
            }
            EventKind::Died { exit, .. } => {
                child.pid = None;
                // During startup, the demo waits until the restarted child is ready again.
                if !is_startup_complete {
                    child.is_ready = false;
                }
                let was_stopped_by_user = exit.status.success() && child.spec.role != Role::Node;
                let was_killed_by_signal = exit.status.code().is_none();
                // In these two cases, the log does not explain why the process ended.
                if !was_killed_by_signal && !was_stopped_by_user {
                    report::print_log_tail(&self.data.log_path(&child.spec.name), exit.log_offset);
                }
                !exit.was_ready
            }
            EventKind::StartFailed { .. } => true,
            EventKind::Console(command) => {
                child.is_ready = command != ConsoleCommand::Kill;
                false
            }
            // Unlike `Died`, this means that the child did not stop when asked, and was killed.
            EventKind::Killed => false,
        };

        // A command of `--run` that keeps failing does not end the demo.
        if start_failed && !child.is_ready && child.spec.role != Role::Extra {
            child.failed_starts += 1;
            if child.failed_starts >= FAILED_STARTS_MAX && !is_startup_complete {
                let log = self.data.log_path(&child.spec.name);
                bail!(
                    "{} cannot be started; see its log: {}",
                    child.spec.name,
                    log.display()
                );
            }
        }
        Ok(())
    }

    /// Names of the children that are not ready yet, and the next URL that is not served.
    fn not_ready_names(&self) -> Vec<&str> {
        self.children
            .iter()
            .filter(|child| !child.is_ready && child.spec.role != Role::Extra)
            .map(|child| &child.spec.name)
            .chain(self.pending_urls.first())
            .map(String::as_str)
            .collect()
    }

    /// Prints the logs of the children that may have held up the start, and returns the error.
    fn report_ready_timeout(&self) -> anyhow::Error {
        let names = self.not_ready_names();
        for child in &self.children {
            // Any command of the user may be the reason why a URL is not served.
            let may_have_delayed_start = match child.spec.role {
                Role::Extra => !self.pending_urls.is_empty(),
                _ => !child.is_ready,
            };
            if may_have_delayed_start {
                let log = self.data.log_path(&child.spec.name);
                errln!("last lines of {}:", log.display());
                let start_offset = 0;
                report::print_log_tail(&log, start_offset);
            }
        }

        anyhow::anyhow!(
            "not ready within {} s: {}",
            READY_TIMEOUT.as_secs(),
            names.join(", ")
        )
    }

    /// Stops all children, and prints what happens to the data.
    async fn stop(self) -> anyhow::Result<()> {
        let Demo {
            children,
            mut events,
            supervisors,
            data,
            launcher,
            ..
        } = self;

        // The printer below ends when all senders of events are gone.
        drop(launcher);
        let printer = tokio::spawn(async move {
            while let Some(ChildEvent { child, kind }) = events.recv().await {
                if matches!(kind, EventKind::Killed) {
                    let is_startup_complete = true;
                    report::print_event(
                        &children[child].spec.name,
                        children[child].pid,
                        &kind,
                        is_startup_complete,
                    );
                }
            }
        });

        stop_in_order(supervisors).await;
        printer
            .await
            .context("the task that prints events failed")?;

        if data.is_ephemeral() {
            outln!("Stopped; the data is removed.");
        } else {
            outln!(
                "Stopped; the data is kept in {}.",
                report::display_path(data.path())
            );
        }
        Ok(())
    }
}

/// Stops the user's commands, then the web apps, the balancer and the nodes, so that clients stop
/// before their servers. A second interrupt kills all that remain.
async fn stop_in_order(mut remaining: Vec<SupervisorHandle>) {
    let mut interrupt = std::pin::pin!(wait_for_second_interrupt());
    let mut mode = StopMode::Graceful;

    for role in [Role::Extra, Role::Web, Role::Balancer, Role::Node] {
        let (stage, later): (Vec<_>, Vec<_>) =
            remaining.into_iter().partition(|child| child.role == role);
        remaining = later;

        let mut tasks = JoinSet::new();
        let mut stop_senders = Vec::new();
        for child in stage {
            tasks.spawn(child.task);
            child.stop.send_replace(mode);
            stop_senders.push(child.stop);
        }

        loop {
            tokio::select! {
                joined = tasks.join_next() => if joined.is_none() { break },
                () = &mut interrupt, if mode == StopMode::Graceful => {
                    mode = StopMode::Immediate;
                    for sender in &stop_senders {
                        sender.send_replace(mode);
                    }
                }
            }
        }
    }
}
