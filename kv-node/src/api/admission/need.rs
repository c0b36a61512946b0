//! Which requests a node can answer before it has caught up.

use http::HeaderMap;
use kv_proto::{Method, internals::retry::method_at};

use crate::{api::request::session::is_for_diagnosis, node::Node};

/// What a request needs from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// A running node: the request is about this node, so no other could answer it.
    Node,
    /// The list of members. Without a leader, the stored one is better than none: it is needed to
    /// repair the cluster.
    Members,
    /// The stored users, for a login that only shows the state of the cluster.
    Users,
    /// The current state of the cluster.
    Data,
}

impl Need {
    pub(super) fn for_request(path: &str, headers: &HeaderMap) -> Need {
        if is_for_diagnosis(headers) && method_at(path) == Some(Method::Authenticate) {
            return Need::Users;
        }
        Need::for_path(path)
    }

    fn for_path(path: &str) -> Need {
        match method_at(path) {
            Some(
                Method::Status
                | Method::Defragment
                | Method::Hash
                | Method::HashKV
                | Method::Snapshot
                | Method::MoveLeader,
            ) => Need::Node,
            Some(Method::MemberList) => Need::Members,
            Some(_) => Need::Data,
            None if path == "/v1/kv" || path.starts_with("/v1/kv/") => Need::Data,
            None if matches!(
                path,
                "/v1/undo"
                    | "/v1/revert"
                    | "/v1/import"
                    | "/v1/history"
                    | "/v1/revision"
                    | "/v1/cluster/changes"
            ) =>
            {
                Need::Data
            }
            None => Need::Node,
        }
    }

    pub(super) fn is_met_by(self, node: &Node) -> bool {
        match self {
            Need::Node | Need::Users => true,
            Need::Members => node.leader_fault().is_some() && node.is_listed(),
            Need::Data => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_about_this_node_need_no_data() {
        for (path, expected) in [
            ("/etcdserverpb.KV/Put", Need::Data),
            ("/etcdserverpb.Maintenance/Alarm", Need::Data),
            ("/v3lockpb.Lock/Lock", Need::Data),
            ("/v3beta/kv/lease/revoke", Need::Data),
            ("/v1/kv/a", Need::Data),
            ("/v1/undo", Need::Data),
            ("/etcdserverpb.Cluster/MemberList", Need::Members),
            ("/v3/cluster/member/list", Need::Members),
            ("/etcdserverpb.Maintenance/Snapshot", Need::Node),
            ("/v3/maintenance/status", Need::Node),
            ("/grpc.health.v1.Health/Check", Need::Node),
            ("/v1/cluster", Need::Node),
            ("/metrics", Need::Node),
        ] {
            assert_eq!(Need::for_path(path), expected, "{path}");
        }
    }
}
