//! Which requests a node answers before it serves clients: while it starts or catches up, while its
//! history is outvoted, and while it is empty although its archive has data.
//!
//! A request must wait unless it is listed here, with the reason why it does no harm.

use http::HeaderMap;
use kv_proto::{Method, internals::retry::method_of_path};

use crate::{
    api::{
        request::{guard::HEALTH_PREFIX, session::is_for_diagnosis},
        web::browsers::is_probe_path,
    },
    node::{Node, archiver::empty_cluster},
};

/// What a request needs from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requirement {
    /// A running node: the request is about this node, so no other could answer it.
    RunningNode,
    /// The data that this node has stored, however old.
    StoredData,
    /// The list of members. Without a leader, the stored one is better than none: it is needed to
    /// repair the cluster.
    MemberList,
    /// The stored users, for a login that only shows the state of the cluster.
    StoredUsers,
    /// The current state of the cluster.
    CurrentData,
}

impl Requirement {
    pub(super) fn for_request(verb: &http::Method, path: &str, headers: &HeaderMap) -> Requirement {
        match method_of_path(path) {
            // A client can mark its login as being for diagnosis: without a leader, it then accepts
            // a token that only shows the state of the cluster.
            Some(Method::Authenticate) if is_for_diagnosis(headers) => Requirement::StoredUsers,
            Some(method) => Requirement::for_etcd_method(method),
            None if is_exempt_route(verb, path) => Requirement::RunningNode,
            None => Requirement::CurrentData,
        }
    }

    fn for_etcd_method(method: Method) -> Requirement {
        match method {
            // They describe this node's copy, so that operators can compare it with the others.
            Method::Status | Method::Hash | Method::HashKV => Requirement::RunningNode,
            // They change no data, and may be what lets the node catch up.
            Method::Defragment | Method::MoveLeader => Requirement::RunningNode,
            // A member without a quorum may have the last copy.
            Method::Snapshot => Requirement::StoredData,
            Method::MemberList => Requirement::MemberList,
            _ => Requirement::CurrentData,
        }
    }

    /// Whether no other member could answer instead of this one.
    pub(super) fn is_about_this_node(self) -> bool {
        matches!(self, Requirement::RunningNode | Requirement::StoredData)
    }

    /// Whether a node that has not caught up can answer anyway.
    pub(super) fn is_met_by(self, node: &Node) -> bool {
        match self {
            Requirement::RunningNode | Requirement::StoredUsers => true,
            // An empty backup would look like a good one, and could replace it.
            Requirement::StoredData => !empty_cluster::is_new_and_empty(node),
            // A node with a leader will soon have the current list. The stored one is incomplete
            // until it has this node's client URLs, so it is not served before.
            Requirement::MemberList => {
                node.no_leader_reason().is_some() && node.has_published_client_urls()
            }
            Requirement::CurrentData => false,
        }
    }
}

/// Whether a request that is not one of etcd's is answered by a node that serves no clients.
fn is_exempt_route(verb: &http::Method, path: &str) -> bool {
    // Supervisors and monitoring must learn that the node does not serve.
    if is_probe_path(path) || path.starts_with(HEALTH_PREFIX) {
        return true;
    }

    let segments: Vec<&str> = path.split('/').skip(1).collect();
    match (verb.is_safe(), segments.as_slice()) {
        // Static files, which are the same on every node.
        (true, [""] | ["openapi.json"] | ["console", ..]) => true,
        // Reports, from which operators learn why the node does not serve.
        (true, ["v1", "cluster"]) => true,
        (true, ["v1", "cluster", report]) => matches!(
            *report,
            "events" | "evidence" | "load" | "revisions" | "usage" | "autopilot" | "standby"
        ),
        // Like `MoveLeader`, they only choose the leader.
        (false, ["v1", "cluster", "leader", _] | ["v1", "cluster", "priority", _, _]) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_requests_need_no_current_data() {
        use Requirement::{CurrentData, MemberList, RunningNode, StoredData};

        for (request, expected) in [
            ("POST /etcdserverpb.KV/Put", CurrentData),
            ("POST /etcdserverpb.Maintenance/Alarm", CurrentData),
            ("POST /v3beta/kv/lease/revoke", CurrentData),
            ("GET /v1/kv/a", CurrentData),
            ("GET /v1/cluster/changes", CurrentData),
            ("POST /v1/cluster/trace", CurrentData),
            ("POST /v1/cluster/standby", CurrentData),
            ("GET /v1/cluster/future-route", CurrentData),
            ("POST /v1/cluster", CurrentData),
            ("POST /etcdserverpb.Maintenance/FutureMethod", CurrentData),
            ("POST /etcdserverpb.Cluster/MemberList", MemberList),
            ("POST /v3/cluster/member/list", MemberList),
            ("POST /etcdserverpb.Maintenance/Snapshot", StoredData),
            ("POST /v3/maintenance/status", RunningNode),
            ("POST /grpc.health.v1.Health/Check", RunningNode),
            ("GET /v1/cluster", RunningNode),
            ("GET /v1/cluster/standby", RunningNode),
            ("GET /console/app.js", RunningNode),
            ("OPTIONS /", RunningNode),
            ("GET /metrics", RunningNode),
        ] {
            let (verb, path) = request.split_once(' ').unwrap();
            let requirement =
                Requirement::for_request(&verb.parse().unwrap(), path, &HeaderMap::new());
            assert_eq!(requirement, expected, "{request}");
        }
    }
}
