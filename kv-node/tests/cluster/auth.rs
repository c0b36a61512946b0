//! Users and tokens on several nodes.

use kv_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest, auth_client::AuthClient, kv_client::KvClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tonic::{
    Code, Request, Status,
    transport::{Channel, Endpoint},
};

use super::{
    network::{LinkState, TestNetwork, peer_port},
    *,
};

/// The code with which a request without a token is rejected, as in etcd.
const MISSING_TOKEN: Code = Code::InvalidArgument;

/// A client of one node, with the token of the user who logged in.
#[derive(Clone)]
pub(super) struct Client {
    channel: Channel,
    /// Empty if requests are sent without a token.
    token: String,
}

impl Client {
    pub(super) fn new(machine: &Machine) -> Client {
        let endpoint = Endpoint::from_shared(format!("http://{}", machine.client_address)).unwrap();
        Client {
            channel: endpoint.connect_lazy(),
            token: String::new(),
        }
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub(super) fn with_token(&self, token: &str) -> Client {
        Client {
            channel: self.channel.clone(),
            token: token.to_owned(),
        }
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if !self.token.is_empty() {
            request
                .metadata_mut()
                .insert("token", self.token.parse().unwrap());
        }
        request
    }

    /// Returns the token of the user. This client keeps its own token.
    pub(super) async fn login(&self, name: &str, password: &str) -> String {
        let request = AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        let response = self.auth().authenticate(request).await.unwrap();
        response.into_inner().token
    }

    async fn put(&self) -> Result<(), Code> {
        let put = PutRequest {
            key: "app".into(),
            ..PutRequest::default()
        };
        let response = KvClient::new(self.channel.clone())
            .put(self.request(put))
            .await;
        response.map(drop).map_err(|status| status.code())
    }

    async fn get(&self) -> Result<(), Code> {
        let range = RangeRequest {
            key: "app".into(),
            ..RangeRequest::default()
        };
        let response = KvClient::new(self.channel.clone())
            .range(self.request(range))
            .await;
        response.map(drop).map_err(|status| status.code())
    }

    /// Creates a watch. The error is the reason for its rejection.
    async fn watch(&self) -> Result<(), String> {
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "app".into(),
                ..WatchCreateRequest::default()
            })),
        };
        let requests = self.request(futures::stream::iter([create]));
        let responses = WatchClient::new(self.channel()).watch(requests).await;

        let mut responses = responses.unwrap().into_inner();
        let created = responses.message().await.unwrap().unwrap();
        if created.canceled {
            return Err(created.cancel_reason);
        }
        Ok(())
    }

    pub(super) fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    async fn user_add(&self, name: &str, password: &str) -> Result<(), Status> {
        let request = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..AuthUserAddRequest::default()
        };
        self.auth().user_add(self.request(request)).await.map(drop)
    }

    async fn user_grant_role(&self, user: &str, role: &str) -> Result<(), Status> {
        let request = AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        self.auth()
            .user_grant_role(self.request(request))
            .await
            .map(drop)
    }

    /// Lets the role `app` read and write the key `app`, which `put`, `get` and `watch` use.
    pub(super) async fn grant_app_permission(&self) {
        let request = AuthRoleGrantPermissionRequest {
            name: "app".into(),
            perm: Some(kv_proto::authpb::Permission {
                perm_type: kv_proto::authpb::permission::Type::Readwrite.into(),
                key: "app".into(),
                ..Default::default()
            }),
        };
        let mut auth = self.auth();
        auth.role_grant_permission(self.request(request))
            .await
            .unwrap();
    }

    async fn revoke_app_permission(&self) {
        let request = AuthRoleRevokePermissionRequest {
            role: "app".into(),
            key: "app".into(),
            ..Default::default()
        };
        let mut auth = self.auth();
        auth.role_revoke_permission(self.request(request))
            .await
            .unwrap();
    }
}

/// Enables authentication with the users `root` and `alice`, whose role `app` has no permissions.
pub(super) async fn enable_auth(client: &Client) {
    client.user_add("root", "root's").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();

    client.user_add("alice", "alice's").await.unwrap();
    let role = AuthRoleAddRequest { name: "app".into() };
    client.auth().role_add(role).await.unwrap();
    client.user_grant_role("alice", "app").await.unwrap();

    client
        .auth()
        .auth_enable(AuthEnableRequest {})
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_on_all_nodes_and_auth_changes_apply_in_order() {
    let root_dir = tempfile::tempdir().unwrap();
    let machines = create_machines(root_dir.path(), 3);
    let nodes = start_static_cluster(&machines).await;
    let clients: Vec<Client> = machines.iter().map(Client::new).collect();
    // This write waits until a leader is elected.
    nodes[0].put("first", "").await;
    enable_auth(&clients[0]).await;

    let root = clients[1].login("root", "root's").await;
    let alice = clients[2].login("alice", "alice's").await;
    // A grant or revocation through one node applies at once on all nodes.
    for round in 0..6 {
        let admin = clients[round % 3].with_token(&root);
        admin.grant_app_permission().await;
        for client in &clients {
            let client = client.with_token(&alice);
            assert_eq!((client.put().await, client.get().await), (Ok(()), Ok(())));
        }

        admin.revoke_app_permission().await;
        for client in &clients {
            let client = client.with_token(&alice);
            let denied = Err(Code::PermissionDenied);
            assert_eq!((client.put().await, client.get().await), (denied, denied));
        }
    }
    clients[0].with_token(&root).grant_app_permission().await;

    // A new password invalidates the token on all nodes, and works on all nodes immediately.
    let change = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "another".into(),
        ..Default::default()
    };
    let admin = clients[0].with_token(&root);
    let changed = admin
        .auth()
        .user_change_password(admin.request(change))
        .await;
    changed.unwrap();
    for client in &clients {
        let stale_client = client.with_token(&alice);
        assert_eq!(stale_client.get().await, Err(Code::Unauthenticated));
        assert_eq!(stale_client.put().await, Err(Code::Unauthenticated));
    }

    let alice = clients[1].login("alice", "another").await;
    for client in &clients {
        assert_eq!(client.with_token(&alice).put().await, Ok(()));
        assert_eq!(client.put().await, Err(MISSING_TOKEN));
    }

    // Users and tokens survive a restart of all nodes.
    stop_all(nodes).await;
    let nodes = start_static_cluster(&machines).await;
    let clients: Vec<Client> = machines.iter().map(Client::new).collect();
    nodes[2].put("first", "").await;
    for client in &clients {
        assert_eq!(client.with_token(&alice).put().await, Ok(()));
        assert_eq!(client.get().await, Err(MISSING_TOKEN));
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_follower_accepts_a_watch_right_after_its_permission_was_granted() {
    let network = TestNetwork::default();
    let launcher = Launcher::new(3).with_network(&network);
    let nodes = launcher.start_cluster().await;
    nodes[0].put("first", "").await;
    let leader_index = wait_for_leader(&nodes).await;
    let leader = &launcher.machines[leader_index];
    let follower = &launcher.machines[(leader_index + 1) % 3];

    let client = Client::new(leader);
    enable_auth(&client).await;
    let root = client.with_token(&client.login("root", "root's").await);
    let alice = Client::new(follower).with_token(&client.login("alice", "alice's").await);
    assert_eq!(alice.get().await, Err(Code::PermissionDenied));
    let reason = alice.watch().await.unwrap_err();
    assert!(reason.ends_with("permission denied"), "{reason}");

    // The follower receives no entries, but can still call the leader.
    let (leader_port, follower_port) = (peer_port(leader), peer_port(follower));
    network.set_rule(move |from, to| {
        if (from, to) == (leader_port, follower_port) {
            LinkState::Stalled
        } else {
            LinkState::Open
        }
    });
    root.grant_app_permission().await;

    let sent_bytes = network.sent_bytes(leader_port);
    let heal_after_call = async {
        wait_until("a call to the leader", || {
            network.sent_bytes(leader_port) > sent_bytes
        })
        .await;
        network.heal();
    };
    let (watch, ()) = tokio::join!(alice.watch(), heal_after_call);
    assert_eq!(watch, Ok(()));
    stop_all(nodes).await;
}

/// Users and roles are part of a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn joining_node_gets_users_from_the_snapshot() {
    let root_dir = tempfile::tempdir().unwrap();
    let machines = create_machines(root_dir.path(), 2);
    let expected_nodes = 1;
    let first =
        start(machines[0].settings("n0", dynamic_bootstrap(&machines[..1], expected_nodes))).await;
    first.put("first", "").await;

    let client = Client::new(&machines[0]);
    enable_auth(&client).await;
    let root = client.login("root", "root's").await;
    client.with_token(&root).grant_app_permission().await;
    let alice = client.login("alice", "alice's").await;

    // The joining node needs a snapshot once the log no longer reaches back to the beginning.
    first.put_keys(WRITES_TO_PURGE_LOG, "v").await;
    wait_until("a purged log", || first.node.wal().purged().is_some()).await;

    let join = Bootstrap::Dynamic {
        join: vec![machines[0].peer_address.clone()],
        expect: None,
    };
    let joiner = start(machines[1].settings("n1", join)).await;
    let joiner_client = Client::new(&machines[1]);
    assert_eq!(joiner_client.with_token(&alice).get().await, Ok(()));
    assert_eq!(joiner_client.with_token(&alice).put().await, Ok(()));
    assert_eq!(joiner_client.get().await, Err(MISSING_TOKEN));
    stop_all(vec![first, joiner]).await;
}

/// For a user without a password, etcd reports a password change as successful but ignores it, and
/// its clients may rely on that. Quorate's own client, which sends the header `quorate-client`,
/// gets an error instead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_change_of_passwordless_user_fails_only_for_quorate_client() {
    let launcher = Launcher::new(1);
    let nodes = launcher.start_cluster().await;
    let mut auth = Client::new(&launcher.machines[0]).auth();
    let user = AuthUserAddRequest {
        name: "ann".into(),
        options: Some(kv_proto::authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    auth.user_add(user).await.unwrap();

    let change = AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: "new".into(),
        ..Default::default()
    };
    auth.user_change_password(change.clone()).await.unwrap();

    let mut request = Request::new(change);
    request
        .metadata_mut()
        .insert("quorate-client", "1".parse().unwrap());
    assert_eq!(
        auth.user_change_password(request)
            .await
            .unwrap_err()
            .message(),
        "quorate: the user was created with --no-password, and cannot have a password"
    );
    stop_all(nodes).await;
}
