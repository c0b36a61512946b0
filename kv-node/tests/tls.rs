//! Clusters with TLS: mutual authentication, rejected clients and members, and ports that accept
//! both http and https.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use axum::{Extension, Router, routing::get};
use kv_core::{AuthCommand, Command, Permission, PermissionKind, PermissionRange, Secret};
use kv_node::{
    AuthOptions, Bootstrap, Env, Listen, PortLimits, Running, Security, Settings, Tls,
    parse_listen_urls, serve,
};
use kv_proto::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use kv_tls::{
    AllowedCertificates, Alpn, ClientFiles, ClientTls, Connector, FlagNames, PeerCertificate,
    Protocols, ServerFiles, ServerTls,
    testing::{CertAndKey, CertificateOptions, TestCa},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::common::{
    Machine, TEST_TIMEOUT, free_address, start, stop_all, wait_for_readyz_message, wait_until,
};

/// The names by which error messages refer to the TLS files.
const FLAG_NAMES: FlagNames = FlagNames {
    cert: "--cert",
    key: "--key",
    ca: "--ca",
    client_auth: "--auth",
};

fn server_files(identity: &CertAndKey, trusted_ca: Option<PathBuf>) -> ServerFiles {
    ServerFiles {
        cert: identity.cert.clone(),
        key: identity.key.clone(),
        trusted_ca,
        // Any name in a trusted certificate is accepted.
        allowed: AllowedCertificates::default(),
        protocols: Protocols::default(),
        flags: FLAG_NAMES,
    }
}

fn client_files(ca: PathBuf, identity: Option<&CertAndKey>) -> ClientFiles {
    ClientFiles {
        ca: Some(ca),
        allowed: AllowedCertificates::default(),
        cert: identity.map(|identity| identity.cert.clone()),
        key: identity.map(|identity| identity.key.clone()),
        insecure_skip_verify: false,
        flags: FLAG_NAMES,
    }
}

/// Mutual TLS with the same certificate for all connections. Clients and members must present
/// certificates of the CA.
fn mutual_tls(ca: &TestCa, identity: &CertAndKey) -> Tls {
    Tls {
        client: Some(server_files(identity, Some(ca.cert()))),
        peer: Some(server_files(identity, Some(ca.cert()))),
        // For the connections that the node opens to other members.
        dial: Some(client_files(ca.cert(), Some(identity))),
        ..Tls::default()
    }
}

/// A node that serves only https, with its peer port at the address `peer`.
fn settings(dir: &TempDir, name: &str, peer: &str, bootstrap: Bootstrap, tls: Tls) -> Settings {
    let machine = Machine::new(dir.path(), name);
    let client = format!("https://{}", machine.client_address);
    let peer = format!("https://{peer}");
    let flag_name_for_errors = "";
    let listen =
        |url: &String| parse_listen_urls(std::slice::from_ref(url), flag_name_for_errors).unwrap();
    Settings {
        listen_client: listen(&client),
        client_urls: vec![client],
        listen_peer: listen(&peer),
        peer_urls: vec![peer],
        tls,
        ..machine.settings(name, bootstrap)
    }
}

fn port_of(address: &str) -> &str {
    let (_host, port) = address.rsplit_once(':').unwrap();
    port
}

/// A gRPC client of a node.
fn kv_client(url: &str, files: ClientFiles) -> KvClient<Channel> {
    let connector = Connector {
        tls: Some(ClientTls::load(files).unwrap()),
        alpn: Alpn::Http2,
        server_name: None,
    };
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    KvClient::new(endpoint.connect_with_connector_lazy(connector))
}

async fn put(client: &mut KvClient<Channel>, key: &str) -> Result<(), Status> {
    let request = PutRequest {
        key: key.as_bytes().to_vec().into(),
        value: "there".into(),
        ..Default::default()
    };
    client.put(request).await.map(drop)
}

/// The error with which a node ends a connection. In TLS 1.3, a server checks the client's
/// certificate after the client has completed the handshake, so the alert arrives with a read.
async fn read_rejection(url: &str, files: ClientFiles) -> String {
    let connector = Connector {
        tls: Some(ClientTls::load(files).unwrap()),
        alpn: Alpn::Http2,
        server_name: None,
    };
    let mut stream = connector.connect(&url.parse().unwrap()).await.unwrap();

    let read = timeout(TEST_TIMEOUT, stream.read_u8()).await.unwrap();
    read.expect_err("the node rejects the certificate")
        .to_string()
}

async fn count_keys(client: &mut KvClient<Channel>, key: &str) -> usize {
    let request = RangeRequest {
        key: key.as_bytes().to_vec().into(),
        ..Default::default()
    };
    client.range(request).await.unwrap().into_inner().kvs.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_rejects_untrusted_clients_and_members() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let untrusted_ca = TestCa::new(dir.path(), "stranger-ca");
    let peers = [free_address(), free_address(), free_address()];
    let members = peers
        .iter()
        .enumerate()
        .map(|(index, peer)| (format!("n{index}"), vec![format!("https://{peer}")]));
    let bootstrap = Bootstrap::Static {
        members: members.collect::<BTreeMap<_, _>>(),
        token: "tls".to_owned(),
        existing: false,
    };

    let starting = peers.iter().enumerate().map(|(index, peer)| {
        let name = format!("n{index}");
        let identity = ca.issue(&name, CertificateOptions::default());
        start(settings(
            &dir,
            &name,
            peer,
            bootstrap.clone(),
            mutual_tls(&ca, &identity),
        ))
    });
    let nodes = timeout(TEST_TIMEOUT, futures::future::join_all(starting))
        .await
        .unwrap();

    wait_until("client URLs", || {
        let urls: Vec<String> = nodes[0]
            .node
            .members()
            .into_iter()
            .flat_map(|member| member.client_urls)
            .collect();
        urls.len() == 3 && urls.iter().all(|url| url.starts_with("https://"))
    })
    .await;
    let urls: Vec<String> = nodes[0]
        .node
        .members()
        .into_iter()
        .flat_map(|member| member.client_urls)
        .collect();

    // Every node serves a client with a certificate of the CA.
    let alice = ca.issue(
        "alice",
        CertificateOptions {
            common_name: "alice",
            ..CertificateOptions::default()
        },
    );
    for (index, url) in urls.iter().enumerate() {
        let mut client = kv_client(url, client_files(ca.cert(), Some(&alice)));
        put(&mut client, &format!("key{index}")).await.unwrap();
        assert_eq!(count_keys(&mut client, &format!("key{index}")).await, 1);
    }

    // Both ports reject a certificate that is missing, has expired, or is from another CA.
    let expired = ca.issue(
        "expired",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let untrusted = untrusted_ca.issue("stranger", CertificateOptions::default());
    let peer_url = format!("https://localhost:{}", port_of(&peers[0]));
    for (identity, reason) in [
        (None, "requires a client certificate"),
        (Some(&expired), "our certificate has expired"),
        (Some(&untrusted), "does not trust the CA"),
    ] {
        for url in [&urls[0], &peer_url] {
            let rejection = read_rejection(url, client_files(ca.cert(), identity)).await;
            assert!(rejection.contains(reason), "{url}: {rejection}");
        }

        let mut client = kv_client(&urls[0], client_files(ca.cert(), identity));
        put(&mut client, "refused").await.unwrap_err();
    }

    // A client that trusts another CA rejects the node's certificate.
    let rejected = put(
        &mut kv_client(&urls[0], client_files(untrusted_ca.cert(), Some(&alice))),
        "refused",
    )
    .await;
    assert_eq!(rejected.unwrap_err().code(), Code::Unavailable);
    assert_eq!(
        count_keys(
            &mut kv_client(&urls[0], client_files(ca.cert(), Some(&alice))),
            "refused"
        )
        .await,
        0
    );

    // A node with the wrong certificate cannot join.
    let join = Bootstrap::Dynamic {
        join: vec![peer_url],
        // Without `--bootstrap-expect`, the node only joins an existing cluster.
        expect: None,
    };
    let metrics_address = free_address();
    let flag_name_for_errors = "";
    let joiner_settings = Settings {
        listen_metrics: parse_listen_urls(
            &[format!("http://{metrics_address}")],
            flag_name_for_errors,
        )
        .unwrap(),
        ..settings(
            &dir,
            "late",
            &free_address(),
            join,
            mutual_tls(&ca, &untrusted),
        )
    };

    let mut joiner = Running::open(joiner_settings).await.unwrap();
    tokio::select! {
        _ = joiner.start(Env::real()) => panic!("it does not wait"),
        () = wait_for_readyz_message("no member of a cluster answers", &metrics_address) => {}
    }
    drop(joiner);
    assert_eq!(nodes[0].node.members().len(), 3);

    stop_all(nodes).await;
}

/// The certificates of the peers contain the name by which they are discovered, but none of their
/// addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_discovered_by_the_host_name_in_their_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let identity = ca.issue(
        "n",
        CertificateOptions {
            host: Some("localhost"),
            ..CertificateOptions::default()
        },
    );
    let tls = Tls {
        client: None,
        ..mutual_tls(&ca, &identity)
    };

    let localhost = |address: &str| format!("localhost:{}", port_of(address));
    let peers = [localhost(&free_address()), localhost(&free_address())];
    let starting = peers.iter().enumerate().map(|(index, peer)| {
        let bootstrap = Bootstrap::Dynamic {
            join: peers.iter().map(|peer| format!("https://{peer}")).collect(),
            expect: Some(2),
        };
        let mut settings = settings(&dir, &format!("n{index}"), peer, bootstrap, tls.clone());
        settings.listen_client = vec![Listen::from(free_address())];
        start(settings)
    });
    let nodes = timeout(TEST_TIMEOUT, futures::future::join_all(starting))
        .await
        .unwrap();

    wait_until("a leader", || nodes[0].node.status().leader.is_some()).await;
    assert_eq!(nodes[0].node.members().len(), 2);
    stop_all(nodes).await;
}

/// With https, handlers find the client's certificate in the extensions of the request.
#[tokio::test]
async fn one_port_serves_http_and_https() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let identity = ca.issue("server", CertificateOptions::default());
    let alice = ca.issue(
        "alice",
        CertificateOptions {
            common_name: "alice",
            ..CertificateOptions::default()
        },
    );
    let tls = ServerTls::load(server_files(&identity, Some(ca.cert()))).unwrap();

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let echo_common_name = async |peer: Option<Extension<PeerCertificate>>| match peer {
        Some(Extension(peer)) => peer.common_name.to_string(),
        None => "nobody".to_owned(),
    };
    let stop = CancellationToken::new();
    let service = Router::new().route("/", get(echo_common_name));
    let http_or_https = Security::Either(tls);
    let peer_port_limits = PortLimits::for_members();
    let drain_timeout = Duration::MAX;
    let serving = tokio::spawn(serve(
        listener,
        http_or_https,
        peer_port_limits,
        service,
        stop.clone(),
        drain_timeout,
    ));

    let http_get = async |mut stream: kv_tls::Stream| {
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response.lines().last().unwrap().to_owned()
    };
    let plain = TcpStream::connect(&address).await.unwrap();
    assert_eq!(http_get(kv_tls::Stream::Plain(plain)).await, "nobody");

    let connector = Connector {
        tls: Some(ClientTls::load(client_files(ca.cert(), Some(&alice))).unwrap()),
        alpn: Alpn::Http1,
        server_name: None,
    };
    let secured = connector
        .connect(&format!("https://{address}").parse().unwrap())
        .await
        .unwrap();
    assert_eq!(http_get(secured).await, "alice");

    // A client that never starts the handshake does not delay the shutdown.
    let _silent = TcpStream::connect(&address).await.unwrap();
    stop.cancel();
    timeout(TEST_TIMEOUT, serving).await.unwrap().unwrap();
}

/// With `--client-cert-auth`, the common name of a certificate identifies the user. Without it,
/// certificates identify no user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_common_name_identifies_the_user() {
    for client_certificates in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let ca = TestCa::new(dir.path(), "ca");
        let identity = ca.issue("n", CertificateOptions::default());
        let settings = Settings {
            auth: AuthOptions {
                client_certificates,
                ..AuthOptions::default()
            },
            ..settings(
                &dir,
                "n",
                &free_address(),
                Bootstrap::Dynamic {
                    join: Vec::new(),
                    expect: Some(1),
                },
                mutual_tls(&ca, &identity),
            )
        };
        let url = settings.client_urls[0].clone();
        let test_node = start(settings).await;

        let client_for = |name: &'static str| {
            let options = CertificateOptions {
                common_name: name,
                ..CertificateOptions::default()
            };
            kv_client(
                &url,
                client_files(ca.cert(), Some(&ca.issue(name, options))),
            )
        };
        // Until authentication is enabled, any certificate of the CA may write.
        put(&mut client_for("somebody"), "app").await.unwrap();

        for command in auth_setup_commands() {
            let command = Command::Auth(command);
            let outcome = test_node
                .node
                .propose(command, Instant::now() + TEST_TIMEOUT)
                .await
                .unwrap();
            outcome.result.unwrap();
        }

        let put_as = async |name, key| match put(&mut client_for(name), key).await {
            Ok(()) => Code::Ok,
            Err(status) => status.code(),
        };
        // Alice may write only the key `app`, and `somebody` is not a user. Without
        // `client_certificates`, the common name is ignored, so no request names a user.
        let codes = [
            put_as("alice", "app").await,
            put_as("alice", "other").await,
            put_as("root", "other").await,
            put_as("somebody", "app").await,
        ];
        let expected = if client_certificates {
            [
                Code::Ok,
                Code::PermissionDenied,
                Code::Ok,
                Code::PermissionDenied,
            ]
        } else {
            [Code::InvalidArgument; 4]
        };
        assert_eq!(codes, expected);
        test_node.stop().await;
    }
}

/// Creates root, and alice, who may access the key `app`. Neither has a password.
fn auth_setup_commands() -> Vec<AuthCommand> {
    let add_user = |name: &str| AuthCommand::UserAdd {
        name: name.into(),
        password: None,
        no_password: true,
    };
    let grant_role = |user: &str, role: &str| AuthCommand::UserGrantRole {
        user: user.into(),
        role: role.into(),
    };
    let permission = Permission {
        kind: PermissionKind::ReadWrite,
        range: PermissionRange {
            key: "app".into(),
            range_end: "".into(),
        },
    };

    vec![
        add_user("root"),
        grant_role("root", "root"),
        add_user("alice"),
        AuthCommand::RoleAdd { name: "app".into() },
        AuthCommand::RoleGrant {
            role: "app".into(),
            permission: Some(permission),
        },
        grant_role("alice", "app"),
        AuthCommand::Enable {
            // An arbitrary key for signing tokens.
            secret: Secret([3; 32]),
        },
    ]
}
