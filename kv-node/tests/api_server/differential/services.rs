//! Requests to other services than KV: locks and elections, members, users and roles.
//!
//! The same random requests go to etcd and to a node. `object` generates JSON from triples: the
//! name of a field, the probability that it is present, and its values. `ADDED_MEMBER` and
//! `ELECTED_LEADER` are placeholders for the ID and the key that each server has returned earlier.

use kv_proto::Method;
use proptest::{prelude::*, sample::select};
use serde_json::{Value, json};

use super::{
    requests::{
        MethodCall, Step, data_request, delete_range, just_true, key, object, one_of, put, range,
        range_end, txn, value,
    },
    side::{ADDED_MEMBER, ELECTED_LEADER, UNKNOWN_MEMBER_ID},
};

/// The passwords of the users.
pub(super) const PASSWORDS: [&str; 2] = ["one", "two"];
/// The users who send requests; `None` sends no token. Repeated entries are chosen more often. The
/// user `w` is missing because it has no password.
pub(super) const USERS: [Option<&str>; 7] = [
    None,
    Some("root"),
    Some("root"),
    Some("root"),
    Some("u"),
    Some("u"),
    Some("v"),
];

fn method_call(method: Method, request: BoxedStrategy<Value>) -> BoxedStrategy<MethodCall> {
    request.prop_map(move |request| (method, request)).boxed()
}

/// Every lease has its own lock and election, so that no request has to wait.
pub(super) fn lock_or_election() -> BoxedStrategy<MethodCall> {
    let request_for_lease = |lease: i64| {
        let lock = format!("lock{lease}");
        let election = format!("election{lease}");
        let key = format!("{lock}/{lease}");
        prop_oneof![
            Just((Method::Lock, json!({"name": lock, "lease": lease}))),
            Just((Method::Unlock, json!({"key": key}))),
            value().prop_map({
                let election = election.clone();
                move |value| {
                    (
                        Method::Campaign,
                        json!({"name": election, "lease": lease, "value": value}),
                    )
                }
            }),
            Just((Method::Leader, json!({"name": election}))),
        ]
    };

    let leader = one_of(&[ELECTED_LEADER]);
    prop_oneof![
        3 => (1..4i64).prop_flat_map(request_for_lease),
        1 => method_call(Method::Proclaim, object(vec![("leader", 0.9, leader.clone()), ("value", 0.9, value())])),
        1 => method_call(Method::Resign, object(vec![("leader", 0.9, leader)])),
    ]
    .boxed()
}

/// Adds and removes members that never start. They are learners, because a voter that does not
/// start would cost etcd its quorum. Learners are not updated, because etcd would turn them into
/// voters.
pub(super) fn member_request() -> BoxedStrategy<MethodCall> {
    let id = one_of(&[ADDED_MEMBER, ADDED_MEMBER, UNKNOWN_MEMBER_ID]);
    let url_lists: &'static [&'static [&'static str]] = &[
        &["http://127.0.0.1:1"],
        &["http://127.0.0.1:1"],
        &["http://127.0.0.1:1", "http://127.0.0.1:2"],
        &["nonsense"],
        &[],
    ];
    let peer_urls = select(url_lists).prop_map(|urls| json!(urls)).boxed();

    prop_oneof![
        4 => method_call(Method::MemberAdd, object(vec![("peerURLs", 0.95, peer_urls.clone()), ("isLearner", 1.0, just_true())])),
        3 => method_call(Method::MemberRemove, object(vec![("ID", 1.0, id.clone())])),
        2 => method_call(Method::MemberPromote, object(vec![("ID", 1.0, id)])),
        1 => method_call(Method::MemberUpdate, object(vec![("ID", 1.0, one_of(&[UNKNOWN_MEMBER_ID])), ("peerURLs", 0.9, peer_urls)])),
        2 => method_call(Method::MemberList, object(vec![("linearizable", 0.5, just_true())])),
        // A request to the KV, Lease, Lock or Election service.
        2 => data_request(),
    ]
    .boxed()
}

/// The steps before a sequence with users. They create `root`, who may do everything, and a user
/// with a role.
pub(super) fn auth_setup_steps() -> Vec<Step> {
    let add = |name: &str| {
        (
            Method::UserAdd,
            json!({"name": name, "password": PASSWORDS[0]}),
        )
    };
    let grant =
        |user: &str, role: &str| (Method::UserGrantRole, json!({"user": user, "role": role}));
    let authenticate = |name: &str| {
        (
            Method::Authenticate,
            json!({"name": name, "password": PASSWORDS[0]}),
        )
    };
    let permission = json!({"permType": "READWRITE", "key": "a", "range_end": "b"});

    [
        add("root"),
        grant("root", "root"),
        add("u"),
        (Method::RoleAdd, json!({"name": "r"})),
        (
            Method::RoleGrantPermission,
            json!({"name": "r", "perm": permission}),
        ),
        grant("u", "r"),
        (Method::AuthEnable, json!({})),
        authenticate("root"),
        authenticate("u"),
    ]
    .map(|(method, request)| Step::json(method, request))
    .into()
}

/// Changes users, roles and permissions, and accesses data. `root` always has one of `PASSWORDS`,
/// so that the test can log in and disable authentication after the sequence.
pub(super) fn auth_request() -> BoxedStrategy<MethodCall> {
    let user = || one_of(&["root", "u", "u", "v", ""]);
    let role = || one_of(&["root", "r", "r", "s", ""]);
    let password = || one_of(&PASSWORDS);
    let user_and_role =
        |user_field: &'static str| object(vec![(user_field, 1.0, user()), ("role", 1.0, role())]);
    let single_field =
        |field: &'static str, name: BoxedStrategy<Value>| object(vec![(field, 1.0, name)]);
    let name_and_password = || object(vec![("name", 1.0, user()), ("password", 1.0, password())]);
    let empty_request = || Just(json!({})).boxed();
    let nonempty_range = || {
        (key(), range_end()).prop_filter("no range", |(key, end)| {
            end == "\0" || str_or_empty(end) > str_or_empty(key)
        })
    };

    let permission = (
        nonempty_range(),
        any::<bool>(),
        one_of(&["READ", "WRITE", "READWRITE"]),
    )
        .prop_map(|((key, end), is_range, kind)| {
            let mut permission = json!({"permType": kind, "key": key});
            if is_range {
                permission["range_end"] = end;
            }
            permission
        });
    let revoke_request =
        (role(), nonempty_range(), any::<bool>()).prop_map(|(role, (key, end), is_range)| {
            let mut request = json!({"role": role, "key": key});
            if is_range {
                request["range_end"] = end;
            }
            request
        });

    // Before 3.7, etcd gives the auth status only to root, whereas Quorate gives it to everybody.
    // The list of users is requested instead, which both restrict to root.
    let is_etcd_3_7_or_later = quorate_oracle::is_at_least(7);
    let status_method = if is_etcd_3_7_or_later {
        Method::AuthStatus
    } else {
        Method::UserList
    };
    let user_calls = prop_oneof![
        1 => method_call(Method::AuthEnable, empty_request()),
        1 => method_call(Method::AuthDisable, empty_request()),
        1 => method_call(status_method, empty_request()),
        4 => method_call(Method::Authenticate, name_and_password()),
        2 => method_call(Method::UserAdd, name_and_password()),
        1 => Just((Method::UserAdd, json!({"name": "w", "options": {"no_password": true}}))),
        // Always with a name: etcd allows anonymous callers to get the user with the empty name.
        1 => method_call(Method::UserGet, single_field("name", one_of(&["root", "u", "u", "v"]))),
        1 => method_call(Method::UserList, empty_request()),
        1 => method_call(Method::UserDelete, single_field("name", user())),
        1 => method_call(Method::UserChangePassword, name_and_password()),
        2 => method_call(Method::UserGrantRole, user_and_role("user")),
        1 => method_call(Method::UserRevokeRole, user_and_role("name")),
    ];

    let role_calls = prop_oneof![
        2 => method_call(Method::RoleAdd, single_field("name", role())),
        1 => method_call(Method::RoleGet, single_field("role", role())),
        1 => method_call(Method::RoleList, empty_request()),
        1 => method_call(Method::RoleDelete, single_field("role", role())),
        4 => method_call(Method::RoleGrantPermission, object(vec![("name", 1.0, role()), ("perm", 1.0, permission.boxed())])),
        2 => method_call(Method::RoleRevokePermission, revoke_request.boxed()),
    ];

    let data_calls = prop_oneof![
        3 => method_call(Method::Range, range()),
        3 => method_call(Method::Put, put()),
        1 => method_call(Method::DeleteRange, delete_range()),
        3 => method_call(Method::Txn, permission_checked_txn()),
    ];
    let data_calls = data_calls.prop_map(|(method, mut request)| {
        remove_empty_ranges(&mut request);
        (method, request)
    });

    prop_oneof![3 => user_calls, 2 => role_calls, 4 => data_calls].boxed()
}

/// A transaction for which etcd checks all permissions. Unlike Quorate, etcd skips the check for
/// nested transactions, for `prev_kv` in puts, and for transactions without operations.
fn permission_checked_txn() -> BoxedStrategy<Value> {
    let nesting_depth = 0;
    let txn = txn(nesting_depth).prop_map(|mut txn| {
        for branch in ["success", "failure"] {
            let Some(Value::Array(ops)) = txn.get_mut(branch) else {
                continue;
            };
            for op in ops {
                if let Some(Value::Object(put)) = op.get_mut("request_put") {
                    put.remove("prev_kv");
                }
            }
        }
        txn
    });

    txn.prop_filter("no operations", has_operations).boxed()
}

fn has_operations(txn: &Value) -> bool {
    ["compare", "success", "failure"]
        .iter()
        .any(|part| txn[part].as_array().is_some_and(|part| !part.is_empty()))
}

/// Replaces ranges that cannot contain a key by single keys, because etcd allows some of them
/// without permission.
fn remove_empty_ranges(request: &mut Value) {
    match request {
        Value::Array(items) => items.iter_mut().for_each(remove_empty_ranges),
        Value::Object(fields) => {
            let key = fields.get("key").map_or("", str_or_empty);
            let is_empty = fields
                .get("range_end")
                .is_some_and(|end| end != "\0" && str_or_empty(end) <= key);
            if is_empty {
                fields.remove("range_end");
            }
            fields.values_mut().for_each(remove_empty_ranges);
        }
        _ => {}
    }
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
