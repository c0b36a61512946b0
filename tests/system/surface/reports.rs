//! The fields in the reports about a cluster, over HTTP and from the commands. Many appear only
//! when something is wrong.

use quorate_surface::{Entries, Kind, check};
use serde_json::json;

use super::fields;
use super::servers::{Node, WITH_ARCHIVE};

/// The route of a report, and the command that prints it. Entries omit the query, and arguments
/// from the first quoted one on.
type Report = (&'static str, &'static str);

const STATUS: Report = ("/v1/cluster", "status");
const AUTOPILOT: Report = ("/v1/cluster/autopilot", "cluster autopilot");
const HISTORY: Report = (
    "/v1/history?prefix=&values&limit=5",
    "history '' --prefix --diff --limit 5",
);

/// The fields of a report, once it has the awaited ones. Keeps writing meanwhile if `is_busy`.
async fn observe(
    node: &Node,
    (route, command): Report,
    awaited: &[&str],
    is_busy: bool,
) -> Entries {
    let write = async || {
        if is_busy {
            node.put("busy/key", "value").await;
        }
    };
    let ask = async || {
        write().await;
        node.server.json(route).await
    };
    let run = async || {
        write().await;
        Ok(node.client(&format!("{command} -w json")).json().await)
    };
    let path = route.split('?').next().unwrap();
    let name = command.split(" '").next().unwrap();
    let mut entries = fields::once_there(&format!("GET {path}"), awaited, ask).await;
    entries.extend(fields::once_there(name, awaited, run).await);
    entries
}

/// A cluster whose learner has been killed.
async fn with_dead_learner(flags: &str) -> Node {
    let node = Node::start(flags).await;
    drop(node.learner().await);
    node
}

async fn with_everything_wrong() -> Entries {
    let flags = "--reap-after 1h --backup-dir {dir} --backup-interval 4s --backup-command false";
    let node = with_dead_learner(flags).await;
    // A node measures only while somebody watches.
    let _watching = node
        .server
        .http
        .get(node.server.url("/v1/cluster/events"))
        .send()
        .await
        .unwrap();
    let lasting = [
        ".members[].node.backup_failure",
        ".problems[].unreachable",
        ".timeline[].member",
    ];
    let mut entries = observe(&node, STATUS, &lasting, false).await;
    entries.extend(
        observe(
            &node,
            STATUS,
            &[".busiest[].prefix", ".members[].load.writes_per_s"],
            true,
        )
        .await,
    );
    node.raise_alarm().await;
    entries.extend(observe(&node, STATUS, &[".alarms[].kind"], false).await);
    entries.extend(observe(&node, AUTOPILOT, &[".members[].next.in_ms"], false).await);
    entries
}

async fn of_autopilot(flags: &str, awaited: &str) -> Entries {
    observe(
        &with_dead_learner(flags).await,
        AUTOPILOT,
        &[awaited],
        false,
    )
    .await
}

async fn of_archive_and_standby() -> Entries {
    let primary = Node::start(WITH_ARCHIVE).await;
    let mut entries = observe(
        &primary,
        STATUS,
        &[".archive.timelines[].ranges[].first"],
        false,
    )
    .await;
    entries.extend(observe(&primary.standby().await, STATUS, &[".standby.state"], false).await);
    entries
}

/// A history of six revisions, one more than a page, with every kind of author.
async fn of_history() -> Entries {
    let node = Node::start("--bcrypt-cost 4").await;
    for _ in 0..3 {
        let put = json!({"key": "/w==", "value": fields::long_value()});
        let post = node
            .server
            .http
            .post(node.server.url("/v3/kv/put"))
            .json(&put);
        let response = post.header("x-forwarded-for", "192.0.2.1").send().await;
        response.unwrap().error_for_status().unwrap();
    }
    for command in [
        "put expiring 1 --ttl 5s",
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "auth enable",
        "put a 1 --user root:secret",
        "auth disable --user root:secret",
    ] {
        node.client(command).succeed().await;
    }
    observe(&node, HISTORY, &[".revisions[].author.lease"], false).await
}

#[tokio::test]
async fn fields_of_reports_remain() {
    // Together, because they mostly wait until the learner counts as dead.
    let (mut entries, kept, removed, copies, history) = tokio::join!(
        Box::pin(with_everything_wrong()),
        Box::pin(of_autopilot("--reap-after 0", ".members[].next.why")),
        Box::pin(of_autopilot("--reap-after 5s", ".decisions[].action")),
        Box::pin(of_archive_and_standby()),
        Box::pin(of_history()),
    );
    entries.extend([kept, removed, copies, history].into_iter().flatten());
    check(Kind::ReportFields, &entries).unwrap();
}
