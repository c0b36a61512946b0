//! Requests to other services than KV: locks and elections, members, users and roles.

use kv_proto::Method;
use proptest::{prelude::*, sample::select};
use serde_json::{Value, json};

use super::{
    requests::{
        Asked, Step, data, delete_range, key, object, one_of, put, range, range_end, txn, value,
        yes,
    },
    side::{LEADER, MEMBER},
};

/// The passwords of the users.
pub(super) const PASSWORDS: [&str; 2] = ["one", "two"];
/// The users who send requests. `w` has no password and never does.
pub(super) const USERS: [Option<&str>; 7] = [
    None,
    Some("root"),
    Some("root"),
    Some("root"),
    Some("u"),
    Some("u"),
    Some("v"),
];

fn asked(method: Method, request: BoxedStrategy<Value>) -> BoxedStrategy<Asked> {
    request.prop_map(move |request| (method, request)).boxed()
}

/// Every lease has its own lock and election, so that no request has to wait.
pub(super) fn lock_or_election() -> BoxedStrategy<Asked> {
    let of_lease = |lease: i64| {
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
    let leader = one_of(&[LEADER]);
    prop_oneof![
        3 => (1..4i64).prop_flat_map(of_lease),
        1 => asked(Method::Proclaim, object(vec![("leader", 0.9, leader.clone()), ("value", 0.9, value())])),
        1 => asked(Method::Resign, object(vec![("leader", 0.9, leader)])),
    ]
    .boxed()
}

/// Adds and removes members that never start. They are learners, because a voter that does not
/// start would cost etcd its quorum. Learners are not updated, because etcd would turn them into
/// voters.
pub(super) fn members() -> BoxedStrategy<Asked> {
    let urls = |urls: &'static [&'static [&'static str]]| {
        select(urls).prop_map(|urls| json!(urls)).boxed()
    };
    let id = one_of(&[MEMBER, MEMBER, "7"]);
    let some = urls(&[
        &["http://127.0.0.1:1"],
        &["http://127.0.0.1:1"],
        &["http://127.0.0.1:1", "http://127.0.0.1:2"],
        &["nonsense"],
        &[],
    ]);
    prop_oneof![
        4 => asked(Method::MemberAdd, object(vec![("peerURLs", 0.95, some.clone()), ("isLearner", 1.0, yes())])),
        3 => asked(Method::MemberRemove, object(vec![("ID", 1.0, id.clone())])),
        2 => asked(Method::MemberPromote, object(vec![("ID", 1.0, id)])),
        1 => asked(Method::MemberUpdate, object(vec![("ID", 1.0, one_of(&["7"])), ("peerURLs", 0.9, some)])),
        2 => asked(Method::MemberList, object(vec![("linearizable", 0.5, yes())])),
        2 => data(),
    ]
    .boxed()
}

/// The steps before a sequence with users. They create `root`, who may do everything, and a user
/// with a role.
pub(super) fn users_before() -> Vec<Step> {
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

/// Changes users, roles and permissions, and accesses data. `root` always has a password, so that
/// authentication can be disabled again.
pub(super) fn users() -> BoxedStrategy<Asked> {
    let user = || one_of(&["root", "u", "u", "v", ""]);
    let role = || one_of(&["root", "r", "r", "s", ""]);
    let password = || one_of(&PASSWORDS);
    let pair =
        |user_field: &'static str| object(vec![(user_field, 1.0, user()), ("role", 1.0, role())]);
    let named = |field: &'static str, name: BoxedStrategy<Value>| object(vec![(field, 1.0, name)]);
    let with_password = || object(vec![("name", 1.0, user()), ("password", 1.0, password())]);
    let nothing = || Just(json!({})).boxed();
    let range_of_role = || {
        (key(), range_end()).prop_filter("no range", |(key, end)| {
            end == "\0" || text(end) > text(key)
        })
    };
    let permission = (
        range_of_role(),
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
    let revoked =
        (role(), range_of_role(), any::<bool>()).prop_map(|(role, (key, end), is_range)| {
            let mut request = json!({"role": role, "key": key});
            if is_range {
                request["range_end"] = end;
            }
            request
        });
    // Earlier releases give the status only to root, as they do the list.
    let status = if quorate_oracle::is_at_least(7) {
        Method::AuthStatus
    } else {
        Method::UserList
    };
    let accounts = prop_oneof![
        1 => asked(Method::AuthEnable, nothing()),
        1 => asked(Method::AuthDisable, nothing()),
        1 => asked(status, nothing()),
        4 => asked(Method::Authenticate, with_password()),
        2 => asked(Method::UserAdd, with_password()),
        1 => Just((Method::UserAdd, json!({"name": "w", "options": {"no_password": true}}))),
        // Always with a name: etcd allows anonymous callers to get the user with the empty name.
        1 => asked(Method::UserGet, named("name", one_of(&["root", "u", "u", "v"]))),
        1 => asked(Method::UserList, nothing()),
        1 => asked(Method::UserDelete, named("name", user())),
        1 => asked(Method::UserChangePassword, with_password()),
        2 => asked(Method::UserGrantRole, pair("user")),
        1 => asked(Method::UserRevokeRole, pair("name")),
    ];
    let roles = prop_oneof![
        2 => asked(Method::RoleAdd, named("name", role())),
        1 => asked(Method::RoleGet, named("role", role())),
        1 => asked(Method::RoleList, nothing()),
        1 => asked(Method::RoleDelete, named("role", role())),
        4 => asked(Method::RoleGrantPermission, object(vec![("name", 1.0, role()), ("perm", 1.0, permission.boxed())])),
        2 => asked(Method::RoleRevokePermission, revoked.boxed()),
    ];
    let data = prop_oneof![
        3 => asked(Method::Range, range()),
        3 => asked(Method::Put, put()),
        1 => asked(Method::DeleteRange, delete_range()),
        3 => asked(Method::Txn, txn_of_users()),
    ];
    let data = data.prop_map(|(method, mut request)| {
        fill(&mut request);
        (method, request)
    });
    prop_oneof![3 => accounts, 2 => roles, 4 => data].boxed()
}

/// A transaction whose operations are all checked by etcd. It does not check nested transactions
/// and `prev_kv`, and accepts every transaction without operations.
fn txn_of_users() -> BoxedStrategy<Value> {
    let op = |op: &mut Value| {
        if let Some(Value::Object(put)) = op.get_mut("request_put") {
            put.remove("prev_kv");
        }
    };
    let txn = txn(0).prop_map(move |mut txn| {
        for branch in ["success", "failure"] {
            txn.get_mut(branch)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten()
                .for_each(op);
        }
        txn
    });
    let has_ops = |txn: &Value| {
        ["compare", "success", "failure"]
            .iter()
            .any(|part| txn[part].as_array().is_some_and(|part| !part.is_empty()))
    };
    txn.prop_filter("no operations", has_ops).boxed()
}

/// Replaces ranges that cannot contain a key by single keys, because etcd allows some of them
/// without permission.
fn fill(request: &mut Value) {
    match request {
        Value::Array(items) => items.iter_mut().for_each(fill),
        Value::Object(fields) => {
            let is_empty = |end: &Value| {
                let key = fields.get("key").map_or("", text);
                end != "\0" && text(end) <= key
            };
            if fields.get("range_end").is_some_and(is_empty) {
                fields.remove("range_end");
            }
            fields.values_mut().for_each(fill);
        }
        _ => {}
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
