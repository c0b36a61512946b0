//! The output of the demo: progress, addresses, commands to try, and events of its children.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_process::{errln, outln};

use crate::http_get::get;

use super::child::{EventKind, Order};
use super::control::Control;
use super::data::DataDir;
use super::plan::{Ports, Role, archive_url, store_url};
use super::{ChildState, Demo};
use crate::certs::Certs;

/// How much of a log is searched for its last lines, in bytes.
const TAIL_BYTES_MAX: u64 = 8 * 1024;
/// Maximum number of lines that are shown of a dead child's log.
const TAIL_LINES_MAX: usize = 8;

/// Timeout for the response of a node.
const ASK_WITHIN: Duration = Duration::from_secs(2);

/// Prints what is being started.
pub(crate) fn starting(children: &[ChildState], data: &DataDir) {
    let names: Vec<&str> = children
        .iter()
        .map(|child| child.spec.name.as_str())
        .collect();
    outln!(
        "Starting {} (logs in {}).",
        names.join(", "),
        short(&data.path().join("logs"))
    );
}

/// Prints an event of a child. Once the demo is ready, only the progress of children that start
/// later is printed.
pub(crate) fn event(name: &str, pid: Option<u32>, what: &EventKind, announced: bool) {
    let process = pid.map_or_else(String::new, |pid| format!(" (process {pid})"));
    match what {
        EventKind::Started { pid } if announced => outln!("{name} started as process {pid}."),
        EventKind::Started { .. } => {}
        EventKind::Ready { after } if announced => {
            outln!("{name}{process} is ready after {}.", seconds(*after))
        }
        EventKind::Ready { after } => outln!("  {name:<10} ready after {}", seconds(*after)),
        EventKind::Died { again_in, .. } if again_in.is_zero() => {
            outln!("{name}{process} was stopped; restarting it.");
        }
        EventKind::Died { death, again_in } => {
            outln!(
                "{name}{process} died: {}; restarting it in {}.",
                death.status,
                seconds(*again_in)
            );
        }
        EventKind::NotStarted { error, again_in } => {
            outln!(
                "{name} could not be started: {error:#}; trying again in {}.",
                seconds(*again_in)
            );
        }
        EventKind::Ordered(Order::Kill) => {
            outln!(
                "{name}{process} was killed from the console, and stays down until it is started there."
            )
        }
        EventKind::Ordered(Order::Start) => outln!("{name} was started from the console."),
        EventKind::Ordered(Order::Pause) => outln!("{name}{process} was paused from the console."),
        EventKind::Ordered(Order::Continue) => outln!("{name}{process} continues."),
        EventKind::Killed => outln!("{name}{process} did not stop when asked, and was killed."),
    }
}

/// Prints which children are not ready yet, and the likely reason.
pub(crate) fn late(names: &[&str], data: &DataDir) {
    outln!("  still waiting for {}", names.join(", "));
    if !data.is_ephemeral() {
        outln!(
            "  If authentication is enabled in {}, the balancer and the web apps need a user: --user root:PASSWORD",
            short(data.path())
        );
    }
}

/// Prints the addresses and a few commands to try.
pub(crate) async fn ready(demo: &Demo, after: Duration) {
    let Demo { ports, data, .. } = demo;
    let certs = demo.certs.as_ref();
    let nodes = demo
        .children
        .iter()
        .filter(|child| child.spec.role == Role::Node);
    let pids: Vec<Option<u32>> = nodes.map(|child| child.pid).collect();
    let program = program();
    let kept = if data.is_ephemeral() {
        "removed at the end"
    } else {
        "kept for the next start"
    };
    outln!("\nReady after {}.\n", seconds(after));
    if let Some(note) = &demo.note {
        outln!("{note}\n");
    }
    let console = format!("{}/console/", store_url(ports.kv, certs));
    let lesson = demo
        .control
        .as_ref()
        .map_or_else(String::new, Control::fragment);
    outln!("  see the cluster   {console}{lesson}");
    if let Some(login) = &demo.login_hints {
        outln!("                    ({})", login.console);
    }
    // With a note, the demo runs an example, which has chosen its flags and has printed its own
    // address.
    if demo.control.is_none() && demo.note.is_none() {
        outln!(
            "                    (the guided tour, with load and faults, needs a demo without --tls and --user)"
        );
    }
    let purpose = if ports.web.is_empty() {
        "services"
    } else {
        "sample web app"
    };
    if demo.note.is_none() {
        outln!("  {purpose:<17} {}", store_url(ports.http, certs));
    }
    outln!("  balancer's stats  http://127.0.0.1:{}", ports.stats);
    outln!(
        "  key-value API     127.0.0.1:{} (etcd v3 over gRPC; /v1/kv/KEY over HTTP)",
        ports.kv
    );
    let leader = leader(ports, certs).await;
    for (index, node) in ports.nodes.iter().enumerate() {
        let pid = pids
            .get(index)
            .copied()
            .flatten()
            .map_or_else(String::new, |pid| format!("process {pid}"));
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
    for child in demo
        .children
        .iter()
        .filter(|child| child.spec.role == Role::Extra)
    {
        if let Some(pid) = child.pid {
            outln!("  {:<17} process {pid}", child.spec.name);
        }
    }
    outln!("  data              {} ({kept})", short(data.path()));
    if let Some(url) = archive_url(data.path()) {
        outln!("  archive           {url} (the last hour, for `revert --from`)");
    }
    let endpoint = match ports.kv {
        2379 => String::new(),
        port => format!(" --endpoints 127.0.0.1:{port}"),
    };
    if let Some(certs) = certs {
        outln!(
            "  certificates      {}: browsers show a warning, because they do not know the CA",
            short(certs.dir())
        );
    }
    outln!("\nTry this in another terminal:\n");
    if let Some(certs) = certs {
        outln!("  {}", certs.environment());
    }
    if let Some(login) = &demo.login_hints {
        outln!("  {}", login.shell);
    }
    outln!("  {program} put{endpoint} greeting hello");
    outln!("  {program} get{endpoint} greeting");
    if let Some(pid) = leader.and_then(|index| pids.get(index).copied().flatten()) {
        outln!("  kill -9 {pid}    # {}", after_a_kill(ports.nodes.len()));
    }
    outln!("\nCtrl-C stops everything.");
}

/// What happens when the leader of a cluster with this many nodes is killed.
fn after_a_kill(nodes: usize) -> &'static str {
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
async fn leader(ports: &Ports, certs: Option<&Certs>) -> Option<usize> {
    let tls = certs.and_then(|certs| certs.administrator().load().ok());
    for (index, node) in ports.nodes.iter().enumerate() {
        let metrics = format!("{}/metrics", store_url(node.client, certs));
        if let Ok((_, page)) = get(&metrics, tls.clone(), ASK_WITHIN).await
            && page.lines().any(|line| line == "etcd_server_is_leader 1")
        {
            return Some(index);
        }
    }
    None
}

/// Prints the last lines of a log to standard error, starting at an offset.
pub(crate) fn log_tail(path: &Path, from: u64) {
    for line in last_lines(path, from).unwrap_or_default() {
        errln!("    {line}");
    }
}

fn last_lines(path: &Path, from: u64) -> std::io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(
        from.max(length.saturating_sub(TAIL_BYTES_MAX)),
    ))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(TAIL_LINES_MAX);
    Ok(lines[from..]
        .iter()
        .map(|line| (*line).to_owned())
        .collect())
}

/// A path as it would be typed in the current directory.
pub(crate) fn short(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    match path.strip_prefix(&here) {
        Ok(below) if !below.as_os_str().is_empty() => format!("./{}", below.display()),
        _ => path.display().to_string(),
    }
}

/// The command that starts this program again.
fn program() -> String {
    let called = std::env::args_os()
        .next()
        .map(PathBuf::from)
        .unwrap_or_default();
    if called.components().count() <= 1 {
        return "quorate".to_owned();
    }
    std::env::current_exe().map_or_else(|_| "quorate".to_owned(), |binary| short(&binary))
}

fn seconds(time: Duration) -> String {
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
                after_a_kill(nodes).contains("takes over"),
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
        let lines = last_lines(&path, 0).unwrap();
        assert_eq!(lines.len(), TAIL_LINES_MAX);
        assert_eq!(lines.last().map(String::as_str), Some("line 9999"));
        let length = std::fs::metadata(&path).unwrap().len();
        assert_eq!(
            last_lines(&path, length - 10).unwrap(),
            ["line 9999"],
            "nothing before the offset"
        );
    }
}
