//! TLS for connections to backends and from clients.

use std::net::SocketAddr;
use std::path::PathBuf;

use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_tls::testing::{Authority, Pair, Wanted};
use kv_tls::{
    Allowed, Alpn, ClientFiles, ClientTls, Connector, Flags, Protocols, ServerFiles, ServerTls,
};
use loadbalancer::{Kind, Seed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{Rig, TIMEOUT, TestBackend, config, full, get};

const FLAGS: Flags = Flags {
    cert: "--cert",
    key: "--key",
    ca: "--ca",
    client_auth: "",
};

fn server_tls(Pair { cert, key }: Pair, trusted_ca: Option<PathBuf>) -> ServerTls {
    ServerTls::load(ServerFiles {
        cert,
        key,
        trusted_ca,
        allowed: Allowed::default(),
        protocols: Protocols::default(),
        flags: FLAGS,
    })
    .unwrap()
}

fn client_tls(ca: &Authority, pair: Option<Pair>) -> ClientTls {
    let files = ClientFiles {
        ca: Some(ca.cert()),
        allowed: Allowed::default(),
        cert: pair.as_ref().map(|pair| pair.cert.clone()),
        key: pair.map(|pair| pair.key),
        insecure_skip_verify: false,
        flags: FLAGS,
    };
    ClientTls::load(files).unwrap()
}

/// Puts TLS in front of a backend.
async fn behind_tls(backend: &TestBackend, tls: ServerTls) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let inside = backend.addr;
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let tls = tls.clone();
            tokio::spawn(async move {
                let Ok((mut outside, _)) = tls.accept(stream).await else {
                    return;
                };
                let mut inside = TcpStream::connect(inside).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut outside, &mut inside).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn certificates_of_backends_must_match_their_names() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let good = ca.issue(
        "good",
        Wanted {
            host: Some("nodes"),
            ..Wanted::default()
        },
    );
    let other = ca.issue(
        "other",
        Wanted {
            host: Some("elsewhere"),
            ..Wanted::default()
        },
    );
    let balancer = ca.issue("balancer", Wanted::default());
    let backend = TestBackend::echo("a").await;
    let stranger = TestBackend::echo("b").await;
    let good = behind_tls(&backend, server_tls(good, Some(ca.cert()))).await;
    let other = behind_tls(&stranger, server_tls(other, None)).await;

    let mut config = config();
    config.backend_tls = Some(client_tls(&ca, Some(balancer)));
    for pool in [&mut config.nodes, &mut config.web].into_iter().flatten() {
        pool.seeds = vec![Seed::parse("https://nodes", 1).unwrap()];
    }
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [good, other]);
    for kind in [Kind::Node, Kind::Web] {
        rig.until_usable(kind, 1).await;
        rig.until(kind, "the reason", |pool| {
            let stranger = pool
                .backends
                .iter()
                .find(|b| b.address == other.to_string());
            stranger.is_some_and(|b| format!("{b:?}").contains("for another host"))
        })
        .await;
    }
    let reply = rig.http2().await.call("/etcdserverpb.KV/Put", "x").await;
    assert_eq!((reply.status.as_str(), &reply.body[..]), ("0", &b"a:x"[..]));
    assert_eq!(rig.http1(Kind::Web, get("/")).await.1, "a:");
    assert_eq!(stranger.count(), 0);
}

#[tokio::test]
async fn browsers_are_led_to_https() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let backend = TestBackend::start(|request| async move {
        let proto = request.headers()["x-forwarded-proto"].clone();
        http::Response::new(full(proto.as_bytes().to_vec()))
    })
    .await;
    let mut config = config();
    let tls = server_tls(ca.issue("balancer", Wanted::default()), None);
    config.web.as_mut().unwrap().tls = Some(tls);
    let rig = Rig::start(config).await;
    rig.names.set("apps", [backend.addr]);
    rig.until_usable(Kind::Web, 1).await;

    let url = format!("https://{}", rig.addr(Kind::Web)).parse().unwrap();
    let connector = |alpn| Connector {
        tls: Some(client_tls(&ca, None)),
        alpn,
        server_name: None,
    };
    let stream = connector(Alpn::Http1).connect(&url).await.unwrap();
    let (mut http1, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let stream = connector(Alpn::Http2).connect(&url).await.unwrap();
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut http2, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::get("https://balancer.test/")
        .body(full(""))
        .unwrap();
    for response in [
        http1.send_request(get("/")).await.unwrap(),
        http2.send_request(request).await.unwrap(),
    ] {
        let version = response.version();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, "https", "{version:?}");
    }
    let (response, _) = rig.http1(Kind::Web, get("/cart")).await;
    assert_eq!(response.status(), 308);
    assert_eq!(response.headers()["location"], "https://balancer.test/cart");
}

#[tokio::test]
async fn a_websocket_passes_with_tls_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let backend = TestBackend::start(|request| async move {
        tokio::spawn(async move {
            let socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            let (mut from, mut to) = tokio::io::split(socket);
            tokio::io::copy(&mut from, &mut to).await.unwrap();
            to.shutdown().await.unwrap();
        });
        let response = http::Response::builder()
            .status(101)
            .header("upgrade", "websocket");
        response.body(full("")).unwrap()
    })
    .await;
    let tls = server_tls(ca.issue("server", Wanted::default()), None);
    let mut config = config();
    config.backend_tls = Some(client_tls(&ca, None));
    let web = config.web.as_mut().unwrap();
    let url = format!("https://{}", behind_tls(&backend, tls.clone()).await);
    web.seeds = vec![Seed::parse(&url, 1).unwrap()];
    web.tls = Some(tls);
    let rig = Rig::start(config).await;
    rig.until_usable(Kind::Web, 1).await;

    let stream = TcpStream::connect(rig.addr(Kind::Web)).await.unwrap();
    let stream = client_tls(&ca, None)
        .connect(stream, "127.0.0.1", Alpn::Http1)
        .await;
    let (mut from, mut to) = tokio::io::split(stream.unwrap());
    let messages = "0123456789".repeat(100_000);
    let sent = crate::websocket::HANDSHAKE.replace('|', "\r\n") + &messages;
    let sending = async {
        to.write_all(sent.as_bytes()).await?;
        to.flush().await
    };
    let mut received = Vec::new();
    let receiving = async {
        while !received.ends_with(messages.as_bytes()) {
            assert_ne!(from.read_buf(&mut received).await?, 0);
        }
        Ok(())
    };
    let echo = async { tokio::try_join!(sending, receiving) };
    tokio::time::timeout(TIMEOUT, echo).await.unwrap().unwrap();
    assert!(received.starts_with(b"HTTP/1.1 101 "));
}

#[test]
fn a_backend_certificate_must_not_name_a_user() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let pair = ca.issue(
        "root",
        Wanted {
            common_name: "root",
            ..Wanted::default()
        },
    );
    let args = loadbalancer::TlsArgs {
        backend_cacert: Some(ca.cert()),
        backend_cert: Some(pair.cert),
        backend_key: Some(pair.key),
        ..Default::default()
    };
    let error = args.backends(&[], &[]).unwrap_err().to_string();
    assert!(
        error.starts_with("--backend-cert ") && error.contains("the common name \"root\""),
        "{error}"
    );
}
