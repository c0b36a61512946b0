//! `quorate demo`: a complete system on one machine, as child processes of one command.
//!
//! All children have ended when the demo has ended, however that happens. A child that dies is
//! reported and restarted. Nothing outside the data directory is changed.
//!
//! Nodes are cut off and slowed down through their `Env`, the seam that the simulation uses as
//! well, so a partition needs no privileges. The load runs only while the console is open.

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
use kv_process::{errln, outln, private};
use kv_tls::ClientTls;
use quorate_chaos::internals::remove_left_guests;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::certs::Certs;

use child::{Event, EventKind, Order, Stop, Supervisor};
use control::Control;
use data::{DataDir, Shape};
use plan::{
    BASE_PORT_MAX, BASE_PORT_MIN, ChildSpec, Extra, NODES_ADDED_UP_TO, NODES_MAX, Ports, Role,
};

/// Timeout until all children are ready.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// After this time, the demo prints which children are not ready yet.
const LATE_AFTER: Duration = Duration::from_secs(10);
/// The demo gives up if a child has died this often without ever being ready.
const FAILED_STARTS_MAX: u32 = 3;
/// Time between SIGTERM and SIGKILL of one child. The balancer needs up to 10 s for requests in
/// flight.
const STOP_GRACE: Duration = Duration::from_secs(15);
/// An interrupt this soon after the first one is ignored, because some senders signal both process
/// and process group.
const SECOND_INTERRUPT_AFTER: Duration = Duration::from_millis(500);
/// Events waiting to be printed. If there are more, supervisors wait.
const EVENTS_MAX: usize = 64;
/// Orders from the console that a child has not carried out yet.
const ORDERS_MAX: usize = 8;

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
    extras: Vec<Extra>,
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
    private::keep_all();
    let mut ports = Ports::new(args.nodes, args.base_port);
    if args.no_web_apps {
        ports.web.clear();
    }
    refuse_taken_ports(&ports)?;
    let shape = Shape {
        nodes: args.nodes,
        base_port: args.base_port,
        tls: args.tls,
    };
    let data = Arc::new(if args.ephemeral {
        DataDir::ephemeral()?
    } else {
        DataDir::open(&args.data_dir, shape)?
    });
    let certs = args
        .tls
        .then(|| Certs::make(&data.path().join("certs"), &[], &[]));
    let (newcomers, wanted) = mpsc::channel(1);
    // The load and the faults of the console need a cluster without TLS and users.
    let has_user = args
        .login
        .user
        .as_deref()
        .is_some_and(|user| !user.is_empty());
    let form = (!args.no_web_apps).then(|| plan::store_url(ports.http, None));
    let control = if args.tls || has_user {
        None
    } else {
        Some(Control::open(ports.kv, form, newcomers).await?)
    };
    let mut demo = Demo::start(
        ports,
        data,
        certs.transpose()?,
        &args.login,
        Additions {
            extras: args.extras,
            web_files: args.web_files,
            control,
            wanted,
            base_port: args.base_port,
            note: args.note,
            awaited: args.wait_for.iter().map(ToString::to_string).collect(),
        },
    )?;
    demo.start_added_nodes();
    let mut shutdown = std::pin::pin!(shutdown);
    let outcome = tokio::select! {
        outcome = demo.watch() => outcome,
        () = &mut shutdown => {
            outln!("\nStopping (press Ctrl-C again to kill the remaining processes).");
            Ok(())
        }
    };
    demo.stop().await?;
    outcome.map(|()| ExitCode::SUCCESS)
}

fn refuse_taken_ports(ports: &Ports) -> anyhow::Result<()> {
    let refused = ports::refused(&plan::children(ports, std::path::Path::new(""), None));
    if refused.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = refused.iter().map(ToString::to_string).collect();
    bail!(
        "{}\nnothing was started; use other ports with --base-port PORT{}",
        lines.join("\n"),
        ports::advice(&refused, ports::outgoing())
    );
}

/// Completes at the second interrupt.
async fn second_interrupt() {
    tokio::time::sleep(SECOND_INTERRUPT_AFTER).await;
    match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt()) {
        Ok(mut interrupt) => drop(interrupt.recv().await),
        // Without a signal handler, each child is still killed after its grace period.
        Err(_) => std::future::pending().await,
    }
}

/// How people log in as the same user.
struct LoginHints {
    /// In the console.
    console: String,
    /// The command for a shell.
    shell: String,
}

fn login_hints(login: &LoginArgs) -> Option<LoginHints> {
    let user = login.user.as_deref().filter(|user| !user.is_empty())?;
    let name = user.split(':').next().unwrap_or_default();
    Some(match login.password_file.as_deref().map(report::short) {
        Some(file) => LoginHints {
            console: format!("log in as \"{name}\" with the password in {file}"),
            shell: format!("export ETCDCTL_USER=\"{name}:$(cat {file})\""),
        },
        None => LoginHints {
            console: format!("log in as \"{name}\""),
            shell: format!("export ETCDCTL_USER={name}:PASSWORD"),
        },
    })
}

struct Demo {
    ports: Ports,
    base_port: Option<u16>,
    certs: Option<Certs>,
    data: Arc<DataDir>,
    children: Vec<ChildState>,
    starter: Starter,
    events: mpsc::Receiver<Event>,
    control: Option<Control>,
    /// Gets a message when the console wants another node.
    wanted: mpsc::Receiver<()>,
    supervisors: Vec<Supervised>,
    started: Instant,
    announced: bool,
    /// If the demo itself logs in.
    login_hints: Option<LoginHints>,
    note: Option<String>,
    /// The URLs of `--wait-for` that are not served yet.
    awaited: Vec<String>,
}

/// What the demo does besides running Quorate.
struct Additions {
    extras: Vec<Extra>,
    web_files: Vec<String>,
    control: Option<Control>,
    wanted: mpsc::Receiver<()>,
    base_port: Option<u16>,
    note: Option<String>,
    awaited: Vec<String>,
}

/// The password file, unless only this process can read it, such as a pipe or standard input.
fn shared_password_file(login: &LoginArgs) -> Option<String> {
    let path = kv_client::internals::password_file(login)?.path;
    let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc/self"]
        .iter()
        .any(|prefix| path.starts_with(prefix));
    path.to_str()
        .filter(|_| path.is_file() && !is_descriptor)
        .map(str::to_owned)
}

/// What every child needs.
struct Starter {
    binary: PathBuf,
    tls: Option<ClientTls>,
    login: Option<Credentials>,
    password_file: Option<String>,
    data: Arc<DataDir>,
    events: mpsc::Sender<Event>,
}

impl Starter {
    /// Starts a child. Also returns the channel for orders from the console.
    fn start(&self, index: usize, spec: &ChildSpec) -> (Supervised, mpsc::Sender<Order>) {
        let (stop, stopped) = watch::channel(Stop::No);
        let (orders, ordered) = mpsc::channel(ORDERS_MAX);
        let supervisor = Supervisor {
            index,
            spec: spec.clone(),
            binary: self.binary.clone(),
            tls: self.tls.clone(),
            login: self
                .login
                .clone()
                .filter(|_| matches!(spec.role, Role::Balancer | Role::Web)),
            password_file: self.password_file.clone(),
            data: Arc::clone(&self.data),
            events: self.events.clone(),
            orders: ordered,
            stop: stopped,
            grace: STOP_GRACE,
        };
        let supervised = Supervised {
            role: spec.role,
            stop,
            task: tokio::spawn(supervisor.run()),
        };
        (supervised, orders)
    }
}

struct ChildState {
    spec: ChildSpec,
    pid: Option<u32>,
    ready: bool,
    failed_starts: u32,
}

impl ChildState {
    fn new(spec: ChildSpec) -> ChildState {
        ChildState {
            spec,
            pid: None,
            ready: false,
            failed_starts: 0,
        }
    }
}

struct Supervised {
    role: Role,
    stop: watch::Sender<Stop>,
    task: tokio::task::JoinHandle<()>,
}

impl Demo {
    fn start(
        ports: Ports,
        data: Arc<DataDir>,
        certs: Option<Certs>,
        login_args: &LoginArgs,
        additions: Additions,
    ) -> anyhow::Result<Demo> {
        let login = login_args.credentials()?;
        let binary = std::env::current_exe().context("cannot find the path of this binary")?;
        let mut plan = plan::children(&ports, data.path(), certs.as_ref());
        for balancer in plan.iter_mut().filter(|child| child.role == Role::Balancer) {
            let files = additions
                .web_files
                .iter()
                .map(|files| format!("--web-files={files}"));
            balancer.args.extend(files);
        }
        plan.extend(additions.extras.into_iter().map(Extra::child));
        let tls = certs
            .as_ref()
            .map(|certs| certs.administrator().load())
            .transpose()?;
        if additions.control.is_some() {
            for node in plan.iter_mut().filter(|child| child.role == Role::Node) {
                node.args.push("--demo".to_owned());
            }
        }
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let starter = Starter {
            binary,
            tls,
            login,
            password_file: shared_password_file(login_args),
            data: Arc::clone(&data),
            events: sender,
        };
        let mut supervisors = Vec::with_capacity(plan.len());
        for (index, spec) in plan.iter().enumerate() {
            let (supervised, orders) = starter.start(index, spec);
            supervisors.push(supervised);
            if let (Some(control), Some(ports)) = (&additions.control, ports.nodes.get(index)) {
                control.know(&spec.name, *ports, orders);
            }
        }
        let children = plan.into_iter().map(ChildState::new).collect();
        Ok(Demo {
            ports,
            base_port: additions.base_port,
            certs,
            data,
            children,
            starter,
            events,
            control: additions.control,
            wanted: additions.wanted,
            supervisors,
            started: Instant::now(),
            announced: false,
            login_hints: login_hints(login_args),
            note: additions.note,
            awaited: additions.awaited,
        })
    }

    /// Prints the children's events. Returns only if there is an error.
    async fn watch(&mut self) -> anyhow::Result<()> {
        report::starting(&self.children, &self.data);
        let late = self.started + LATE_AFTER;
        let deadline = self.started + READY_WITHIN;
        if let Ok(ready) = timeout_at(late.into(), self.until_ready()).await {
            ready?;
        } else {
            report::late(&self.late(), &self.data);
            let ready = timeout_at(deadline.into(), self.until_ready()).await;
            ready.map_err(|_| self.not_ready())??;
        }
        self.remove_guests().await;
        self.announced = true;
        let after = self.started.elapsed();
        report::ready(self, after).await;
        loop {
            tokio::select! {
                event = self.events.recv() => self.note(event.context("all supervisors ended")?)?,
                Some(()) = self.wanted.recv() => {
                    if self.ports.nodes.len() < NODES_ADDED_UP_TO.into() {
                        self.add_node();
                    }
                }
            }
        }
    }

    /// Removes the members that `quorate chaos` had added when the demo was last stopped, if there
    /// are any.
    async fn remove_guests(&self) {
        let url = |node: &plan::NodePorts| plan::store_url(node.client, None);
        let urls: Vec<String> = self.ports.nodes.iter().map(url).collect();
        if let Err(error) =
            remove_left_guests(self.data.path(), &urls, self.starter.login.clone()).await
        {
            errln!("warning: cannot clean up after `quorate chaos`: {error:#}");
        }
    }

    /// Prints the children's events until everything is ready. Can be cancelled and called again.
    async fn until_ready(&mut self) -> anyhow::Result<()> {
        while !self.late().is_empty() {
            let url = self.awaited.first().map(String::as_str);
            let is_served =
                |status: StatusCode| status != StatusCode::NOT_FOUND && !status.is_server_error();
            tokio::select! {
                event = self.events.recv() => self.note(event.context("all supervisors ended")?)?,
                () = child::responds(url, self.starter.tls.as_ref(), is_served), if url.is_some() => {
                    self.awaited.remove(0);
                }
            }
        }
        Ok(())
    }

    /// Starts the nodes that were added in the console before the demo was last stopped.
    fn start_added_nodes(&mut self) {
        let numbers = self.ports.nodes.len() as u16 + 1..=NODES_ADDED_UP_TO;
        let last = numbers
            .rev()
            .find(|number| self.data.path().join(format!("n{number}")).is_dir());
        while self.ports.nodes.len() < last.unwrap_or(0).into() {
            self.add_node();
        }
    }

    /// Starts one more node, which joins the others.
    fn add_node(&mut self) {
        let added = self.ports.nodes.len();
        self.ports.nodes = Ports::new(added as u16 + 1, self.base_port).nodes;
        let mut spec = plan::newcomer(&self.ports, self.data.path());
        spec.args
            .extend(self.control.as_ref().map(|_| "--demo".to_owned()));
        let (supervised, orders) = self.starter.start(self.children.len(), &spec);
        self.supervisors.push(supervised);
        if let Some(control) = &self.control {
            control.know(&spec.name, self.ports.nodes[added], orders);
        }
        self.children.push(ChildState::new(spec));
    }

    fn note(&mut self, Event { child, what }: Event) -> anyhow::Result<()> {
        let announced = self.announced;
        let child = &mut self.children[child];
        // The demo cannot tell when a user's command is ready.
        if child.spec.role != Role::Extra || !matches!(what, EventKind::Ready { .. }) {
            report::event(&child.spec.name, child.pid, &what, announced);
        }
        let failed = match what {
            EventKind::Started { pid } => {
                child.pid = Some(pid);
                false
            }
            EventKind::Ready { .. } => {
                child.ready = true;
                false
            }
            EventKind::Died { death, .. } => {
                child.pid = None;
                child.ready &= announced;
                let was_stopped = death.status.success() && child.spec.role != Role::Node;
                // If the process was killed or stopped by a signal, its log does not explain why.
                if death.status.code().is_some() && !was_stopped {
                    report::log_tail(&self.data.log_path(&child.spec.name), death.log_from);
                }
                !death.was_ready
            }
            EventKind::NotStarted { .. } => true,
            EventKind::Ordered(order) => {
                child.ready = order != Order::Kill;
                false
            }
            EventKind::Killed => false,
        };
        if failed && !child.ready && child.spec.role != Role::Extra {
            child.failed_starts += 1;
            if child.failed_starts >= FAILED_STARTS_MAX && !announced {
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
    fn late(&self) -> Vec<&str> {
        let is_late = |child: &&ChildState| !child.ready && child.spec.role != Role::Extra;
        let late = self.children.iter().filter(is_late);
        let names = late.map(|child| &child.spec.name);
        names
            .chain(self.awaited.first())
            .map(String::as_str)
            .collect()
    }

    fn not_ready(&self) -> anyhow::Error {
        let names = self.late();
        // Any command of the user may be the reason why a URL is not served.
        let is_suspect = |child: &&ChildState| match child.spec.role {
            Role::Extra => !self.awaited.is_empty(),
            _ => !child.ready,
        };
        for name in self
            .children
            .iter()
            .filter(is_suspect)
            .map(|child| &child.spec.name)
        {
            let log = self.data.log_path(name);
            errln!("last lines of {}:", log.display());
            report::log_tail(&log, 0);
        }
        anyhow::anyhow!(
            "not ready within {} s: {}",
            READY_WITHIN.as_secs(),
            names.join(", ")
        )
    }

    /// Stops the web apps, then the balancer, then the nodes, so that clients stop before their
    /// servers.
    async fn stop(self) -> anyhow::Result<()> {
        let Demo {
            children,
            mut events,
            supervisors,
            data,
            starter,
            ..
        } = self;
        // The printer below ends when all senders of events are gone.
        drop(starter);
        let mut again = std::pin::pin!(second_interrupt());
        let printer = tokio::spawn(async move {
            while let Some(Event { child, what }) = events.recv().await {
                if matches!(what, EventKind::Killed) {
                    report::event(&children[child].spec.name, children[child].pid, &what, true);
                }
            }
        });
        let mut rest = supervisors;
        let mut now = false;
        for role in [Role::Extra, Role::Web, Role::Balancer, Role::Node] {
            let (stage, later): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|child| child.role == role);
            rest = later;
            let mut stopping = JoinSet::new();
            let stops: Vec<watch::Sender<Stop>> = stage
                .into_iter()
                .map(|child| {
                    stopping.spawn(child.task);
                    child
                        .stop
                        .send_replace(if now { Stop::Now } else { Stop::Politely });
                    child.stop
                })
                .collect();
            loop {
                tokio::select! {
                    joined = stopping.join_next() => if joined.is_none() { break },
                    () = &mut again, if !now => {
                        now = true;
                        for stop in &stops {
                            stop.send_replace(Stop::Now);
                        }
                    }
                }
            }
        }
        printer
            .await
            .context("the task that prints events failed")?;
        if data.is_ephemeral() {
            outln!("Stopped; the data is removed.");
        } else {
            outln!(
                "Stopped; the data is kept in {}.",
                report::short(data.path())
            );
        }
        Ok(())
    }
}
