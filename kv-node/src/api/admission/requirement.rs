//! Which requests a node can answer before it has caught up.

use http::HeaderMap;
use kv_proto::{Method, internals::retry::method_of_path};

use crate::{api::request::session::is_for_diagnosis, node::Node};

/// What a request needs from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requirement {
    /// A running node: the request is about this node, so no other could answer it.
    RunningNode,
    /// The list of members. Without a leader, the stored one is better than none: it is needed to
    /// repair the cluster.
    MemberList,
    /// The stored users, for a login that only shows the state of the cluster.
    StoredUsers,
    /// The current state of the cluster.
    CurrentData,
}

impl Requirement {
    pub(super) fn for_request(path: &str, headers: &HeaderMap) -> Requirement {
        // A client can mark its login as being for diagnosis: without a leader, it then accepts a
        // token that only shows the state of the cluster.
        if is_for_diagnosis(headers) && method_of_path(path) == Some(Method::Authenticate) {
            return Requirement::StoredUsers;
        }
        Requirement::for_path(path)
    }

    fn for_path(path: &str) -> Requirement {
        match method_of_path(path) {
            Some(
                Method::Status
                | Method::Defragment
                | Method::Hash
                | Method::HashKV
                | Method::Snapshot
                | Method::MoveLeader,
            ) => Requirement::RunningNode,
            Some(Method::MemberList) => Requirement::MemberList,
            Some(_) => Requirement::CurrentData,
            None if path == "/v1/kv" || path.starts_with("/v1/kv/") => Requirement::CurrentData,
            None if matches!(
                path,
                "/v1/undo"
                    | "/v1/revert"
                    | "/v1/import"
                    | "/v1/history"
                    | "/v1/revision"
                    | "/v1/quotas"
                    | "/v1/leases/prune"
                    | "/v1/cluster/changes"
            ) =>
            {
                Requirement::CurrentData
            }
            // All other paths, such as probes, metrics and the console, must also work while the
            // node catches up.
            None => Requirement::RunningNode,
        }
    }

    /// Whether a node that has not caught up can answer anyway.
    pub(super) fn is_met_by(self, node: &Node) -> bool {
        match self {
            Requirement::RunningNode | Requirement::StoredUsers => true,
            // A node with a leader will soon have the current list. The stored one is incomplete
            // until it has this node's client URLs, so it is not served before.
            Requirement::MemberList => {
                node.no_leader_reason().is_some() && node.has_published_client_urls()
            }
            Requirement::CurrentData => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_about_this_node_need_no_data() {
        for (path, expected) in [
            ("/etcdserverpb.KV/Put", Requirement::CurrentData),
            ("/etcdserverpb.Maintenance/Alarm", Requirement::CurrentData),
            ("/v3lockpb.Lock/Lock", Requirement::CurrentData),
            ("/v3beta/kv/lease/revoke", Requirement::CurrentData),
            ("/v1/kv/a", Requirement::CurrentData),
            ("/v1/undo", Requirement::CurrentData),
            ("/v1/quotas", Requirement::CurrentData),
            ("/v1/leases/prune", Requirement::CurrentData),
            ("/etcdserverpb.Cluster/MemberList", Requirement::MemberList),
            ("/v3/cluster/member/list", Requirement::MemberList),
            (
                "/etcdserverpb.Maintenance/Snapshot",
                Requirement::RunningNode,
            ),
            ("/v3/maintenance/status", Requirement::RunningNode),
            ("/grpc.health.v1.Health/Check", Requirement::RunningNode),
            ("/v1/cluster", Requirement::RunningNode),
            ("/metrics", Requirement::RunningNode),
        ] {
            assert_eq!(Requirement::for_path(path), expected, "{path}");
        }
    }
}
