//! The fields in the reports about a cluster, over HTTP and from the commands. Many appear only
//! when something is wrong.

use quorate_harness::surface::{Entries, assert_snapshot};
use serde_json::json;

use super::fields;
use super::servers::{ARCHIVE_FLAG, Node};

/// The route of a report, and the command that prints it. In the snapshot, the route appears
/// without its query, and the command only up to its first quoted argument.
struct Report {
    route: &'static str,
    command: &'static str,
}

const STATUS: Report = Report {
    route: "/v1/cluster",
    command: "status",
};
const AUTOPILOT: Report = Report {
    route: "/v1/cluster/autopilot",
    command: "cluster autopilot",
};
const HISTORY: Report = Report {
    route: "/v1/history?prefix=&values&limit=5",
    command: "history '' --prefix --diff --limit 5",
};

/// The load on the cluster while a report is polled.
#[derive(Clone, Copy, PartialEq)]
enum Load {
    Idle,
    /// A key is written before each poll.
    Writes,
}

/// Polls the route and the command of a report until each has the `required` fields, and returns
/// all their fields.
async fn collect_report_fields(
    node: &Node,
    report: Report,
    required: &[&str],
    load: Load,
) -> Entries {
    let Report { route, command } = report;
    let maybe_write = async || {
        if load == Load::Writes {
            node.put("busy/key", "value").await;
        }
    };

    let path = route.split('?').next().unwrap();
    let mut entries = fields::wait_for_fields(&format!("GET {path}"), required, async || {
        maybe_write().await;
        node.server.get_json(route).await
    })
    .await;

    let command_name = command.split(" '").next().unwrap();
    let command_entries = fields::wait_for_fields(command_name, required, async || {
        maybe_write().await;
        Ok(node.command(&format!("{command} -w json")).json().await)
    })
    .await;
    entries.extend(command_entries);
    entries
}

/// A cluster whose learner has been killed.
async fn start_with_dead_learner(flags: &str) -> Node {
    let node = Node::start(flags).await;
    drop(node.start_learner().await);
    node
}

async fn unhealthy_cluster_fields() -> Entries {
    // The learner stays a member for the whole test, and the command `false` makes backups fail.
    let flags = "--reap-after 1h --backup-dir {dir} --backup-interval 4s --backup-command false";
    let node = start_with_dead_learner(flags).await;
    // A node measures its load only while a client is subscribed to the cluster events.
    let _event_stream = node
        .server
        .http
        .get(node.server.url("/v1/cluster/events"))
        .send()
        .await
        .unwrap();

    let failure_fields = [
        ".members[].node.backup_failure",
        ".problems[].unreachable",
        ".timeline[].member",
    ];
    let mut entries = collect_report_fields(&node, STATUS, &failure_fields, Load::Idle).await;
    entries.extend(
        collect_report_fields(
            &node,
            STATUS,
            &[".busiest[].prefix", ".members[].load.writes_per_s"],
            Load::Writes,
        )
        .await,
    );

    node.raise_alarm().await;
    entries.extend(collect_report_fields(&node, STATUS, &[".alarms[].kind"], Load::Idle).await);

    // Once the node has scanned the keys, the problem that reports the alarm names a key prefix.
    // Only the route, not the command, has a separate field for such detailed problems, and the
    // backup schedule. A backup is saved even though its command fails.
    let detailed_fields = [
        ".detailed_problems[].unreachable",
        ".scheduled_backups.latest.unix_ms",
    ];
    let fetch_status = async || node.server.get_json(STATUS.route).await;
    let source = format!("GET {}", STATUS.route);
    entries.extend(fields::wait_for_fields(&source, &detailed_fields, fetch_status).await);

    entries.extend(
        collect_report_fields(&node, AUTOPILOT, &[".members[].next.in_ms"], Load::Idle).await,
    );
    entries
}

async fn autopilot_fields(flags: &str, required: &str) -> Entries {
    collect_report_fields(
        &start_with_dead_learner(flags).await,
        AUTOPILOT,
        &[required],
        Load::Idle,
    )
    .await
}

async fn archive_and_standby_fields() -> Entries {
    let primary = Node::start(ARCHIVE_FLAG).await;
    let mut entries = collect_report_fields(
        &primary,
        STATUS,
        &[".archive.timelines[].ranges[].first"],
        Load::Idle,
    )
    .await;
    entries.extend(
        collect_report_fields(
            &primary.start_standby().await,
            STATUS,
            &[".standby.state"],
            Load::Idle,
        )
        .await,
    );
    entries
}

/// The fields about a balancer whose only web app has been killed.
async fn balancer_fields() -> Entries {
    let node = Node::start("").await;
    let (web, _balancer) = node.start_web_and_balancer().await;
    drop(web);

    let required = [
        ".balancers[].site.instances[].name",
        ".balancer_problems[].code",
    ];
    collect_report_fields(&node, STATUS, &required, Load::Idle).await
}

/// Writes six revisions, one more than the limit in [`HISTORY`], and returns the fields of their
/// history. The revisions cover each kind of author: a proxied client, an expired lease and a user.
async fn history_fields() -> Entries {
    let node = Node::start("--bcrypt-cost 4").await;
    for _ in 0..3 {
        // The key is the byte 0xff, which is not UTF-8.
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
        node.command(command).assert_success().await;
    }

    collect_report_fields(&node, HISTORY, &[".revisions[].author.lease"], Load::Idle).await
}

#[tokio::test]
async fn report_fields_match_the_snapshot() {
    // The scenarios run concurrently, because they mostly wait until their learner counts as dead.
    // With `--reap-after 0`, the learner is never removed.
    let (mut entries, learner_kept, learner_removed, replication, history, balancer) = tokio::join!(
        Box::pin(unhealthy_cluster_fields()),
        Box::pin(autopilot_fields("--reap-after 0", ".members[].next.why")),
        Box::pin(autopilot_fields("--reap-after 5s", ".decisions[].action")),
        Box::pin(archive_and_standby_fields()),
        Box::pin(history_fields()),
        Box::pin(balancer_fields()),
    );
    entries.extend(
        [
            learner_kept,
            learner_removed,
            replication,
            history,
            balancer,
        ]
        .into_iter()
        .flatten(),
    );
    assert_snapshot("report-fields", &entries);
}
