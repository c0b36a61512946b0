//! The metrics whose labels name a member. They disappear when the member is removed.

use std::fmt::Write;

use metrics_exporter_prometheus::PrometheusBuilder;

use super::alarms::AlarmGauges;
use crate::{
    node::Node,
    telemetry::{
        catalog, findings,
        peers::{self, Heartbeats, PeerStatistics, ROUND_TRIP_BUCKETS},
    },
};

/// A recorder never forgets a series, so each call uses a new one.
pub(super) fn render(node: &Node, alarms: &AlarmGauges) -> String {
    let local_id = node.identity().member_id;
    let leader_id = node.status().leader.filter(|id| *id == local_id);
    let member_ids: Vec<u64> = node.members().iter().map(|member| member.id).collect();
    let peers: Vec<(u64, PeerStatistics)> = member_ids
        .iter()
        .filter(|id| **id != local_id)
        .filter_map(|&id| Some((id, peers::statistics(id)?)))
        .collect();

    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        catalog::describe();
        alarms.update(&node.alarms(), &member_ids);
        findings::record_findings();
        for (id, statistics) in &peers {
            record_peer(*id, statistics, leader_id);
        }
    });
    recorder.handle().render() + &render_round_trips(&peers)
}

/// `leader_id` is the ID of this node if it leads.
fn record_peer(id: u64, statistics: &PeerStatistics, leader_id: Option<u64>) {
    let label = || format!("{id:x}");
    catalog::NETWORK_PEER_RECEIVED_BYTES
        .with_labels([label()])
        .absolute(statistics.received_bytes);
    catalog::NETWORK_PEER_SENT_BYTES
        .with_labels([label()])
        .absolute(statistics.sent_bytes);

    let Some(heartbeats) = &statistics.heartbeats else {
        return;
    };
    catalog::NETWORK_PEER_SENT_FAILURES
        .with_labels([label()])
        .absolute(heartbeats.unanswered);
    if let Some(leader_id) = leader_id {
        catalog::NETWORK_ACTIVE_PEERS
            .with_labels([format!("{leader_id:x}"), label()])
            .set(u8::from(heartbeats.is_last_answered));
    }
}

/// A recorder cannot be given the buckets of a histogram, so this writes the text itself.
fn render_round_trips(peers: &[(u64, PeerStatistics)]) -> String {
    let name = catalog::NETWORK_PEER_ROUND_TRIP_TIME.name();
    let mut series = String::new();
    for (id, statistics) in peers {
        if let Some(heartbeats) = &statistics.heartbeats {
            write_histogram(&mut series, name, *id, heartbeats);
        }
    }

    let info = catalog::METRICS.iter().find(|info| info.name == name);
    match info.filter(|_| !series.is_empty()) {
        Some(info) => format!(
            "# HELP {name} {}\n# TYPE {name} histogram\n{series}\n",
            info.help
        ),
        None => series,
    }
}

fn write_histogram(page: &mut String, name: &str, id: u64, heartbeats: &Heartbeats) {
    let label = format!("To=\"{id:x}\"");
    for (bound, count) in ROUND_TRIP_BUCKETS.iter().zip(heartbeats.answered_within) {
        let _ = writeln!(page, "{name}_bucket{{{label},le=\"{bound}\"}} {count}");
    }

    let (count, sum) = (heartbeats.answered, heartbeats.round_trip_sum.as_secs_f64());
    let _ = writeln!(page, "{name}_bucket{{{label},le=\"+Inf\"}} {count}");
    let _ = writeln!(page, "{name}_sum{{{label}}} {sum}");
    let _ = writeln!(page, "{name}_count{{{label}}} {count}");
}
