//! Users, roles and permissions: how they change, and what they allow.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use kv_core::{
    AccessRequest, Auth, AuthCommand, AuthError, Caller, Command, Compare, CompareResult,
    CompareTarget, DeleteRange, Error, KeyRange, LeaseKeys, Op, Outcome, PasswordHash, Permission,
    PermissionKind, PermissionRange, Put, Range, Secret, State, Txn,
};
use proptest::prelude::*;

use crate::memory_store::MemoryStore;

/// A state machine and its store.
struct Fixture {
    state: State,
    store: MemoryStore,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            state: State::new(),
            store: MemoryStore::default(),
        }
    }

    fn apply(&mut self, caller: Caller, command: Command) -> Result<(), Error> {
        let command_with_caller = command.by(caller);
        let Outcome { result, .. } = self.store.apply(&mut self.state, &command_with_caller);
        result.map(|_| ())
    }

    /// Applies a change as a node, which has all permissions.
    fn apply_auth(&mut self, command: AuthCommand) -> Result<(), Error> {
        self.apply(Caller::Node, Command::Auth(command))
    }

    /// The caller for a user that has just logged in.
    fn log_in(&self, name: &str) -> Caller {
        let revision = self.state.auth().revision();
        self.state
            .auth()
            .caller(name, revision)
            .expect("the user exists")
    }

    /// A state with the user `root`, the user `alice` with the role `r`, and authentication
    /// enabled.
    fn with_auth_enabled(granted: &[Permission]) -> Fixture {
        let mut fixture = Fixture::new();
        let mut commands = vec![
            user_add("root"),
            grant_role("root", "root"),
            user_add("alice"),
        ];
        commands.extend([role_add("r"), grant_role("alice", "r")]);
        commands.extend(granted.iter().map(|permission| AuthCommand::RoleGrant {
            role: "r".into(),
            permission: Some(permission.clone()),
        }));
        commands.push(enable_auth());

        for command in commands {
            fixture.apply_auth(command).expect("accepted");
        }
        fixture
    }
}

fn user_add(name: &str) -> AuthCommand {
    AuthCommand::UserAdd {
        name: name.into(),
        password: Some(PasswordHash("hash".into())),
        no_password: false,
    }
}

fn user_delete(name: &str) -> AuthCommand {
    AuthCommand::UserDelete { name: name.into() }
}

fn change_password(name: &str) -> AuthCommand {
    AuthCommand::UserChangePassword {
        name: name.into(),
        password: Some(PasswordHash("other".into())),
    }
}

/// Replaces the user's password hash with "new", if it is still `old`.
fn rehash(name: &str, old: &str) -> AuthCommand {
    AuthCommand::UserRehash {
        name: name.into(),
        old: PasswordHash(old.into()),
        new: PasswordHash("new".into()),
    }
}

fn grant_role(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrantRole {
        user: user.into(),
        role: role.into(),
    }
}

fn revoke_role(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserRevokeRole {
        user: user.into(),
        role: role.into(),
    }
}

fn role_add(name: &str) -> AuthCommand {
    AuthCommand::RoleAdd { name: name.into() }
}

fn role_delete(name: &str) -> AuthCommand {
    AuthCommand::RoleDelete { name: name.into() }
}

fn enable_auth() -> AuthCommand {
    AuthCommand::Enable {
        secret: Secret([1; 32]),
    }
}

fn permission(kind: PermissionKind, key: &'static [u8], range_end: &'static [u8]) -> Permission {
    Permission {
        kind,
        range: range(key, range_end),
    }
}

fn range(key: &'static [u8], range_end: &'static [u8]) -> PermissionRange {
    PermissionRange {
        key: key.into(),
        range_end: range_end.into(),
    }
}

fn grant_permission(role: &str, permission: Option<Permission>) -> AuthCommand {
    AuthCommand::RoleGrant {
        role: role.into(),
        permission,
    }
}

fn revoke_permission(role: &str, range: PermissionRange) -> AuthCommand {
    AuthCommand::RoleRevoke {
        role: role.into(),
        range,
    }
}

/// A sequence of changes, each with the expected error, or "ok" and the auth revision after it. The
/// responses were recorded from etcd 3.5.1, except that the two grants of invalid ranges are
/// rejected as in etcd 3.5.3 and later.
#[test]
fn changes_have_the_same_results_as_in_etcd() {
    use PermissionKind::{Read, Write};
    let script: Vec<(AuthCommand, &str)> = vec![
        (user_add(""), "etcdserver: user name is empty"),
        (user_add("u"), "ok 2"),
        (user_add("u"), "etcdserver: user name already exists"),
        (user_delete("nobody"), "etcdserver: user name not found"),
        (enable_auth(), "etcdserver: root user does not exist"),
        (user_add("root"), "ok 3"),
        (
            enable_auth(),
            "etcdserver: root user does not have root role",
        ),
        (grant_role("root", "root"), "ok 4"),
        (grant_role("root", "root"), "ok 4"),
        (
            grant_role("nobody", "root"),
            "etcdserver: user name not found",
        ),
        (grant_role("u", "none"), "etcdserver: role name not found"),
        (
            grant_role("nobody", "none"),
            "etcdserver: user name not found",
        ),
        (
            revoke_role("u", "none"),
            "etcdserver: role is not granted to the user",
        ),
        (
            revoke_role("nobody", "none"),
            "etcdserver: user name not found",
        ),
        (change_password("nobody"), "etcdserver: user name not found"),
        (change_password("u"), "ok 5"),
        (role_add(""), "etcdserver: role name is empty"),
        (role_add("r"), "ok 6"),
        (role_add("r"), "etcdserver: role name already exists"),
        (role_delete("none"), "etcdserver: role name not found"),
        (
            grant_permission("none", None),
            "etcdserver: permission not given",
        ),
        (
            grant_permission("none", Some(permission(Read, b"a", b""))),
            "etcdserver: role name not found",
        ),
        (
            grant_permission("r", Some(permission(Read, b"b", b"a"))),
            "etcdserver: invalid auth management",
        ),
        (
            grant_permission("r", Some(permission(Read, b"", b"\0"))),
            "etcdserver: invalid auth management",
        ),
        (
            grant_permission("r", Some(permission(Read, b"a", b"b"))),
            "ok 7",
        ),
        (
            grant_permission("r", Some(permission(Write, b"a", b"b"))),
            "ok 8",
        ),
        (
            revoke_permission("none", range(b"a", b"")),
            "etcdserver: role name not found",
        ),
        (
            revoke_permission("r", range(b"a", b"")),
            "etcdserver: permission is not granted to the role",
        ),
        (revoke_permission("r", range(b"a", b"b")), "ok 9"),
        (AuthCommand::Disable, "ok 9"),
        (enable_auth(), "ok 9"),
        (enable_auth(), "ok 9"),
        (user_delete("root"), "etcdserver: invalid auth management"),
        (role_add("root"), "ok 10"),
        (role_delete("root"), "etcdserver: invalid auth management"),
        (
            revoke_role("root", "root"),
            "etcdserver: invalid auth management",
        ),
        (grant_role("u", "r"), "ok 11"),
        (role_delete("r"), "ok 12"),
        (
            revoke_role("u", "r"),
            "etcdserver: role is not granted to the user",
        ),
        (AuthCommand::Disable, "ok 13"),
        (user_delete("root"), "ok 14"),
        (enable_auth(), "etcdserver: root user does not exist"),
    ];

    let mut fixture = Fixture::new();
    let mut actual = String::new();
    let mut expected = String::new();
    for (command, response) in script {
        writeln!(expected, "{command:?}: {response}").unwrap();
        let response = match fixture.apply_auth(command.clone()) {
            Ok(()) => format!("ok {}", fixture.state.auth().revision()),
            Err(error) => error.to_string(),
        };
        writeln!(actual, "{command:?}: {response}").unwrap();
    }

    assert_eq!(actual, expected);
}

#[test]
fn only_administrators_change_users_and_roles() {
    let mut fixture = Fixture::with_auth_enabled(&[]);
    let root = fixture.log_in("root");
    let alice = fixture.log_in("alice");
    let add_user = || Command::Auth(user_add("bob"));
    let rejected = |error: AuthError| Err(Error::Auth(error));

    assert_eq!(
        fixture.apply(Caller::Anonymous, add_user()),
        rejected(AuthError::UserEmpty)
    );
    assert_eq!(
        fixture.apply(alice.clone(), add_user()),
        rejected(AuthError::PermissionDenied)
    );
    assert_eq!(
        fixture.apply(alice, Command::Auth(AuthCommand::Disable)),
        rejected(AuthError::PermissionDenied)
    );
    assert_eq!(fixture.apply(root.clone(), add_user()), Ok(()));

    let unknown_user = Caller::User {
        name: "nobody".into(),
        revision: u64::MAX,
    };
    assert_eq!(
        fixture.apply(unknown_user, Command::Auth(AuthCommand::Disable)),
        rejected(AuthError::PermissionDenied)
    );

    // Once authentication is disabled, anyone passes the permission check. Adding bob then fails
    // only because root has already added him.
    assert_eq!(
        fixture.apply(root, Command::Auth(AuthCommand::Disable)),
        Ok(())
    );
    assert_eq!(
        fixture.apply(Caller::Anonymous, add_user()),
        rejected(AuthError::UserExists)
    );
}

#[test]
fn changed_credentials_invalidate_earlier_logins() {
    let everything = permission(PermissionKind::ReadWrite, b"\0", b"\0");
    let put = || {
        Command::Put(Put {
            key: "k".into(),
            ..Put::default()
        })
    };

    for invalidating_change in [change_password("alice"), user_delete("alice")] {
        let mut fixture = Fixture::with_auth_enabled(std::slice::from_ref(&everything));
        let alice = fixture.log_in("alice");
        let Caller::User { name, revision } = alice.clone() else {
            panic!("a user")
        };
        assert_eq!(fixture.apply(alice.clone(), put()), Ok(()));

        // Other changes do not invalidate her login.
        fixture.apply_auth(user_add("bob")).unwrap();
        fixture.apply_auth(grant_role("alice", "root")).unwrap();
        assert_eq!(fixture.apply(alice.clone(), put()), Ok(()));

        fixture.apply_auth(invalidating_change).unwrap();
        assert!(fixture.apply(alice.clone(), put()).is_err());
        assert_eq!(
            fixture.state.auth().caller(&name, revision),
            Err(AuthError::InvalidToken)
        );

        // A new user with the same name does not make the old login valid again.
        let _ = fixture.apply_auth(user_add("alice"));
        let result = fixture.apply(alice, put());
        assert_eq!(result, Err(Error::Auth(AuthError::OldRevision)));
    }

    // Disabling authentication invalidates all logins, even if it is enabled again.
    let mut fixture = Fixture::with_auth_enabled(&[everything]);
    let alice = fixture.log_in("alice");
    fixture.apply_auth(AuthCommand::Disable).unwrap();
    fixture.apply_auth(enable_auth()).unwrap();
    assert_eq!(
        fixture.apply(alice, put()),
        Err(Error::Auth(AuthError::OldRevision))
    );
}

#[test]
fn a_hash_is_replaced_only_if_the_password_is_the_same() {
    let mut fixture = Fixture::with_auth_enabled(&[]);
    let stored_hash = |fixture: &Fixture| {
        fixture
            .state
            .auth()
            .user("alice")
            .unwrap()
            .password
            .clone()
            .unwrap()
            .0
    };
    let Caller::User { revision, .. } = fixture.log_in("alice") else {
        panic!("a user")
    };

    // Alice's hash is "hash", so a rehash of another hash has no effect, like one for an unknown
    // user.
    fixture.apply_auth(rehash("alice", "old")).unwrap();
    fixture.apply_auth(rehash("nobody", "hash")).unwrap();
    assert_eq!(stored_hash(&fixture), "hash");

    fixture.apply_auth(rehash("alice", "hash")).unwrap();
    assert_eq!(stored_hash(&fixture), "new");
    assert!(
        fixture.state.auth().caller("alice", revision).is_ok(),
        "her token is still valid"
    );

    // A rehash that arrives after a password change must not restore the previous password.
    fixture.apply_auth(change_password("alice")).unwrap();
    fixture.apply_auth(rehash("alice", "new")).unwrap();
    assert_eq!(stored_hash(&fixture), "other");
}

/// The keys of each lease.
struct Leases(BTreeMap<i64, Vec<Vec<u8>>>);

impl LeaseKeys for Leases {
    fn keys_of(&self, lease: i64) -> impl Iterator<Item = &[u8]> {
        self.0.get(&lease).into_iter().flatten().map(Vec::as_slice)
    }
}

fn sample_leases() -> Leases {
    Leases(BTreeMap::from([
        (1, vec![b"a".into()]),
        (2, vec![b"a".into(), b"b\0".into()]),
    ]))
}

fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(prop::sample::select(vec![0, b'a', b'b', b'c']), 1..3)
        .prop_map(Bytes::from)
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![2 => Just(Bytes::new()), 1 => Just(Bytes::from_static(b"\0")), 3 => key()]
}

fn put() -> impl Strategy<Value = Put> {
    (
        key(),
        any::<bool>(),
        prop_oneof![3 => Just(0_i64), 1 => 1..4_i64],
    )
        .prop_map(|(key, prev_kv, lease)| Put {
            key,
            prev_kv,
            lease,
            ..Put::default()
        })
}

fn op() -> impl Strategy<Value = Op> {
    let leaf = prop_oneof![
        put().prop_map(Op::Put),
        (key(), range_end()).prop_map(|(key, range_end)| Op::Range(Range {
            key,
            range_end,
            ..Range::default()
        })),
        (key(), range_end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| Op::DeleteRange(
            DeleteRange {
                key,
                range_end,
                prev_kv
            }
        )),
    ];

    let (depth, total_ops, ops_per_txn) = (3, 12, 3);
    leaf.prop_recursive(depth, total_ops, ops_per_txn, |inner| {
        let ops = || prop::collection::vec(inner.clone(), 0..3);
        (
            prop::collection::vec((key(), range_end()), 0..2),
            ops(),
            ops(),
        )
            .prop_map(|(compared, success, failure)| {
                let compare = compared.into_iter().map(|(key, range_end)| Compare {
                    key,
                    range_end,
                    result: CompareResult::Equal,
                    target: CompareTarget::Version(0),
                });
                Op::Txn(Txn {
                    compare: compare.collect(),
                    success,
                    failure,
                })
            })
    })
}

fn permissions() -> impl Strategy<Value = Vec<Permission>> {
    let kind = prop::sample::select(vec![
        PermissionKind::Read,
        PermissionKind::Write,
        PermissionKind::ReadWrite,
    ]);
    let permission = (kind, key(), range_end()).prop_map(|(kind, key, range_end)| Permission {
        kind,
        range: PermissionRange { key, range_end },
    });
    prop::collection::vec(permission, 0..6)
}

/// A read or a write of a key range, which needs a permission.
struct KeyAccess {
    is_write: bool,
    key: Bytes,
    range_end: Bytes,
}

impl KeyAccess {
    fn read(key: &[u8], range_end: &[u8]) -> KeyAccess {
        KeyAccess {
            is_write: false,
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(range_end),
        }
    }

    fn write(key: &[u8], range_end: &[u8]) -> KeyAccess {
        KeyAccess {
            is_write: true,
            ..KeyAccess::read(key, range_end)
        }
    }

    fn key_range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }
}

/// Appends all accesses of an operation, at any depth.
fn collect_accesses(op: &Op, leases: &Leases, accesses: &mut Vec<KeyAccess>) {
    match op {
        Op::Range(range) => accesses.push(KeyAccess::read(&range.key, &range.range_end)),
        Op::Put(put) => {
            accesses.push(KeyAccess::write(&put.key, b""));
            if put.prev_kv {
                accesses.push(KeyAccess::read(&put.key, b""));
            }
            // As in etcd, using a lease requires write access to all keys that are attached to it.
            for key in leases.keys_of(put.lease) {
                accesses.push(KeyAccess::write(key, b""));
            }
        }
        Op::DeleteRange(delete) => {
            accesses.push(KeyAccess::write(&delete.key, &delete.range_end));
            if delete.prev_kv {
                accesses.push(KeyAccess::read(&delete.key, &delete.range_end));
            }
        }
        Op::Txn(txn) => {
            for compare in &txn.compare {
                accesses.push(KeyAccess::read(&compare.key, &compare.range_end));
            }
            for op in txn.success.iter().chain(&txn.failure) {
                collect_accesses(op, leases, accesses);
            }
        }
    }
}

/// Whether each key of a range is allowed by some permission, checked key by key. The result can
/// change only at the ends of ranges and right after a key, so these keys represent all others.
fn is_allowed_by_model(granted: &[Permission], access: &KeyAccess) -> bool {
    let requested = access.key_range();
    // An empty range is always denied. The check below would allow it, having no keys to test.
    if requested == KeyRange::Nothing {
        return false;
    }

    let mut boundary_keys: Vec<Vec<u8>> = Vec::new();
    for (key, end) in granted
        .iter()
        .map(|permission| (&permission.range.key, &permission.range.range_end))
        .chain([(&access.key, &access.range_end)])
    {
        let successor = [&key[..], &[0]].concat();
        boundary_keys.extend([key.to_vec(), end.to_vec(), successor]);
    }
    boundary_keys.retain(|key| requested.contains(key));

    boundary_keys.iter().all(|key| {
        granted.iter().any(|permission| {
            let kind = permission.kind;
            let allows_kind = if access.is_write {
                kind.writes()
            } else {
                kind.reads()
            };
            allows_kind && permission.range.keys().contains(key)
        })
    })
}

/// Grants the permissions to `alice`, and returns the auth state and her login. First reduces
/// `granted` to the permissions that a role can hold.
fn auth_with_permissions(granted: &mut Vec<Permission>) -> (Auth, Caller) {
    granted.retain(|permission| permission.range.keys() != KeyRange::Nothing);
    // A role has only one permission for each range: the last one.
    let by_range: BTreeMap<_, _> = granted.drain(..).map(|p| (p.range, p.kind)).collect();
    granted.extend(
        by_range
            .into_iter()
            .map(|(range, kind)| Permission { kind, range }),
    );

    let fixture = Fixture::with_auth_enabled(granted);
    let alice = fixture.log_in("alice");
    (fixture.state.auth().clone(), alice)
}

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["root", "a", "b", ""]).prop_map(String::from)
}

fn auth_command() -> impl Strategy<Value = AuthCommand> {
    let role_and_permission = (name(), permissions());
    prop_oneof![
        Just(enable_auth()),
        Just(AuthCommand::Disable),
        (name(), any::<bool>()).prop_map(|(name, no_password)| AuthCommand::UserAdd {
            name,
            password: Some(PasswordHash("hash".into())),
            no_password,
        }),
        name().prop_map(|name| user_delete(&name)),
        name().prop_map(|name| change_password(&name)),
        name().prop_map(|name| rehash(&name, "hash")),
        (name(), name()).prop_map(|(user, role)| grant_role(&user, &role)),
        (name(), name()).prop_map(|(user, role)| revoke_role(&user, &role)),
        name().prop_map(|name| role_add(&name)),
        name().prop_map(|name| role_delete(&name)),
        role_and_permission
            .prop_map(|(role, granted)| grant_permission(&role, granted.into_iter().next())),
        (name(), key(), range_end()).prop_map(|(role, key, range_end)| revoke_permission(
            &role,
            PermissionRange { key, range_end }
        )),
    ]
}

proptest! {
    /// After every change, the state can be restored from the metadata. Rejected changes have no
    /// effect.
    #[test]
    fn users_and_roles_are_restored(changes in prop::collection::vec(auth_command(), 0..40)) {
        let mut fixture = Fixture::new();
        for change in changes {
            let before = fixture.state.clone();
            let is_accepted = fixture.apply_auth(change).is_ok();
            if !is_accepted {
                prop_assert_eq!(&fixture.state, &before);
            }
            prop_assert!(fixture.state.auth().revision() >= before.auth().revision());

            let restored = fixture.store.restore(&fixture.state);
            prop_assert_eq!(&restored, &fixture.state);
            let metadata: Vec<_> = fixture.state.metadata().map(|entry| entry.key().to_bytes()).collect();
            prop_assert_eq!(metadata, fixture.store.metadata.keys().cloned().collect::<Vec<_>>());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// A request is allowed if and only if each of its accesses is, at any depth of a transaction.
    #[test]
    fn a_request_is_allowed_when_each_key_it_touches_is(mut granted in permissions(), op in op()) {
        let (auth, alice) = auth_with_permissions(&mut granted);
        let mut accesses = Vec::new();
        collect_accesses(&op, &sample_leases(), &mut accesses);
        let expected = accesses.iter().all(|access| is_allowed_by_model(&granted, access));

        let command = match op {
            Op::Put(put) => Command::Put(put),
            Op::DeleteRange(delete) => Command::DeleteRange(delete),
            Op::Txn(txn) => Command::Txn(txn),
            range @ Op::Range(_) => Command::Txn(Txn { success: vec![range], ..Txn::default() }),
        };
        let authorize =
            |caller: &Caller| auth.check(caller, AccessRequest::Command(&command), &sample_leases());

        prop_assert_eq!(authorize(&alice).is_ok(), expected, "{:?}", command);
        prop_assert_eq!(authorize(&Caller::Anonymous), Err(AuthError::UserEmpty));
        prop_assert_eq!(authorize(&Caller::Node), Ok(()));
        let root = auth.caller("root", auth.revision()).expect("root");
        prop_assert_eq!(authorize(&root), Ok(()));
    }

    /// Revoking a role takes effect for the next command.
    #[test]
    fn without_a_role_nothing_is_allowed(op in op()) {
        let mut fixture = Fixture::with_auth_enabled(&[permission(PermissionKind::ReadWrite, b"\0", b"\0")]);
        let alice = fixture.log_in("alice");
        let txn = Txn { success: vec![op], ..Txn::default() };
        let authorize = |fixture: &Fixture| fixture.state.authorize(&alice, AccessRequest::Command(&Command::Txn(txn.clone())));

        let before = authorize(&fixture);
        fixture.apply_auth(revoke_role("alice", "r")).expect("revoked");

        let denied = Err(Error::Auth(AuthError::PermissionDenied));
        let mut accesses = Vec::new();
        collect_accesses(&txn.success[0], &Leases(BTreeMap::new()), &mut accesses);
        // While she had the role, only an empty range was denied.
        let has_no_empty_range =
            accesses.iter().all(|access| access.key_range() != KeyRange::Nothing);
        prop_assert_eq!(before.is_ok(), has_no_empty_range);
        // An empty transaction touches no keys, so it needs no permission.
        if !accesses.is_empty() {
            prop_assert_eq!(authorize(&fixture), denied);
        }
    }
}
