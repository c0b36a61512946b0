//! The output of the demo: progress, addresses, commands to try, and events of its children.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_process::{errln, outln};
use rustix::process::{Resource, getrlimit};

use crate::http_client::get;

use super::child::{ConsoleCommand, EventKind};
use super::control::ControlPort;
use super::data::DataDir;
use super::plan::{Ports, Role, archive_url, store_url};
use super::{ChildState, Demo};
use crate::certs::Certs;

/// How much of a log is searched for its last lines, in bytes.
const TAIL_BYTES_MAX: u64 = 8 * 1024;
/// Maximum number of lines that are shown of a dead child's log.
const TAIL_LINES_MAX: usize = 8;

/// A node reserves 300 open files for itself, so a lower limit leaves few or none for clients.
const OPEN_FILES_MIN: u64 = 512;

/// Timeout for the response of a node.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints what is being started.
pub(crate) fn print_starting(children: &[ChildState], data: &DataDir) {
    let names: Vec<&str> = children
        .iter()
        .map(|child| child.spec.name.as_str())
        .collect();
    outln!(
        "Starting {} (logs in {}).",
        names.join(", "),
        display_path(&data.path().join("logs"))
    );

    // The servers raise their soft limit to the hard one, and warn only in their logs.
    if let Some(warning) = open_files_warning(getrlimit(Resource::Nofile).maximum) {
        errln!("warning: {warning}");
    }
}

/// A warning if the limit on open files is too low. `None` stands for no limit.
fn open_files_warning(limit: Option<u64>) -> Option<String> {
    let limit = limit.filter(|limit| *limit < OPEN_FILES_MIN)?;
    Some(format!(
        "with a limit of {limit} open files, the nodes accept too few clients; raise `ulimit -Hn` to at least {OPEN_FILES_MIN}"
    ))
}

/// Prints an event of a child. During startup, the start of a process is not reported, and its
/// readiness is printed as an entry of a list.
pub(crate) fn print_event(
    name: &str,
    pid: Option<u32>,
    event: &EventKind,
    is_startup_complete: bool,
) {
    let pid_suffix = pid.map_or_else(String::new, |pid| format!(" (process {pid})"));
    match event {
        EventKind::Started { pid } if is_startup_complete => {
            outln!("{name} started as process {pid}.")
        }
        EventKind::Started { .. } => {}
        EventKind::Ready { elapsed } if is_startup_complete => {
            outln!(
                "{name}{pid_suffix} is ready after {}.",
                format_seconds(*elapsed)
            )
        }
        EventKind::Ready { elapsed } => {
            outln!("  {name:<10} ready after {}", format_seconds(*elapsed))
        }
        EventKind::Died { restart_delay, .. } if restart_delay.is_zero() => {
            outln!("{name}{pid_suffix} was stopped; restarting it.");
        }
        EventKind::Died {
            exit,
            restart_delay,
        } => {
            outln!(
                "{name}{pid_suffix} died: {}; restarting it in {}.",
                exit.status,
                format_seconds(*restart_delay)
            );
        }
        EventKind::StartFailed {
            error,
            restart_delay,
        } => {
            outln!(
                "{name} could not be started: {error:#}; trying again in {}.",
                format_seconds(*restart_delay)
            );
        }
        EventKind::Console(ConsoleCommand::Kill) => {
            outln!(
                "{name}{pid_suffix} was killed from the console, and stays down until it is started there."
            )
        }
        EventKind::Console(ConsoleCommand::Start) => outln!("{name} was started from the console."),
        EventKind::Console(ConsoleCommand::Pause) => {
            outln!("{name}{pid_suffix} was paused from the console.")
        }
        EventKind::Console(ConsoleCommand::Continue) => outln!("{name}{pid_suffix} continues."),
        EventKind::Killed => outln!("{name}{pid_suffix} did not stop when asked, and was killed."),
    }
}

/// Prints which children are not ready yet, and the likely reason.
pub(crate) fn print_still_waiting(names: &[&str], data: &DataDir) {
    outln!("  still waiting for {}", names.join(", "));
    if !data.is_ephemeral() {
        outln!(
            "  If authentication is enabled in {}, the balancer and the web apps need a user: --user root:PASSWORD",
            display_path(data.path())
        );
    }
}

/// Prints the addresses and a few commands to try.
pub(crate) async fn print_ready(demo: &Demo, elapsed: Duration) {
    outln!("\nReady after {}.\n", format_seconds(elapsed));
    // An application in examples/ that starts the demo passes its instructions in
    // `QUORATE_DEMO_NOTE`.
    if let Some(note) = &demo.note {
        outln!("{note}\n");
    }
    print_addresses(demo);

    let leader = find_leader(&demo.ports, demo.certs.as_ref()).await;
    print_processes(demo, leader);
    print_directories(demo);
    print_example_commands(demo, leader);
    outln!("\nCtrl-C stops everything.");
}

fn print_addresses(demo: &Demo) {
    let ports = &demo.ports;
    let certs = demo.certs.as_ref();

    let console = format!("{}/console/", store_url(ports.kv, certs));
    // The fragment gives the console the port and token with which it injects faults.
    let fragment = demo
        .control
        .as_ref()
        .map_or_else(String::new, ControlPort::url_fragment);
    outln!("  see the cluster   {console}{fragment}");
    if let Some(login) = &demo.login_hints {
        outln!("                    ({})", login.console);
    }
    // Only the applications in examples/ set a note. They choose the demo's flags themselves and
    // print their own address, so advice about flags and the web address are omitted.
    let is_run_by_example = demo.note.is_some();
    if demo.control.is_none() && !is_run_by_example {
        outln!(
            "                    (the guided tour, with load and faults, needs a demo without --tls and --user)"
        );
    }

    let purpose = if ports.web.is_empty() {
        "services"
    } else {
        "sample web app"
    };
    if !is_run_by_example {
        outln!("  {purpose:<17} {}", store_url(ports.http, certs));
    }
    outln!("  balancer's stats  http://127.0.0.1:{}", ports.stats);
    outln!(
        "  key-value API     127.0.0.1:{} (etcd v3 over gRPC; /v1/kv/KEY over HTTP)",
        ports.kv
    );
}

/// Prints the nodes and the user's commands. `leader` is the index of a node.
fn print_processes(demo: &Demo, leader: Option<usize>) {
    let certs = demo.certs.as_ref();
    for (index, node) in demo.ports.nodes.iter().enumerate() {
        let pid = node_pid(demo, index).map_or_else(String::new, |pid| format!("process {pid}"));
        let role = if leader == Some(index) {
            ", leader"
        } else {
            ""
        };
        outln!(
            "  n{:<16} {} ({pid}{role})",
            index + 1,
            store_url(node.client, certs)
        );
    }

    for child in &demo.children {
        // `Extra` is a user's command from `--run`.
        if child.spec.role == Role::Extra
            && let Some(pid) = child.pid
        {
            outln!("  {:<17} process {pid}", child.spec.name);
        }
    }
}

fn print_directories(demo: &Demo) {
    let data = &demo.data;
    let retention = if data.is_ephemeral() {
        "removed at the end"
    } else {
        "kept for the next start"
    };

    outln!(
        "  data              {} ({retention})",
        display_path(data.path())
    );
    if let Some(url) = archive_url(data.path()) {
        outln!("  archive           {url} (the last hour, for `revert --from`)");
    }
    if let Some(certs) = &demo.certs {
        outln!(
            "  certificates      {}: browsers show a warning, because they do not know the CA",
            display_path(certs.dir())
        );
    }
}

fn print_example_commands(demo: &Demo, leader: Option<usize>) {
    let ports = &demo.ports;
    let program = program_name_for_shell();
    let endpoint_flag = match ports.kv {
        // The client connects to this port by default.
        2379 => String::new(),
        port => format!(" --endpoints 127.0.0.1:{port}"),
    };

    outln!("\nTry this in another terminal:\n");
    if let Some(certs) = &demo.certs {
        outln!("  {}", certs.export_command());
    }
    if let Some(login) = &demo.login_hints {
        outln!("  {}", login.shell);
    }

    outln!("  {program} put{endpoint_flag} greeting hello");
    outln!("  {program} get{endpoint_flag} greeting");
    if let Some(pid) = leader.and_then(|index| node_pid(demo, index)) {
        outln!(
            "  kill -9 {pid}    # {}",
            describe_leader_kill(ports.nodes.len())
        );
    }
}

/// The process ID of the node with this index, if it is running.
fn node_pid(demo: &Demo, index: usize) -> Option<u32> {
    demo.children
        .iter()
        .filter(|child| child.spec.role == Role::Node)
        .nth(index)?
        .pid
}

/// What happens when the leader of a cluster with this many nodes is killed.
fn describe_leader_kill(nodes: usize) -> &'static str {
    match nodes {
        1 => "the only node: the demo restarts it, with all data",
        // One of two is not a majority, so there is no leader until the other one is back.
        2 => {
            "the leader: both nodes are needed, so nothing is served until the demo has restarted it"
        }
        _ => "the leader: another node takes over, nothing is lost, and the demo restarts this one",
    }
}

/// Index of the leader, if it can be found. Uses the nodes' metrics, which do not require
/// authentication.
async fn find_leader(ports: &Ports, certs: Option<&Certs>) -> Option<usize> {
    let tls = certs.and_then(|certs| certs.administrator_tls().load().ok());
    for (index, node) in ports.nodes.iter().enumerate() {
        let metrics = format!("{}/metrics", store_url(node.client, certs));
        if let Ok((_, page)) = get(&metrics, tls.clone(), METRICS_TIMEOUT).await
            && page.lines().any(|line| line == "etcd_server_is_leader 1")
        {
            return Some(index);
        }
    }
    None
}

/// Prints the last lines of a log to standard error, starting at an offset.
pub(crate) fn print_log_tail(path: &Path, offset: u64) {
    for line in read_last_lines(path, offset).unwrap_or_default() {
        errln!("    {line}");
    }
}

fn read_last_lines(path: &Path, offset: u64) -> std::io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(
        offset.max(length.saturating_sub(TAIL_BYTES_MAX)),
    ))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let first_line = lines.len().saturating_sub(TAIL_LINES_MAX);
    Ok(lines[first_line..]
        .iter()
        .map(|line| (*line).to_owned())
        .collect())
}

/// A path as it would be typed in the current directory.
pub(crate) fn display_path(path: &Path) -> String {
    let current_dir = std::env::current_dir().unwrap_or_default();
    match path.strip_prefix(&current_dir) {
        Ok(relative) if !relative.as_os_str().is_empty() => format!("./{}", relative.display()),
        _ => path.display().to_string(),
    }
}

/// The command that starts this program again.
fn program_name_for_shell() -> String {
    let arg0 = std::env::args_os()
        .next()
        .map(PathBuf::from)
        .unwrap_or_default();
    // A name without a directory was found through PATH.
    if arg0.components().count() <= 1 {
        return "quorate".to_owned();
    }
    std::env::current_exe().map_or_else(|_| "quorate".to_owned(), |binary| display_path(&binary))
}

fn format_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_node_takes_over_only_where_the_rest_is_a_majority() {
        for nodes in 1..=6_usize {
            let rest_is_majority = nodes - 1 > nodes / 2;
            assert_eq!(
                describe_leader_kill(nodes).contains("takes over"),
                rest_is_majority,
                "{nodes}"
            );
        }
    }

    #[test]
    fn only_the_end_of_a_long_log_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        let text: String = (0..10_000).map(|line| format!("line {line}\n")).collect();
        std::fs::write(&path, text).unwrap();

        let lines = read_last_lines(&path, 0).unwrap();
        assert_eq!(lines.len(), TAIL_LINES_MAX);
        assert_eq!(lines.last().map(String::as_str), Some("line 9999"));

        let length = std::fs::metadata(&path).unwrap().len();
        assert_eq!(
            read_last_lines(&path, length - 10).unwrap(),
            ["line 9999"],
            "nothing before the offset"
        );
    }

    #[test]
    fn only_a_low_limit_on_open_files_causes_a_warning() {
        let warning = open_files_warning(Some(256)).unwrap();
        assert!(warning.contains("256 open files"), "{warning}");
        assert_eq!(open_files_warning(Some(OPEN_FILES_MIN)), None);
        assert_eq!(open_files_warning(None), None);
    }
}
